"""Create data directories for the tests of commands."""

import asyncio
import shutil
import threading
import time

from highway.clock import SystemClock
from highway.storage import Durability, LogSettings, Storage
from highway.storage.settings import StorageSettings
from tests.harness.timing import PATIENCE_S

SETTINGS = StorageSettings(
    journal_file_bytes=64 * 1024, checkpoint_bytes=128 * 1024, checkpoint_interval_ms=200, reaper_interval_ms=300
)
LOGS = [
    LogSettings("telemetry", Durability.SAFE, segment_bytes=2000, flush_bytes=500, compression="none"),
    LogSettings("control", Durability.BALANCED),
]
PER_APPEND = 5
NO_DATA_DIRECTORY = (
    "is not a data directory; for a broker elsewhere, name its configuration with -c FILE, or its data directory with "
    "--data-dir"
)


class NoTimers:
    """Replaces the scheduler of a storage without background work."""

    def call_later(self, delay, callback, *args):
        return self

    def cancel(self):
        pass


def payload(log, offset):
    return b"%s %d" % (log.encode(), offset)


def append(log, count=PER_APPEND):
    """Append records whose payloads contain their offsets."""
    base = log.log_end_offset
    topic = b"highway/A%d/%s" % (base % 3, log.name.encode())
    payloads = [payload(log.name, base + number) for number in range(count)]
    log.append([topic] * count, [1] * count, [b""] * count, payloads)
    return base + count


def open_storage(directory, logs=LOGS, settings=SETTINGS):
    return Storage.open(directory, logs, scheduler=NoTimers(), clock=SystemClock(), settings=settings, threads=False)


def fill(directory, appends=20):
    """Append 100 records to each log, with a checkpoint after 85. The storage stays open."""
    storage = open_storage(directory)
    for number in range(appends):
        for log in storage.logs.values():
            append(log)
        storage.settle()
        if number == appends - 4:
            storage.put([(b"key", b"value")])
            storage.checkpoint()
            storage.settle()
    return storage


def stopped(directory):
    """Fill a directory and stop the storage cleanly."""
    fill(directory).close()
    return directory


def killed(directory):
    """Fill a directory and copy its files while the storage is open, as a kill would leave them."""
    storage = fill(directory.with_name("original"))
    shutil.copytree(directory.with_name("original"), directory)
    storage.close()
    return directory


def flip(path, position):
    data = bytearray(path.read_bytes())
    data[position] ^= 0xFF
    path.write_bytes(data)


class RunningStorage:
    """A storage under load in its own thread. `acknowledged` counts the acknowledged records of each log."""

    def __init__(self, directory, logs=LOGS, settings=SETTINGS):
        self.acknowledged = {log.name: 0 for log in logs}
        self.starts = {log.name: 0 for log in logs}
        self._arguments = directory, logs, settings
        self._stop = threading.Event()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    async def _run(self):
        directory, logs, settings = self._arguments
        loop = asyncio.get_running_loop()
        storage = Storage.open(directory, logs, scheduler=loop, clock=SystemClock(), settings=settings)
        self._ready.set()
        while not self._stop.is_set():
            done = loop.create_future()
            ends = {name: append(log, 50) for name, log in storage.logs.items()}
            storage.after(Durability.SAFE, done.set_result)
            assert await done is None
            self.acknowledged.update(ends)
            self.starts.update({name: log.log_start_offset for name, log in storage.logs.items()})
        self.checkpoints = storage._committer.checkpoints
        storage.close()

    def __enter__(self):
        self._thread.start()
        assert self._ready.wait(PATIENCE_S)
        return self

    def wait_for(self, count):
        """Wait until so many records of each log are acknowledged."""
        deadline = time.monotonic() + 30
        while min(self.acknowledged.values()) < count:
            assert time.monotonic() < deadline
            assert self._thread.is_alive()
            time.sleep(0.01)  # the other thread can't wake this one

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive()
