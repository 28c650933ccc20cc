"""Writing the journal: each round writes everything queued since the last one as one frame, with at most one sync.

The loop thread appends items to `queue`, and calls `want_written` and `want_synced` with the number of the last entry
that has to be written or synced. The journal thread then calls `run_once`: it drains the queue, writes one frame, syncs
and reads back if that is wanted, and posts a `Commit` for each stage that the loop thread waits for. It never delays a
write to collect more: new items gather in the queue while a sync runs.

Entries are numbered from 1 over the life of the data directory; "written 7" means that entries 1 to 7 are written.

Threads: the loop thread appends to `queue` and the journal thread removes from it; both operations are atomic. The loop
thread sets `wanted_written`, `wanted_synced`, `verify` and `sync_bytes`, and the journal thread reads them. The journal
thread changes the other attributes, which any thread may read.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple, TypeAlias

from highway.errors import DiskFailedError, DiskFullError, OutOfResourcesError
from highway.metrics import Histogram
from highway.metrics.histogram import COMMIT_RECORDS
from highway.storage.disk.filesystem import DISK_HINT, FileSystem, is_full, is_shortage, storage_error
from highway.storage.segment.records import RecordBatch
from highway.storage.settings import LogSettings

from .files import JournalFile, JournalFiles, journal_path
from .format import (
    FIRST_FRAME,
    FRAME_HEADER_BYTES,
    checksum,
    encode_frame_header,
    encode_records_head,
    make_position,
    next_block,
    parse_frame_header,
)
from .sync_mark import SyncMark, SyncMarker

# Stop draining the queue at this size: a larger frame would only delay the acknowledgement of its first entries. A
# single larger batch is still one frame.
_MAX_FRAME_BYTES = 8 * 1024 * 1024
# Nothing is written or acknowledged during a sync. To keep it short, each full chunk of the file goes to the disk
# beforehand. Reading back in chunks also takes a fifth of the time, because it needs no fresh memory.
_CHUNK_BYTES = 256 * 1024

# (log id, batch or None, further encoded entries). One item is always written in one frame.
Item: TypeAlias = tuple[int, RecordBatch | None, Sequence[bytes]]


class Commit(NamedTuple):
    """The progress that the journal thread reports to the loop thread."""

    written: int  # number of the last entry written
    synced: int  # number of the last entry synced
    frame_position: int  # start of the last frame
    frame_sequence: int  # its number
    record_bytes: int  # bytes of the records in it
    end_position: int  # start of the next frame, if the file has room for it
    unsynced_bytes: int  # written but not yet synced
    error: DiskFullError | OutOfResourcesError | DiskFailedError | None


class JournalStart(NamedTuple):
    """The numbers with which the journal continues after an open."""

    file_sequence: int  # of the first new file
    frame_sequence: int
    next_entry: int
    mark_path: Path | None = None  # where the journal notes how far it is synced


class Journal:
    """The journal that is being written. `post` is called with each Commit, in the journal thread."""

    def __init__(
        self,
        filesystem: FileSystem,
        files: JournalFiles,
        start: JournalStart,
        *,
        post: Callable[[Commit], None],
        request_spare: Callable[[], None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.queue: deque[Item] = deque()
        self.wanted_written = self.wanted_synced = start.next_entry - 1
        self.verify = LogSettings("").verify  # the strictest setting of all logs
        self.sync_bytes = LogSettings("").sync_bytes  # the smallest setting of all logs
        self.sync_seconds = Histogram()
        self.commit_records = Histogram(COMMIT_RECORDS)
        self._monotonic = monotonic
        self._filesystem = filesystem
        self._start_writeback = getattr(filesystem, "start_writeback", None)  # a program's own class may lack it
        self._files = files
        self._marker = None if start.mark_path is None else SyncMarker(filesystem, start.mark_path)
        self._post = post
        self._request_spare = request_spare
        self._wake: SimpleQueue[bool] = SimpleQueue()
        self._sleeping = False
        self._stopping = False
        self._thread: threading.Thread | None = None
        # `fd` is -1 until there is space for the file.
        self._file = JournalFile(start.file_sequence, journal_path(files.directory, start.file_sequence), -1, 0)
        self._offset = FIRST_FRAME
        self._frame_sequence = start.frame_sequence  # of the next frame
        self._last_frame = (0, 0)  # (position, record bytes)
        self._written = self._synced = start.next_entry - 1
        self._durable_frame = start.frame_sequence  # frames below this number are synced
        self._unsynced_bytes = 0  # at the end of the current file
        self._unsynced_crc = 0  # of these bytes
        self._writeback_due = _CHUNK_BYTES  # the value of `_unsynced_bytes` at which a further chunk is full
        # After a write has failed for lack of space, descriptors or memory, nothing is written until `retry`.
        self._stalled = False
        self._failed = True  # nothing is written before `open`, or after the disk has failed
        self.pulse = 0  # number of rounds of the journal thread, for the watchdog

    def open(self) -> None:
        """Create the first file; on a full disk, it is created at the first write that finds space."""
        if self._marker is not None:
            self._marker.open()
        try:
            self._file = self._files.take()
        except OSError as error:
            if not is_full(error):
                raise
        self._failed = False

    # Loop thread.

    def want_written(self, entry: int) -> None:
        """Have the journal thread write everything up to `entry`."""
        if entry > self.wanted_written:
            self.wanted_written = entry
            self.wake()

    def want_synced(self, entry: int) -> None:
        """Have the journal thread sync everything up to `entry`, and read it back unless `verify` is off."""
        if entry > self.wanted_synced:
            self.wanted_synced = entry
            self.wake()

    def wake(self) -> None:
        """Have the journal thread do what is wanted."""
        if self._sleeping:
            self._sleeping = False
            self._wake.put(True)

    @property
    def would_only_write(self) -> bool:
        """Whether the journal thread is free, and has entries to write that nobody wants synced yet."""
        is_free = self._sleeping or self._thread is None
        return is_free and self.wanted_synced <= self._synced and not self.idle

    def start(self) -> None:
        """Start the journal thread."""
        self._thread = threading.Thread(target=self._run, name="highway-journal", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Wait for the current round, end the thread and close the files."""
        self._stopping = True
        self._wake.put(True)
        if self._thread is not None:
            self._thread.join()
        if self._file.fd >= 0:
            self._filesystem.close(self._file.fd)
            self._file = self._file._replace(fd=-1)
        self._files.close()
        if self._marker is not None:
            self._marker.close()

    def retry(self) -> None:
        """Write again, after a write has failed for lack of space, descriptors or memory."""
        self._stalled = False
        self._wake.put(True)

    def ask_pulse(self) -> None:
        """Have the thread do a round although nothing is wanted; `pulse` shows that it did."""
        self._wake.put(True)

    # Journal thread, or the caller in tests without threads.

    @property
    def idle(self) -> bool:
        """Whether the journal thread has nothing to do that it could do now."""
        can_write = not self._stalled and max(self.wanted_written, self.wanted_synced) > self._written
        return self._failed or not (can_write or min(self.wanted_synced, self._written) > self._synced)

    def _run(self) -> None:
        while not self._stopping:
            self._sleeping = True
            if self.idle:
                self._wake.get()
            self._sleeping = False
            self.pulse += 1
            try:
                self.run_once()
            except BaseException as error:  # noqa: BLE001 - otherwise all publishers would wait for ever
                self._fail(DiskFailedError(f"the journal thread failed: {error!r}"))

    def run_once(self) -> None:
        """Do one round: write the queued items as one frame, and sync if that is wanted or due.

        After a write that failed for lack of space, descriptors or memory, nothing is written until `retry` is called,
        but frames that are already written are still synced.
        """
        if self._failed:
            return
        wanted_synced, written = self.wanted_synced, self._written
        try:
            if not self._stalled:
                self._write_queue()
            is_due = min(wanted_synced, self._written) > self._synced or self._unsynced_bytes >= self.sync_bytes
            if self._written > written and (not is_due or self.wanted_written > written):
                self._report()
            if is_due:
                self._sync()
                self._report()
            elif self._unsynced_bytes >= self._writeback_due:
                self._write_chunks_back()
        except DiskFailedError as error:
            self._fail(error)

    def _write_queue(self) -> None:
        """Write the queued items as one frame. After an error that may pass, put them back and report it."""
        items = self._drain()
        try:
            if items:
                self._write(items)
        except OSError as error:
            fault = storage_error(error, "the journal can't be written")
            if isinstance(fault, DiskFailedError):
                raise fault from error
            self.queue.extendleft(reversed(items))
            self._stalled = True
            self._report(fault)

    def _drain(self) -> list[Item]:
        items: list[Item] = []
        size = 0
        while self.queue and size < _MAX_FRAME_BYTES:
            item = self.queue.popleft()
            items.append(item)
            if item[1] is not None:
                size += len(item[1].data)
        return items

    def _write(self, items: list[Item]) -> None:
        """Write the items as one frame. After an OSError nothing counts as written, and the caller may retry."""
        parts: list[bytes] = []
        record_bytes = records = 0
        entries = 0
        for log_id, batch, extra in items:
            if batch is not None:
                parts.append(encode_records_head(log_id, batch))
                parts.append(batch.data)
                record_bytes += len(batch.data)
                records += batch.count
                entries += 1
            if extra:
                parts.extend(extra)
                entries += len(extra)
        body = b"".join(parts)
        length = FRAME_HEADER_BYTES + len(body)
        if self._file.fd < 0:
            self._file = self._files.take()
        if self._offset + length > self._files.file_bytes and self._offset > FIRST_FRAME:
            self._roll()
        header = encode_frame_header(
            body, self._frame_sequence, self._written + 1, self._durable_frame, self._file.salt
        )
        unsynced_crc = checksum(body, checksum(header, self._unsynced_crc))
        end = self._offset + length
        padding = bytes(next_block(end) - end)
        self._filesystem.pwritev(self._file.fd, (header, body, padding), self._offset)
        self._last_frame = (make_position(self._file.sequence, self._offset), record_bytes)
        self._frame_sequence += 1
        self._offset = end
        self._written += entries
        self._unsynced_bytes += length
        self._unsynced_crc = unsynced_crc
        if records:
            self.commit_records.observe(records)

    def _write_chunks_back(self) -> None:
        """Start to write the full chunks since the last sync. They end at a block, so no block is written twice."""
        length = self._unsynced_bytes - self._unsynced_bytes % _CHUNK_BYTES
        self._writeback_due = length + _CHUNK_BYTES
        if self._start_writeback is not None:
            self._start_writeback(self._file.fd, length, self._offset - self._unsynced_bytes)

    def _roll(self) -> None:
        """Continue in the next file. Sync the old one first: no frame may survive a power cut without earlier ones."""
        self._sync()
        following = self._files.take()
        self._filesystem.close(self._file.fd)
        self._file = following
        self._offset = FIRST_FRAME
        self._request_spare()

    def _sync(self) -> None:
        """Sync and read back everything written. After a DiskFailedError the journal must not sync this file again."""
        if self._unsynced_bytes:
            began = self._monotonic()
            try:
                self._filesystem.fdatasync(self._file.fd)
                if self.verify != "off":
                    self._read_back()
                if self._marker is not None:
                    self._marker.write(SyncMark(self._frame_sequence, make_position(self._file.sequence, self._offset)))
            except OSError as error:
                raise DiskFailedError(f"{self._file.path}: sync failed: {error}", DISK_HINT) from error
            self.sync_seconds.observe(self._monotonic() - began)
        self._offset = next_block(self._offset)  # never write to a block with synced frames again
        self._synced = self._written
        self._unsynced_bytes = self._unsynced_crc = 0
        self._writeback_due = _CHUNK_BYTES
        self._durable_frame = self._frame_sequence

    def _read_back(self) -> None:
        """Read and check the unsynced frames. Without O_DIRECT this finds faults of memory, but not of the medium."""
        length, start = self._unsynced_bytes, self._offset - self._unsynced_bytes
        crc = 0  # of all frames together: thousands of small ones take milliseconds one by one
        for position in range(start, self._offset, _CHUNK_BYTES):
            crc = checksum(self._read(min(_CHUNK_BYTES, self._offset - position), position), crc)
        if crc != self._unsynced_crc:
            where = f"{self._file.path}: at byte {start + self._first_damaged(self._read(length, start))}"
            raise DiskFailedError(f"{where}: the disk reads back other bytes than were written", DISK_HINT)

    def _read(self, length: int, position: int) -> bytes:
        data = None
        if self.verify == "direct":
            try:
                data = self._filesystem.read_direct(self._file.path, length, position)
            except OSError as error:
                if not is_shortage(error):  # without a free descriptor, read from the page cache instead
                    raise
        return self._filesystem.pread(self._file.fd, length, position) if data is None else data

    def _first_damaged(self, data: bytes) -> int:
        """Return the position after the intact frames at the start of `data`."""
        position = 0
        while (frame := parse_frame_header(data, position, self._file.salt)) is not None:
            body = position + FRAME_HEADER_BYTES
            if not frame.fits(memoryview(data)[body : body + frame.length]):
                break
            position = body + frame.length
        return position

    def _fail(self, error: DiskFailedError) -> None:
        self._failed = True
        self._report(error)

    def _report(self, error: DiskFullError | OutOfResourcesError | DiskFailedError | None = None) -> None:
        position, record_bytes = self._last_frame
        commit = Commit(
            self._written,
            self._synced,
            position,
            self._frame_sequence - 1,
            record_bytes,
            make_position(self._file.sequence, self._offset),
            self._unsynced_bytes,
            error,
        )
        self._post(commit)
