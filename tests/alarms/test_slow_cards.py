"""A card whose syncs always take seconds delays value alarms. It hides none, and raises no false one."""

import asyncio
import json
import random
from collections import deque
from dataclasses import dataclass
from math import ceil

import pytest

from tests.alarms.nights import doors
from tests.alarms.vehicle import Vehicle
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow

LIMIT_S = 8  # `for` and `missing_after`
MARGIN_S = 4  # the broker's doubt beyond two stalls, if they follow without a pause
NOTICED_S = 2  # the broker may miss a shorter stall; see highway/alarms/README.md
ALARM = {"above": 5, "for": f"{LIMIT_S}s"}
ENTRIES = [
    {"topic": "periodic/+", "log": "periodic", "fields": {"v": {"alarm": ALARM | {"missing_after": f"{LIMIT_S}s"}}}},
    {"topic": "held/+", "log": "held", "only_changes": True, "fields": {"v": {"alarm": ALARM}}},
]
NORMAL = 1


@pytest.fixture
def site(tmp_path):
    with asyncio.Runner() as runner:
        yield Vehicle(tmp_path, runner)


@dataclass
class Fault:
    """A time in which a sensor measures the wrong value."""

    end_s: int
    is_long: bool
    alarms: int = 0


class Probe:
    """Measures each second, without timestamps. It holds readings back while it waits for one or two syncs."""

    def __init__(self, site, chance, topic, wrong):
        self.site = site
        self.chance = chance
        self.topic = topic
        self.wrong = wrong
        self.faults = [Fault(0, is_long=False)]
        self.next_fault_s = chance.randint(10, 20)
        self.value = None
        self.queue = deque()  # when to send each value

    def measure(self, now_s):
        starts_fault = now_s == self.next_fault_s
        if starts_fault:
            self._start_fault(now_s)
        value = self.wrong if now_s < self.faults[-1].end_s else NORMAL
        if value != self.value or self.topic.startswith("periodic"):
            # A start that comes at once and an end that comes late are the worst case for a false alarm.
            self.queue.append((now_s + (0 if starts_fault else self._wait_s()), value))
        self.value = value
        while self.queue and self.queue[0][0] <= now_s:
            self.site.send(self.topic, json.dumps({"v": self.queue.popleft()[1]}).encode())

    def _wait_s(self):
        """Return the time until the end of the running sync, or of the next one; or none, as with QoS 0."""
        sync_s = self.site.sync_s
        left_s = sync_s - self.site.clock.monotonic() % sync_s
        return self.chance.choice([0, 0, ceil(left_s), ceil(left_s + sync_s)])

    def _start_fault(self, now_s):
        wait_s = ceil(2 * self.site.sync_s)
        is_long = not self.faults[-1].is_long
        # The first wrong reading may queue behind others, and the last one is a second before the end.
        long_s = wait_s + LIMIT_S + wait_s + MARGIN_S + 1
        short_s = LIMIT_S - 1 - (0 if self.site.sync_s >= NOTICED_S else wait_s)
        self.faults.append(Fault(now_s + (long_s if is_long else short_s), is_long))
        self.next_fault_s = now_s + 2 * long_s + self.chance.randint(0, 5)


@pytest.mark.sampled
@pytest.mark.parametrize("sync_s", [1.5, 2, 2.3, 4])
@pytest.mark.parametrize("seed", seeds(1))
def test_each_long_fault_fires_once_and_no_short_one_does(site, sync_s, seed):
    chance = random.Random(f"{sync_s} {seed}")
    site.sync_s = sync_s
    site.kill(*ENTRIES)
    wrong_values = {"periodic/1": 9, "periodic/2": None, "held/1": 9, "held/2": 9}
    probes = {topic: Probe(site, chance, topic, wrong) for topic, wrong in wrong_values.items()}
    for now_s in range(300):
        for probe in probes.values():
            probe.measure(now_s)
        site.wait(1)
        for topic, state in site.states():
            probes[topic].faults[-1].alarms += state != "ok"
    for probe in probes.values():
        ended = probe.faults[1:-1]
        assert len(ended) >= 3
        assert [fault.alarms for fault in ended] == [fault.is_long for fault in ended], probe.topic


@pytest.mark.parametrize("only_changes", [True, False])
@pytest.mark.parametrize("long_stall_s", [0, 9])
def test_only_the_latest_stalls_delay_an_alarm(site, only_changes, long_stall_s):
    site.sync_s = 2
    site.kill(doors({"for": "5s"}, only_changes=only_changes))
    site.wait(3)
    site.stall(long_stall_s)
    site.wait(20)
    for _ in range(5 + 2 * site.sync_s + MARGIN_S + 1):
        site.send("door/1", b"open")
        site.wait(1)
    assert site.states() == [("door/1", "equals")]


def test_a_reading_that_has_waited_for_two_stalls_confirms_no_timer(site):
    site.kill(doors({"for": "3s"}))
    site.send("door/1", b"open")
    site.wait(2)
    for _ in range(2):
        site.stall(8)
        site.wait(1)
    site.send("door/1", b"closed")
    site.wait(5)
    assert site.states() == []
