"""A topic stays in order if the broker crashes while some of its messages wait, and older ones are in flight."""

import asyncio
import random
from collections import deque

import pytest

from highway.forwarding.filter_periods import Selector
from highway.forwarding.policy import SendFailure
from highway.forwarding.positions import Positions
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.depth import seeds


class Link:
    """Sends a log to a target that denies some topics, answers late, and drops duplicates."""

    def __init__(self, directory, topics):
        self.harness = BrokerHarness(directory, ((b"#", "a", Durability.FAST),))
        publisher = self.harness.connect("p")
        for topic in topics:
            publisher.send(packets.publish(topic, b"1", qos=1, packet_id=1))
        self.arrived = {}  # the topic of each offset

    async def start(self, denied=""):
        """Start from what was last stored, as after a crash."""
        self.denied, self.in_flight = denied, deque()
        self.positions = Positions(self.harness.broker, "up", [Selector(b"#")], from_earliest=True)
        await self.positions.look_for_logs()
        (self.track,) = self.positions.tracks

    def reconnect(self, denied):
        self.denied, self.in_flight = denied, deque()
        self.positions.rewind()

    async def send(self, most):
        for reader in list(self.positions.ready):
            for offset, _, _, topic, _, _ in await self.positions.read(reader, most):
                reader.hold(offset, offset)
                self.positions.notify(reader)
                self.in_flight.append((reader, offset, topic))

    def answer(self):
        reader, offset, topic = self.in_flight.popleft()
        if topic.decode() in self.denied:
            self.track.refusals.refuse(offset, topic, SendFailure.CORRECTABLE, "denied")
        else:
            self.track.refusals.accepted(offset, topic)
            self.arrived[offset] = topic.decode()
        reader.release(offset)
        self.positions.notify(reader)

    async def send_the_rest(self):
        while self.positions.ready:
            await self.send(5)
            while self.in_flight:
                self.answer()


def test_waiting_messages_do_not_overtake_one_that_was_in_flight_at_the_crash(tmp_path):
    link = Link(tmp_path, "aaaa")

    async def run():
        await link.start(denied="a")
        await link.send(1)
        await link.send(1)
        link.answer()
        await link.send(1)
        assert [offset for offset in range(4) if offset in link.track.refusals.waiting] == [0, 2, 3]
        link.positions.store()
        await link.start()
        await link.send_the_rest()

    asyncio.run(run())
    assert (list(link.arrived), link.track.lag) == ([0, 1, 2, 3], 0)


@pytest.mark.parametrize(("returns_waiting", "retried"), [(False, [1]), (True, [])])
def test_a_waiting_message_is_retried_only_if_its_range_does_not_deliver_it(tmp_path, returns_waiting, retried):
    link = Link(tmp_path, "abab")

    async def run():
        await link.start()
        link.track.ranges[0].returns_waiting = returns_waiting
        await link.send(1)
        await link.send(1)
        for offset in (1, 3):
            link.track.refusals.waiting.add(offset, "denied")
        link.track.retry.send_everything()
        return [offset for offset, *_ in await link.track.retry.read()]

    assert asyncio.run(run()) == retried


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20))
def test_each_topic_arrives_in_order_over_crashes_outages_and_changed_rules(tmp_path, seed):
    chance = random.Random(seed)
    topics = chance.choices("abcd", k=200)
    link = Link(tmp_path, topics)

    async def run():
        await link.start()
        for step in chance.choices(["send", "answer", "store", "probe", "outage", "crash"], [6, 12, 4, 1, 1, 1], k=400):
            if step == "send":
                await link.send(chance.randint(1, 5))
            elif step == "answer" and link.in_flight:
                link.answer()
            elif step == "store":
                link.positions.store()
            elif step == "probe":
                link.track.retry.probe()
            elif step == "outage":
                link.reconnect(denied=chance.sample("abcd", 2))
            elif step == "crash":
                await link.start(denied=chance.sample("abcd", 2))
        await link.start()
        await link.send_the_rest()

    asyncio.run(run())
    assert sorted(link.arrived, key=link.arrived.get) == sorted(range(200), key=topics.__getitem__)
    assert link.track.lag == 0
