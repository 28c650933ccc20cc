"""The retained message that a SUBSCRIBE brings again is no new reading, and no new reading is taken for one."""

import asyncio
import random
from collections import defaultdict
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from highway.bridge.retained_copies import (
    FOR_BACKLOG,
    FOR_COPIES,
    MAX_ROUNDS,
    OPEN_WINDOW_ROUNDS,
    RemoteQueue,
    RetainedCopies,
)
from highway.mqtt import PublishPacket, publish_first_byte
from tests.bridge.messages import retained, stored
from tests.bridge.peers import running
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.depth import FIRST_SEED, scaled
from tests.harness.fault_proxy import FaultProxy
from tests.harness.packets import PacketSplitter
from tests.harness.raw_client import PUBACK, RawClient

BACKLOG = max(70, scaled(70))  # more than the window of mosquitto
CONNECT, PINGREQ, PINGRESP = 0x10, 0xC0, 0xD0
DUP_AND_RETAIN = 0b1001


class CountingProxy(FaultProxy):
    """Counts the SUBSCRIBE packets for `plant/#` that it has delivered, and the packets that lack their answer."""

    def __init__(self, target):
        super().__init__(target)
        self.subscriptions = self.unanswered = 0
        self.round_trips = 0  # pings that were answered
        self._splitters = defaultdict(PacketSplitter)

    async def _deliver(self, writer, data):
        first_bytes = [first_byte for first_byte, _ in self._splitters[writer].feed(data)]
        if CONNECT in first_bytes:
            self.unanswered = 0
        self.unanswered += sum(one & ~DUP_AND_RETAIN in (publish_first_byte(1), PINGREQ) for one in first_bytes)
        await super()._deliver(writer, data)
        self.unanswered -= sum(one in (PUBACK, PINGRESP) for one in first_bytes)
        self.round_trips += first_bytes.count(PINGRESP)
        self.subscriptions += b"\0\7plant/#" in data


class WithoutBridgeBit(CountingProxy):
    """Makes mosquitto refuse the bridge bit. To a plain client, it sends new messages without their RETAIN flag."""

    async def _deliver(self, writer, data):
        await super()._deliver(writer, data.replace(b"\0\4MQTT\x84", b"\0\4MQTT\x09"))


class Site:
    """A gateway that fetches `plant/#` from a source. `expected` is the history that each topic must have."""

    def __init__(self, port, proxy, new_gateway, **settings):
        self.port, self.proxy = port, proxy
        self.expected = {}
        self._marks = 0
        self._start = lambda: new_gateway(proxy.port, **{"topics": ["plant/# in 1"], "resubscribe": True, **settings})

    def start(self):
        self.gateway = self._start()
        self.check()

    def read(self, topic, *payloads, qos=1):
        """Publish retained readings, which all must arrive."""
        self.expected.setdefault(topic, []).extend(payloads)
        with RawClient.connected(self.port, "sensor") as sensor:
            for payload in payloads:
                sensor.publish(topic, payload, qos=qos, retain=True)
            sensor.ping()

    def read_without_flag(self, topic, *payloads):
        """Publish readings that aren't retained."""
        self.expected[topic].extend(payloads)
        with RawClient.connected(self.port, "sensor") as sensor:
            for payload in payloads:
                sensor.publish(topic, payload, qos=1)
            sensor.ping()

    def cut(self):
        """Begin an outage, after which the source repeats no message.

        For that it must read each PUBACK. It stops reading once a write fails: of a PINGRESP, or of a new message.
        """
        wait_until(lambda: not self.proxy.unanswered, what="a quiet link")
        self.proxy.refuse()
        wait_until(lambda: retained(self, "$SYS/broker/connection/+/state") == [b"0"], what="the will of the bridge")
        self.gateway.wait_for(lambda status: status["state"] != "connected")

    def mark(self, *, qos):
        self._marks += 1
        topic = f"plant/mark/{self._marks}"
        self.read(topic, b"1", qos=qos)
        return topic

    def wait_for(self, topic):
        wait_until(lambda: stored(self.gateway.process, topic))

    def reconnect(self):
        """End an outage. The bridge subscribes only after the backlog, in which Highway also has the mark."""
        mark, before = self.mark(qos=0), self.proxy.subscriptions
        self.proxy.flow()
        wait_until(lambda: self.proxy.subscriptions > before)
        self.wait_for(mark)
        self.check()

    def check(self):
        for _ in range(2):  # the second one follows all copies, also if the first was one
            self.wait_for(self.mark(qos=1))
        assert {topic: stored(self.gateway.process, topic) for topic in self.expected} == self.expected


