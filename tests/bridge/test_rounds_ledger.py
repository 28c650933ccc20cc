"""Account for each message of a bridge with `send_interval`, between cut links, crashes, reloads and clock steps."""

import random
from collections import defaultdict
from functools import partial
from itertools import count

import pytest

from highway.bridge import bridge, rounds
from highway.storage import Durability
from highway.storage_access.callbacks import result_of
from tests.bridge.commands import in_loop, losses
from tests.bridge.in_process import settled
from tests.bridge.metered_site import INTERVAL_S, Site, read
from tests.harness.depth import seeds
from tests.storage.simulated_filesystem import Crash

pytestmark = pytest.mark.slow

STEPS = 120
NAMES = ["all/x", "all/y", "latest/x", "latest/y", "latest/retained"]
TOPICS = ["a/now/door", "b/now/door", *(f"{log}/{name}" for log in "abc" for name in NAMES)]


def numbers_by_topic(harness, prefix):
    found = defaultdict(list)
    for message in read(harness, f"{prefix}#"):
        found[message.topic.removeprefix(prefix)].append(int(message.payload))
    return found


class Ledger:
    """One run. Each message has a higher number than all before it."""

    def __init__(self, site, seed):
        self.site = site
        self.random = random.Random(seed)
        self.numbers = count()

    async def run(self):
        site = self.site
        await site.start()
        faults = [site.disconnect, site.connect, site.connect, site.crash, site.restart, self.lose_answers]
        faults += [self.cut_power, self.switch_off, self.reload, self.step_clock, self.check]
        for _ in range(STEPS):
            await self.random.choice([self.publish, self.publish, self.wait, self.random.choice(faults)])()
        return await self.check()

    async def publish(self):
        for topic in self.random.choices(TOPICS, k=self.random.randint(1, 6)):
            numbers = [next(self.numbers) for _ in range(self.random.choice([1, 1, 2, 30]))]
            self.site.store(topic, *numbers, retain=topic.endswith("retained"))
        for _ in range(self.random.choice([0, 3, 30])):  # the next fault may meet a bridge that is still at work
            await self.site.turn()

    async def wait(self):
        await self.site.wait(self.random.choice([0.1, 20, INTERVAL_S]))

    async def lose_answers(self):
        self.site.link.carries_answers = False

    async def cut_power(self):
        await self.site.crash(self.random.choice([Crash.NOTHING, Crash.SUBSET, Crash.TORN]))

    async def switch_off(self):
        """Sync in the middle of a round, and cut the power as soon as the round is sent, as a vehicle does."""
        site = self.site
        for _ in range(2):
            await settled(site.gateway, result_of(partial(site.gateway.storage.after, Durability.SAFE)))
            for log in "ac":
                site.store(f"{log}/latest/x", next(self.numbers))
                site.store(f"{log}/latest/retained", next(self.numbers), retain=True)
        for log in "ac":
            await site.publish(f"{log}/now/door", next(self.numbers))
        await site.crash(Crash.NOTHING)

    async def reload(self):
        await self.site.reload(max_inflight=self.random.choice([3, 50, 2000]))

    async def step_clock(self):
        self.site.gateway.clock.step(self.random.choice([-86_400, -3600, -7, 7, 3600]))

    async def check(self):
        """Let one interval pass on a good link, and compare the logs. Return the number of thinned messages."""
        site = self.site
        site.link.carries_answers = True
        await site.connect()
        await site.wait()
        assert (site.bridge.lag_records, losses(site.bridge)) == (0, {})
        at_centre = numbers_by_topic(site.centre, "$replay/earliest/site7/")
        retained = numbers_by_topic(site.centre, "site7/")
        thinned = 0
        for topic, stored in numbers_by_topic(site.gateway, "$replay/earliest/").items():
            # The centre may also have unsynced messages that a crash has taken from the gateway.
            arrived = [number for number in at_centre[topic] if number in stored]
            if "/latest/" not in topic:
                assert arrived == stored, topic
                continue
            assert at_centre[topic][-1] >= arrived[-1] == stored[-1], topic
            assert at_centre[topic][-1] == max(at_centre[topic]), topic  # no replaced value has returned
            thinned += len(stored) - len(arrived)
            if topic.endswith("retained"):
                assert retained[topic] == at_centre[topic][-1:], topic
            else:
                assert at_centre[topic] == sorted(set(at_centre[topic])), topic
        await site.reload(send_interval=self.random.choice(["7s", "1m", f"{INTERVAL_S}s"]))
        return thinned


@pytest.mark.parametrize("seed", seeds(8))
@in_loop
async def test_all_arrives_once_and_latest_ends_with_the_last_value(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(bridge, "LAST_ROUND_S", 0.05)
    if seed % 2:  # a round takes several reads and turns
        monkeypatch.setattr(rounds, "SCAN_RECORDS", 8)
        monkeypatch.setattr(rounds, "TURN_RECORDS", 16)
    assert await Ledger(Site(tmp_path), seed).run() > 0
