"""Handling of a full disk: freeing space, and accepting messages again.

Any write that fails for lack of space ends in a call of `SpaceGuard.hit`. Then:

1. Appends are refused, and puts change only Meta. The callbacks that wait for entries which the journal couldn't write
   get the error. These entries stay queued and are written when there is space, because readers have already seen FAST
   records among them, and their puts are already in Meta. Publishers send refused messages again, so such a message may
   be stored twice, but is never lost.
2. The file RESERVE is deleted. With that space the journal writes the queued entries. A checkpoint writes tails to
   segments and frees journal files, and retention deletes segments or copies their remaining parts.
3. Every second the guard checks whether there is space for RESERVE, the next journal file, and a snapshot that has not
   fitted. If so, it creates RESERVE again and writes a checkpoint as a test. If that succeeds, appends are accepted
   again; otherwise RESERVE is deleted again.

Reading needs no space and continues throughout.
"""

import logging
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

from highway.errors import DiskFullError
from highway.foundations.coroutines import answer_to, run, wait_for
from highway.storage.checkpoint.checkpointer import Checkpointer
from highway.storage.core import Core
from highway.storage.disk.filesystem import NO_INODES, FileSystem, is_full, opened, storage_error
from highway.storage.disk.small_files import delete_file, file_size
from highway.storage.journal.files import JournalFiles
from highway.storage.log.retention import Reaper
from highway.storage.settings import MIB

_PROBE_S = 1.0
_PROBES_BETWEEN_TRIES = 5  # number of probes after which retention and a checkpoint are tried again

_logger = logging.getLogger(__name__)


class SpaceGuard:
    """Watches for lack of disk space. Only the loop thread uses it."""

    def __init__(self, core: Core, files: JournalFiles, checkpointer: Checkpointer, reaper: Reaper) -> None:
        self._core = core
        self._size = core.settings.reserve_bytes  # the size of the file RESERVE
        self._make = partial(_make_reserve, core.filesystem, core.layout.reserve, self._size)
        self._give_up = partial(delete_file, core.filesystem, core.layout.reserve)
        self._files = files
        self._committer = core.committer
        self._checkpointer = checkpointer
        self._reaper = reaper
        self._hit = False  # a write failed for lack of space since the last test checkpoint began

    def keep_back(self) -> None:
        """Create RESERVE, in this thread. If there is no space for it, the disk counts as full."""
        try:
            made = self._make()
        except OSError as error:
            if is_full(error):
                self._committer.report(storage_error(error, "can't create the file RESERVE"))
            else:
                _logger.warning("can't create the file RESERVE: %s", error)
            return
        if not made:
            free = _mib(self._core.filesystem.free_bytes(self._core.layout.directory))
            self.hit(DiskFullError(f"{free} free, but RESERVE needs {_mib(self._size)}", "free some space"))

    def hit(self, error: DiskFullError) -> None:
        """Handle a write that failed for lack of space."""
        self._hit = True
        if self._committer.fault is not None:
            return
        self._committer.refuse(error)
        needed = "some inodes" if NO_INODES in error.detail else _mib(self._size + self._headroom)
        _logger.error("disk full: publishes are refused until %s are free: %s", needed, error)
        run(self._core.tasks.retrying("wait for disk space", self._wait_for_space, self._sleep))

    async def _sleep(self, seconds: float) -> None:
        await wait_for(partial(self._core.scheduler.call_later, seconds))

    @property
    def _headroom(self) -> int:
        """The space that must be free in addition to RESERVE: for a journal file, retention's copies and a snapshot."""
        journal_bytes = 0 if self._files.has_spare and self._size else self._files.file_bytes
        return journal_bytes + self._reaper.copy_bytes + self._checkpointer.space_for_snapshot

    async def _wait_for_space(self) -> None:
        """Free some space, and accept appends again when a test checkpoint shows that there is enough."""
        committer, checkpointer = self._committer, self._checkpointer
        await self._try(self._give_up, "delete")
        committer.journal.retry()
        for probes in count():
            if probes % _PROBES_BETWEEN_TRIES == 0:
                checkpointer.request(lambda _: None)
                self._reaper.run()
            await self._sleep(_PROBE_S)
            if checkpointer.closed or not isinstance(committer.fault, DiskFullError):
                return
            has_space = await self._try(partial(self._make, self._headroom), "create")
            if committer.stalled:
                committer.journal.retry()
            if has_space:
                self._hit = False
                is_durable = await answer_to(checkpointer.request)
                if is_durable and not self._hit and not committer.stalled:
                    break
                if self._hit:
                    await self._try(self._give_up, "delete")
        committer.resume()
        self._core.pool.submit(self._files.prepare)
        # Retention needs a checkpoint to delete files, which may have failed while the disk was full.
        self._reaper.run()
        _logger.warning("disk space available again: publishes are accepted")

    async def _try(self, work: Callable[[], bool], verb: str) -> bool:
        """Create or delete RESERVE in the pool, and return whether that succeeded."""
        try:
            return await self._core.pool.call(work)
        except OSError as error:
            if not is_full(error):
                _logger.warning("can't %s the file RESERVE: %s", verb, error)
            return False


def _make_reserve(filesystem: FileSystem, path: Path, size: int, headroom: int = 0) -> bool:
    """Create RESERVE if it is missing; return False if less than `headroom` bytes would be left on the disk.

    With `size` 0 there is no file. Its content has no meaning, and it need not be durable: the next open creates it again.
    """
    if size and filesystem.exists(path):
        if file_size(filesystem, path) == size:
            return True
        filesystem.unlink(path)  # the configured size has changed, or a crash interrupted its creation
    if filesystem.free_bytes(path.parent) < size + headroom:
        return False
    if size:
        try:
            with opened(filesystem, path, create=True) as fd:
                filesystem.preallocate(fd, size)
        except BaseException:
            if filesystem.exists(path):
                filesystem.unlink(path)
            raise
    return True


def _mib(size: int) -> str:
    return f"{size / MIB:.1f} MiB"
