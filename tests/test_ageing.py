"""A gateway repeats one short run with a power cut. Nothing may grow with the number of its starts."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from highway.history.histories import Histories
from highway.storage.settings import DAY_MS, KIB, StorageSettings
from tests.alarms.vehicle import Vehicle
from tests.harness import packets

pytestmark = pytest.mark.slow

ON_S, OFF_S = 10, 20 * 3600 - 10
YOUNG_RUNS = 30  # every log has then reached its retention, and its cap of passed gaps
ENTRY = {
    "topic": "plant/#",
    "log": "plant",
    "retention": "2d",
    "history": "4d",
    "silent_after": "60s",
    "sync_interval": "5s",
    "fields": {"temp": {"alarm": {"above": 8}}},
}


class Gateway(Vehicle):
    def __init__(self, directory, runner):
        super().__init__(directory, runner)
        self.runs = 0
        self.received = []
        self.raised = Counter()
        self.harness.storage_settings = StorageSettings(journal_file_bytes=256 * KIB, reserve_bytes=KIB)
        self.kill(ENTRY)
        self.harness.connect("centre", clean=False).send(packets.subscribe(1, ("plant/press", 1))).drop()
        self.send("plant/dead", {"temp": 1})

    def _configure(self, entries):
        super()._configure(entries)
        self.harness.logs = [replace(log, retention_ms=min(log.retention_ms, 4 * DAY_MS)) for log in self.harness.logs]

    async def _start_histories(self):
        histories = Histories(self.harness.broker)
        histories.use_entries()
        for history in histories._by_log.values():
            while await histories._attempt(history):
                pass
        return histories

    def run_once(self):
        histories = self.run(self._start_histories())
        self.harness.storage.begin_retention()
        centre = self.harness.connect("centre", clean=False)
        self.harness.connect5(f"phone-{self.runs:04}", session_expiry_interval=86_400)
        self.send("plant/press", b'{"temp": %d, "run": %d}' % (self.runs % 2 * 9, 1000 + self.runs))
        self.received += [int(message.payload[-5:-1]) - 1000 for message in centre.drain()]
        self.wait(2)
        self.raised.update((one["topic"], one["state"]) for one in self.alarms())
        self.wait(ON_S - 2)
        self.run(histories.close())
        self.runs += 1
        self.cut_power(OFF_S)

    def sizes(self):
        disk = self.harness.filesystem
        files = [path for path, node in disk._names.items() if node is not None]
        return Counter(
            files=len(files) + len(list(self.directory.iterdir())),
            journal=sum(len(disk.content(path)) for path in files if path.parent.name == "journal"),
            other_files=sum(len(disk.content(path)) for path in files if path.parent.name != "journal"),
            state=sum(len(key) + len(value) for key, value in self.harness.storage.meta.items()),
            read_at_start=disk.read_bytes,
        )

    def largest_sizes_until(self, runs):
        """Return the largest sizes during the last `YOUNG_RUNS` runs."""
        largest = Counter()
        while self.runs < runs:
            self.run_once()
            if self.runs > runs - YOUNG_RUNS:
                largest |= self.sizes()
        return largest


@pytest.mark.weekly
def test_ten_times_as_many_runs_add_at_most_a_fifth_to_files_state_and_reads(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.broker.operations.run_lists.MAX_RUNS", 20)  # so that the young site reaches this cap
    with asyncio.Runner() as runner:
        gateway = Gateway(tmp_path, runner)
        young = gateway.largest_sizes_until(YOUNG_RUNS)
        logs = gateway.harness.storage.logs
        assert {name for name, log in logs.items() if log.log_end_offset and not log.log_start_offset} == set()
        old = gateway.largest_sizes_until(10 * YOUNG_RUNS)
    assert {name: (young[name], size) for name, size in old.items() if size > 1.2 * young[name]} == {}
    assert gateway.received == list(range(gateway.runs))
    assert gateway.raised["plant/dead", "silent"] == 1
    assert gateway.raised["plant/press", "above"] == gateway.runs // 2
