"""A disk that does something before each write to a journal. It also works with the compiled journal."""

import os
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout


@contextmanager
def before_journal_writes(action):
    """Call `action(data directory)` before each write of a frame. It may raise an OSError."""
    write = FileSystem.pwritev

    def pwritev(disk, fd, parts, position):
        folder = Path(f"/proc/self/fd/{fd}").readlink().parent
        if folder == Layout(folder.parent).journal:
            action(folder.parent)
        write(disk, fd, parts, position)

    with patch.object(FileSystem, "pwritev", pwritev):
        yield


def failing_journals(number):
    """Return a context in which each write to a journal fails with this error number."""

    def fail(_directory):
        raise OSError(number, os.strerror(number))

    return before_journal_writes(fail)
