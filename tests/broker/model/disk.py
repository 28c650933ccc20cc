"""The disk of a run: it is in memory, can fill up or lose its power, and lets the run interfere with reads."""

import errno
import os
import random

from tests.storage.simulated_filesystem import Crash, SimulatedFileSystem


class Disk(SimulatedFileSystem):
    def __init__(self, after_read):
        super().__init__()
        self._after_read = after_read  # takes the position at which a read has ended
        self.refused_writes = 0  # so many of the next writes find no space, even within a file's present length

    def pwrite(self, fd, data, position):
        if self.refused_writes:
            self.refused_writes -= 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().pwrite(fd, data, position)

    def pread(self, fd, length, position):
        data = super().pread(fd, length, position)
        self._after_read(position + len(data))
        return data

    def after_power_cut(self, kept):
        """Return the disk that the next start finds. `kept` names a member of `Crash`."""
        return self.crash(Crash[kept], random.Random(len(self.operations)))

    def _empty_copy(self):
        disk = Disk(self._after_read)
        disk.mount, disk.capacity, disk.refused_writes = self.mount, self.capacity, self.refused_writes
        return disk