@pytest.fixture
def new_site(tmp_path, new_gateway):
    with ExitStack() as stack:

        def new_site(make, proxy=CountingProxy, **settings):
            if make == "highway":
                port = stack.enter_context(BrokerProcess(tmp_path)).port
            else:
                port = free_port()
                stack.enter_context(running(make, tmp_path, port))
            return Site(port, stack.enter_context(proxy(port)), new_gateway, **settings)

        yield new_site


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "protocol", "retain"),
    [("mosquitto", "3.1.1", "keep"), ("mosquitto", 5, "drop"), ("highway", "3.1.1", "keep"), ("highway", 5, "drop")],
)
def test_each_reading_is_stored_once_over_outages_and_a_restart(new_site, make, protocol, retain):
    site = new_site(make, protocol=protocol, retain=retain)
    for topic in ("dead", "steady", "changed", "cleared", "removed here", "busy"):
        site.read(f"plant/{topic}", b"1")
    site.start()
    with site.gateway.process.client("operator") as operator:
        operator.publish("plant/removed here", b"", retain=True)
    site.expected["plant/removed here"].append(b"")

    site.cut()
    site.read("plant/busy", *random.Random(FIRST_SEED).choices([b"1", b"2"], k=BACKLOG))
    site.read("plant/steady", b"1", b"1", b"2")
    site.read("plant/changed", b"2", qos=0)
    site.read("plant/cleared", b"")
    site.reconnect()

    site.read("plant/cleared", b"1")
    site.read("plant/steady", b"2")
    site.check()
    site.cut()
    site.gateway.process.stop()
    site.gateway.process.start()
    site.reconnect()
    site.read("plant/dead", b"1")
    site.check()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["3.1.1", 5])
def test_a_lost_session_brings_only_changed_values_and_a_lost_value_is_news_again(tmp_path, new_gateway, protocol):
    port = free_port()
    with CountingProxy(port) as proxy:
        overlapping = ["plant/# in 1", "+/dead in 1"]
        site = Site(port, proxy, new_gateway, protocol=protocol, resubscribe=False, client_id="gw", topics=overlapping)
        with running("mosquitto", tmp_path, port):
            site.read("plant/dead", b"1")
            site.read("plant/changed", b"1")
            site.start()
            site.cut()
            RawClient.connected(port, "gw").disconnect()  # with a clean session
            site.read("plant/changed", b"2")
            site.reconnect()
            site.cut()
        with running("mosquitto", tmp_path, port):  # it has lost its retained messages too
            # The bridge expects the copies of each filter until its round trips have brought no message.
            round_trips = proxy.round_trips + len(overlapping) * FOR_COPIES.quiet_rounds
            proxy.flow()
            wait_until(lambda: proxy.round_trips >= round_trips, what="the end of the copies")
            site.check()
            site.read("plant/changed", b"2")
            site.check()


@pytest.mark.slow
@pytest.mark.parametrize("retain", ["keep", "drop"])
def test_a_return_to_the_fetched_value_is_news_after_a_message_without_the_flag(new_site, retain):
    site = new_site("mosquitto", WithoutBridgeBit, protocol="3.1.1", retain=retain)
    for topic in ("door", "late door", "steady", "closed again"):
        site.read(f"plant/{topic}", b"closed")
    site.start()
    site.read("plant/door", b"open")
    site.read("plant/steady", b"closed")
    site.read("plant/closed again", b"open", b"closed")
    site.check()
    # The bridge has seen no flag on these topics, so it takes their copies for news: see bridge/README.md.
    site.expected = {topic: history for topic, history in site.expected.items() if "/mark/" not in topic}

    site.cut()
    site.read("plant/late door", b"open")
    for topic in ("door", "late door"):
        site.read(f"plant/{topic}", b"closed", qos=0)  # only its copy brings it
    site.reconnect()


