"""A gateway whose disk stalls, and whose power is cut. A cut discards all unsynced writes of the storage."""

from concurrent.futures import ThreadPoolExecutor, wait

from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from tests.alarms.cold_store import Site
from tests.storage.simulated_filesystem import Crash, SimulatedFileSystem


class WaitingExecutor(ThreadPoolExecutor):
    """Returns only finished jobs. Otherwise `Site.run` would spin while a thread writes the device list."""

    def submit(self, *job):
        future = super().submit(*job)
        wait([future])
        return future


class Vehicle(Site):
    """Its time passes in single seconds, with the work that the broker's tasks do in each."""

    sync_s = 0  # from the next start on, the card syncs without a pause, and each sync takes this long

    def __init__(self, directory, runner):
        (directory / "data").mkdir()  # the device list is always on the real disk
        runner.get_loop().set_default_executor(WaitingExecutor())
        super().__init__(directory / "data", runner, filesystem=SimulatedFileSystem(directory))

    @property
    def devices(self):
        return self.harness.broker.core.devices.topics

    def kill(self, *entries):
        if entries:
            self._configure(entries)
        self.harness.kill()
        if self.sync_s:
            self.harness.storage._stalls._waited_s = lambda: self.clock.monotonic() % self.sync_s
        self.watch = DeviceWatch(self.harness.broker, lambda: self.settings)
        self.values = ValueAlarms(self.harness.broker, lambda: self.settings, self.watch)
        self._stored_at = self.clock.monotonic()
        self.run(self.watch._load())

    def cut_power(self, off_s=600, *, date_ms=None):
        """`date_ms` is what the clock shows at the next boot, if it is wrong."""
        self.harness.filesystem = self.harness.filesystem.crash(Crash.NOTHING)
        self.clock.advance(off_s)
        if date_ms is not None:
            self.clock.step((date_ms - self.clock.now_ms()) / 1000)
        self.clock.boot = str(self.clock.monotonic())
        self.kill()

    def wait(self, seconds):
        for _ in range(seconds):
            self.harness.advance(1)
            self.run(self._work())

    async def _work(self):
        watch = self.watch
        if watch._needs_logs:
            await watch._read_newest(watch._unread)
        await watch.check()
        if watch._store_in_s(self._stored_at) <= 0:
            await watch.store()
            self._stored_at = self.clock.monotonic()
        while await self.values.check():
            pass

    def stall(self, seconds):
        """Let the storage report that it waits for the disk."""
        stalls = self.harness.storage._stalls
        began, usual = self.clock.monotonic(), stalls._waited_s
        stalls._waited_s = lambda: self.clock.monotonic() - began
        self.wait(seconds)
        stalls._waited_s = usual

    def freeze(self, seconds):
        """Stop the event loop, as if it waited for the disk itself."""
        self.clock.advance(seconds - 1)
        self.wait(1)

    def states(self):
        return [(one["topic"], one["state"]) for one in self.alarms()]
