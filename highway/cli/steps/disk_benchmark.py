"""Measures how fast a disk makes small writes durable.

It writes like the journal: to a preallocated file, without changing its size.
"""

import os
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from highway.storage.disk.filesystem import DISK

from .load_generator import quantile

_FILE_BYTES = 64 << 20  # the size of a journal file
_WRITE_BYTES = 4096  # a commit of a few dozen readings
_BLOCK_BYTES = 1 << 20
_MAX_ACKS_PER_SECOND = 100_000  # the broker's limit on any disk, with one message in flight per publisher


@dataclass(frozen=True, slots=True)
class DiskSpeed:
    """The result of a disk benchmark. `sync_ms` has the sorted durations of 4 KiB writes with fdatasync."""

    sync_ms: list[float]
    stream_bytes_per_second: float = 0.0  # throughput of large writes with one sync at the end
    file_system: str = "unknown"

    @property
    def p50_ms(self) -> float:
        return quantile(self.sync_ms, 0.5)

    @property
    def p99_ms(self) -> float:
        return quantile(self.sync_ms, 0.99)

    def acks_per_second(self, publishers: int) -> float:
        """Estimate SAFE acknowledgements per second, if each sync covers one message from every publisher."""
        return min(publishers * 1000 / self.p50_ms, _MAX_ACKS_PER_SECOND)


def measure_disk(directory: Path, seconds: float) -> DiskSpeed:
    """Measure for `seconds` in a temporary file of 64 MiB. Raises OSError if it can't be written."""
    with tempfile.NamedTemporaryFile(prefix=".highway-bench-", dir=directory) as file:
        fd = file.fileno()
        DISK.preallocate(fd, _FILE_BYTES)
        started = time.perf_counter()
        _fill(fd)
        stream_rate = _FILE_BYTES / (time.perf_counter() - started)
        return DiskSpeed(_sync_times(fd, seconds), stream_rate, _file_system_of(directory.resolve()))


def _file_system_of(directory: Path) -> str:
    """Return the file system type, such as "ext4". Outside Linux, the result is "unknown"."""
    kinds = {}
    with suppress(OSError):
        for line in Path("/proc/self/mounts").read_bytes().splitlines():
            _, place, kind, *_ = os.fsdecode(line).split(" ")
            kinds[Path(place.replace("\\040", " "))] = kind  # a later mount hides an earlier one
    return next((kinds[path] for path in (directory, *directory.parents) if path in kinds), "unknown")


def _fill(fd: int) -> None:
    """Write the whole file once, so that the timed writes later don't have to update file metadata."""
    block = os.urandom(_BLOCK_BYTES)  # random, because some file systems compress
    for offset in range(0, _FILE_BYTES, _BLOCK_BYTES):
        os.pwrite(fd, block, offset)
    DISK.fsync(fd)


def _sync_times(fd: int, seconds: float) -> list[float]:
    block = os.urandom(_WRITE_BYTES)
    times: list[float] = []
    started = time.perf_counter()
    offset = 0
    while True:
        before = time.perf_counter()
        os.pwrite(fd, block, offset)
        DISK.fdatasync(fd)
        after = time.perf_counter()
        times.append((after - before) * 1000)
        offset = (offset + _WRITE_BYTES) % _FILE_BYTES
        if after - started >= seconds:
            return sorted(times)