@pytest.mark.slow
@pytest.mark.parametrize("make", ["mosquitto", "highway"])
def test_a_retained_value_stays_old_after_readings_that_were_not_retained(new_site, make):
    site = new_site(make, protocol="3.1.1")
    site.read("plant/dead", b"starting")
    site.start()
    site.read_without_flag("plant/dead", b"21", b"22")
    site.check()

    site.cut()
    site.reconnect()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "is_empty"),
    [
        ([0] * 4, True),
        ([20] * 30 + [0] * 4, True),
        ([1000, 0] * 30 + [0] * 3, True),
        ([20] * 30 + [3] * OPEN_WINDOW_ROUNDS, True),
        ([1000] + [500] * (MAX_ROUNDS - 1), False),
    ],
    ids=["idle", "backlog", "pings overtake the backlog", "never quiet", "never caught up"],
)
def test_the_wait_for_a_backlog_ends_with_the_last_of_these_rounds(rounds, is_empty):
    """Each number is that of the messages in one round trip."""

    async def run():
        pings, results = asyncio.Queue(), []
        queue = RemoteQueue(SimpleNamespace(after_round_trip=pings.put_nowait), lambda then: then())
        queue.when_empty(FOR_BACKLOG._replace(pause_s=0), results.append)
        packet = PublishPacket(b"t", publish_first_byte(1), b"", packet_id=1)
        for messages in rounds:
            assert results == []
            answer = await pings.get()
            for _ in range(messages):
                queue.note_message(packet)
                queue.note_acknowledgement()
            answer()
        return results

    assert asyncio.run(run()) == [is_empty]


def test_a_qos_2_message_counts_as_backlog_until_its_pubcomp():
    """A PUBREC frees no place in the other broker's window, so the silence after it proves nothing."""

    async def run():
        pings, results = asyncio.Queue(), []
        queue = RemoteQueue(SimpleNamespace(after_round_trip=pings.put_nowait), lambda then: then())
        queue.note_message(PublishPacket(b"t", publish_first_byte(2), b"", packet_id=1))
        queue.note_receipt(1)
        queue.note_completion([2])  # of an earlier connection
        queue.when_empty(FOR_BACKLOG._replace(pause_s=0), results.append)
        for _ in range(2 * OPEN_WINDOW_ROUNDS):
            assert results == []
            (await pings.get())()
        queue.note_completion([1])
        while not results:
            (await pings.get())()
        return results

    assert asyncio.run(run()) == [True]


@pytest.mark.parametrize(("answered_pings", "is_copy"), [(0, True), (1, True), (2, False)])
def test_a_copy_may_follow_the_first_pingresp_after_its_suback(answered_pings, is_copy):
    async def run():
        pings = asyncio.Queue()
        queue = RemoteQueue(SimpleNamespace(after_round_trip=pings.put_nowait), lambda then: then())
        copies = RetainedCopies(queue, has_session=False)
        copies.expect(b"commands/#")
        for _ in range(answered_pings):
            answer = await asyncio.wait_for(pings.get(), 10)
            answer()
        return copies.take(PublishPacket(b"commands/valve", publish_first_byte(0, retain=True), b"open"))

    assert asyncio.run(run()) == is_copy


@pytest.mark.parametrize(
    ("has_session", "topics", "expected"),
    [(True, 50, 50), (True, 3, 3 + OPEN_WINDOW_ROUNDS), (False, 50, OPEN_WINDOW_ROUNDS)],
    ids=["paced copies", "live readings", "the broker may have lost its values"],
)
def test_copies_are_expected_for_as_long_as_they_keep_arriving(has_session, topics, expected):
    async def count_round_trips():
        pings = asyncio.Queue()
        continuations = []
        queue = RemoteQueue(SimpleNamespace(after_round_trip=pings.put_nowait), continuations.append)
        copies = RetainedCopies(queue, has_session=has_session)
        copies.expect(b"plant/#")
        for number in range(1, 51):
            answer = await pings.get()
            packet = PublishPacket(b"plant/%d" % (number % topics), publish_first_byte(0, retain=True), b"1")
            queue.note_message(packet)
            copies.take(packet)
            answer()
            if not continuations:
                break
            continuations.pop()()
        return number

    assert asyncio.run(count_round_trips()) == expected
