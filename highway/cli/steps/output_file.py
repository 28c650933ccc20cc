"""Guards the file that `-o` names, which `export` and `query` write as `FILE.partial` and then rename.

The rename must not replace a stream, and only one command at a time may use the partial file.

The lock is an `flock` on `FILE.partial.lock`. The file's existence means nothing, so a killed export can continue. The
partial file can't carry the lock, because `--restart` deletes it. `FILE.lock` is left to scripts that use flock(1).
"""

import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from highway.cli.console.exits import CommandError, Exit
from highway.config.files.text_files import is_special_file
from highway.exporting.export import is_null_device

_DESCRIPTOR = re.compile(r"(/dev|/proc/\d+(/task/\d+)?)/fd/\d+")
_MAX_LINKS = 40  # Linux follows no more links in one path
# A second attempt is needed only if another command has just ended. The limit is for file systems without stable inodes.
_LOCK_ATTEMPTS = 3


def refuse_stream(target: Path) -> None:
    """Raise CommandError if `target` means a pipe, a device other than /dev/null, or an open file descriptor."""
    is_pipe_or_device = is_special_file(target) and not is_null_device(target)
    if is_pipe_or_device or _leads_to_descriptor(target):
        advice = "name a file, or leave out -o to write to standard output"
        raise CommandError(f"{target} is not a regular file; {advice}", Exit.REFUSED)


def _leads_to_descriptor(path: Path) -> bool:
    """Return whether `path` is like /dev/stdout, which looks like a regular file while the output is redirected."""
    for _ in range(_MAX_LINKS):
        folder = Path(os.path.realpath(path.parent))
        if _DESCRIPTOR.fullmatch(str(folder / path.name)):
            return True
        try:
            path = folder / path.readlink()
        except OSError:  # not a link
            break
    return False


@contextmanager
def writing_alone(target: Path) -> Iterator[None]:
    """Keep other commands from writing `target`. Raises CommandError if one is writing it."""
    lock = target.with_name(f"{target.name}.partial.lock")
    with ExitStack() as release:
        try:
            _acquire(lock, release)
        except BlockingIOError:
            raise CommandError(f"another command still writes {target}; wait for it, or end it", Exit.REFUSED) from None
        except OSError:
            pass  # the file system has no locks, or the folder isn't writable, which the command reports itself
        try:
            yield
        finally:
            with suppress(OSError):
                lock.unlink()


def _acquire(lock: Path, release: ExitStack) -> None:
    """Lock the file until `release` closes. Raises BlockingIOError if another command holds the lock."""
    for _ in range(_LOCK_ATTEMPTS):
        # NFS locks only a file that is open for writing, but another user's lock file may be only readable.
        is_foreign = lock.exists() and not os.access(lock, os.W_OK)
        fd = os.open(lock, os.O_RDONLY if is_foreign else os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        release.callback(os.close, fd)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The previous holder may have deleted the file since it was opened here. A lock on it would exclude nobody.
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(fd), lock.stat()):
                return
