"""`highway` with a switch: while the file in $HANG says `loop`, `journal` or `segments`, that part does nothing more.

The event loop hangs in a signal handler (SIGUSR1 lets it look at the file), the journal thread in its sync, and whatever
writes to a segment in that write.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from highway.cli.main import run
from highway.storage.disk.filesystem import FileSystem

SWITCH = Path(os.environ["HANG"])
sync, open_file, write = FileSystem.fdatasync, FileSystem.open, FileSystem.pwritev
segments = set()  # descriptors


def wait(word):
    with suppress(FileNotFoundError):
        while SWITCH.read_text() == word:
            time.sleep(0.01)  # it hangs: that is what it is for


def slow_sync(self, fd):
    wait("journal")
    sync(self, fd)


def watched_open(self, path, **options):
    fd = open_file(self, path, **options)
    (segments.add if path.suffix == ".log" else segments.discard)(fd)
    return fd


def slow_write(self, fd, parts, offset):
    if fd in segments:
        wait("segments")
    write(self, fd, parts, offset)


FileSystem.fdatasync, FileSystem.open, FileSystem.pwritev = slow_sync, watched_open, slow_write
signal.signal(signal.SIGUSR1, lambda *_: wait("loop"))
sys.exit(run())
