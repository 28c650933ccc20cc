"""A bridge loses no queued command while it learns whether a broker accepts the bridge bit. Time is simulated."""

import asyncio
import random
from collections import deque
from contextlib import closing, suppress

import pytest

from highway.bridge import meter, read_ahead
from highway.bridge.inbound import Inbound
from tests.bridge.tcp_counters import needs_counters
from tests.forwarding.refusing_site import Site
from tests.forwarding.refusing_targets import CONNECT, PUBACK, TARGETS, MqttTarget
from tests.harness import packets

SUBSCRIBE, DISCONNECT = 8, 14  # packet types
BRIDGE_BIT = 0x80
# How the centre treats a CONNECT with the bridge bit.
ACCEPT, REFUSE, IGNORE, TAKE_OVER_AND_CUT, ACCEPT_AND_CUT = "accept", "refuse", "ignore", "cut", "accept and cut"


class Link:
    """The centre's side of a connection. Each packet takes `delay_s`."""

    def __init__(self, writer, delay_s):
        self.writer = writer
        self.unsent = asyncio.Queue()
        self.sender = asyncio.create_task(self._send(delay_s))

    async def _send(self, delay_s):
        while (data := await self.unsent.get()) is not None:
            await asyncio.sleep(delay_s)
            self.writer.write(data)
        self.writer.write_eof()

    def end(self, *, flushes):
        while not flushes and not self.unsent.empty():
            self.unsent.get_nowait()
        self.unsent.put_nowait(None)


class Centre(MqttTarget):
    """An MQTT 3.1.1 broker with one session. It sends a QoS 0 command once, and others until they are acknowledged."""

    protocol = "3.1.1"

    def __init__(self, loop):
        super().__init__(loop)
        self.answers = deque([REFUSE])  # to the next logins with the bridge bit; the last answer is repeated
        self.delay_s = 0.01
        self.has_session = True
        self.closes_replaced = True
        self.flushes_replaced = False  # whether a replaced connection still gets its unsent packets
        self.before_login = lambda: None
        self.accepted = []  # "plain" or "bridge"
        self.open_links = set()
        self.sent = []  # the payload of each command
        self._queued = []  # QoS 0 packets
        self._unacknowledged = {}  # by packet id
        self._link = None

    def command(self, qos=0, size=0):
        payload = b"%d" % len(self.sent) + b" " * size
        self.sent.append(payload)
        packet = packets.publish("c/valve", payload, qos=qos, packet_id=len(self.sent))
        if qos:
            self._unacknowledged[len(self.sent)] = packet
        if self._link is not None:
            self._link.unsent.put_nowait(packet)
        elif not qos:
            self._queued.append(packet)

    async def serve(self, reader, writer):
        link, splitter = Link(writer, self.delay_s), packets.PacketSplitter()
        self.open_links.add(link)
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            while data := await reader.read(1 << 16):
                self.received_bytes += len(data)
                for first_byte, body in splitter.feed(data):
                    self._handle(link, first_byte, body)
        link.sender.cancel()
        self.open_links.remove(link)
        if self._link is link:
            self._link = None

    def _handle(self, link, first_byte, body):
        kind = first_byte >> 4
        if kind == CONNECT:
            self._log_in(link, is_bridge=body[6] & BRIDGE_BIT)
        elif kind == SUBSCRIBE:
            link.unsent.put_nowait(packets.packet(0x90, body[:2] + b"\1"))
        elif kind == PUBACK:
            self._unacknowledged.pop(int.from_bytes(body, "big"), None)
        elif kind != DISCONNECT:
            link.unsent.put_nowait(self._answer(first_byte, body)[0])

    def _log_in(self, link, *, is_bridge):
        self.logins += 1
        self.before_login()
        answer = ACCEPT
        if is_bridge:
            answer = self.answers.popleft() if len(self.answers) > 1 else self.answers[0]
        if answer in (ACCEPT, ACCEPT_AND_CUT, TAKE_OVER_AND_CUT):
            replaced, self._link = self._link, None
            if replaced is not None and self.closes_replaced:
                replaced.end(flushes=self.flushes_replaced)
        if answer in (ACCEPT, ACCEPT_AND_CUT):
            self.accepted.append("bridge" if is_bridge else "plain")
            link.unsent.put_nowait(packets.packet(0x20, bytes([self.has_session, 0])))
            self.has_session = True
        if answer == ACCEPT:
            for packet in (*self._queued, *self._unacknowledged.values()):
                link.unsent.put_nowait(packet)
            self._queued.clear()
            self._link = link
        elif answer != IGNORE:
            link.end(flushes=True)

    def disconnect(self):
        self._link.end(flushes=True)


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A gateway whose bridge has yet to log in. `site.commands` has the payloads that it has published."""
    random.seed(0)  # for the jitter of the backoff
    monkeypatch.setitem(TARGETS, "centre", Centre)
    commands, publish = [], Inbound.publish

    def note_and_publish(inbound, packet):
        commands.append(packet.payload)
        publish(inbound, packet)

    monkeypatch.setattr(Inbound, "publish", note_and_publish)
    with Site(tmp_path, "centre", topics=["a/# out 0", "c/# in 1"]) as site:
        site.commands = commands
        yield site


def queue_commands(centre, count=6):
    for number in range(count):
        centre.command(qos=number % 2)


def assert_each_command_is_stored_once(site):
    assert sorted(site.commands) == sorted(site.target.sent)
    (feed,) = site.broker.logs.holding([b"c/#"])
    assert feed.visible_end == len(site.target.sent)
    assert (site.forwarder.state, len(site.target.open_links)) == ("connected", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answers", "accepted"),
    [
        ([REFUSE], ["plain"]),
        ([REFUSE, ACCEPT], ["plain", "bridge"]),
        ([REFUSE, IGNORE, ACCEPT], ["plain"]),
        ([REFUSE, TAKE_OVER_AND_CUT, ACCEPT], ["plain", "bridge"]),
        ([REFUSE, ACCEPT_AND_CUT, ACCEPT], ["plain", "bridge", "bridge"]),
        ([TAKE_OVER_AND_CUT], ["plain", "plain"]),
    ],
    ids=str,
)
def test_queued_commands_survive_each_outcome_of_the_second_login(site, answers, accepted):
    site.target.answers = deque(answers)
    queue_commands(site.target)
    site.run(30)
    assert_each_command_is_stored_once(site)
    assert site.target.accepted == accepted


@pytest.mark.parametrize(("answers", "logins"), [([REFUSE], 1), ([REFUSE, IGNORE, REFUSE], 3)], ids=str)
def test_only_a_second_refusal_ends_the_attempts_with_the_bridge_bit(site, answers, logins):
    site.target.answers = deque(answers)
    site.run(30)
    before = site.target.logins
    site.target.disconnect()
    site.run(30)
    assert (site.forwarder.state, site.target.logins - before) == ("connected", logins)


def test_a_broker_that_answers_no_second_connection_is_reached(site):
    centre = site.target

    def choose_answer():
        centre.has_session = False
        centre.answers = deque([IGNORE if len(centre.open_links) > 1 else REFUSE])

    centre.before_login = choose_answer
    site.run(30)
    assert site.forwarder.state == "connected"


@pytest.mark.slow
@pytest.mark.parametrize("answer", [ACCEPT, REFUSE, IGNORE, TAKE_OVER_AND_CUT])
def test_a_lost_session_is_counted_although_the_plain_login_has_created_a_new_one(site, answer):
    site.target.answers = deque([ACCEPT, REFUSE, answer, ACCEPT])
    site.run(10)
    site.target.has_session = False
    site.target.disconnect()
    site.run(30)
    assert (site.forwarder.state, site.forwarder.status()["sessions_lost"]) == ("connected", 1)


def test_the_second_login_waits_for_a_backlog_on_a_slow_link(site):
    site.target.answers = deque([REFUSE, ACCEPT])
    site.target.delay_s = 0.5
    queue_commands(site.target, 12)
    site.run(60)
    assert_each_command_is_stored_once(site)
    assert site.target.accepted == ["plain", "bridge"]


@pytest.mark.slow
@pytest.mark.parametrize("answer", [ACCEPT, TAKE_OVER_AND_CUT])
def test_commands_that_are_on_a_slow_link_at_the_takeover_are_stored(site, answer):
    centre = site.target
    centre.answers = deque([REFUSE, answer, ACCEPT])
    centre.delay_s, centre.flushes_replaced = 0.5, True
    centre.before_login = lambda: queue_commands(centre, 10 if centre.logins == 3 else 0)
    site.run(60)
    assert len(centre.sent) == 10
    assert_each_command_is_stored_once(site)
    assert centre.accepted == ["plain", "bridge"]


@pytest.mark.slow
@pytest.mark.parametrize(("delay_s", "size"), [(1, 0), (0.01, read_ahead.MAX_HELD_BYTES // 20)], ids=["slow", "large"])
def test_a_backlog_beyond_the_limits_keeps_the_plain_connection(site, delay_s, size, monkeypatch):
    held, hand_over = [], read_ahead.ReadAhead.hand_over

    async def note_and_hand_over(reader, *arguments):
        held.append((site.loop.time() - began, reader.connection.traffic.received))
        await hand_over(reader, *arguments)

    monkeypatch.setattr(read_ahead.ReadAhead, "hand_over", note_and_hand_over)
    site.target.answers = deque([REFUSE, ACCEPT])
    site.target.delay_s = delay_s
    for _ in range(30):
        site.target.command(size=size)
    began = site.loop.time()
    site.run(60)
    assert_each_command_is_stored_once(site)
    ((seconds, received),) = held
    assert seconds < 15
    assert received < read_ahead.MAX_HELD_BYTES + 2 * max(size, 1000)
    site.target.disconnect()
    site.run(30)
    assert site.target.accepted == ["plain", "bridge"]


def test_a_replaced_connection_that_stays_open_delays_the_bridge_by_one_timeout(site):
    site.target.answers = deque([REFUSE, ACCEPT])
    site.target.closes_replaced = False
    queue_commands(site.target)
    site.run(14)
    assert_each_command_is_stored_once(site)


def test_no_reading_is_written_to_a_replaced_connection(site, monkeypatch):
    readings, handle = [], site.target._handle

    def note_and_handle(link, first_byte, body):
        readings.append(b"a/1" in body and link is site.target._link)
        handle(link, first_byte, body)

    monkeypatch.setattr(site.target, "_handle", note_and_handle)
    site.target.answers = deque([REFUSE, TAKE_OVER_AND_CUT, ACCEPT])
    queue_commands(site.target)
    site.publish("a/1")
    site.run(30)
    assert sum(readings) == 1


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [1.5, 2.5, 6], ids=["pause", "second login", "takeover"])
def test_a_stop_during_the_logins_leaves_no_socket_or_task(site, after_s):
    site.target.answers = deque([REFUSE, ACCEPT if after_s > 5 else IGNORE])
    site.target.closes_replaced = False
    site.loop.run_until_complete(asyncio.sleep(after_s))
    assert len(site.target.open_links) == (1 if after_s < 2 else 2)
    site.loop.run_until_complete(site.forwarder.close())
    site.loop.run_until_complete(asyncio.sleep(0.1))
    assert (site.target.open_links, asyncio.all_tasks(site.loop)) == (set(), set())


@needs_counters
@pytest.mark.parametrize("answer", [REFUSE, ACCEPT])
def test_each_byte_of_both_logins_is_metered_once(site, answer, monkeypatch):
    monkeypatch.setattr(meter, "_HEADER_BYTES", dict.fromkeys(meter._HEADER_BYTES, 0))
    monkeypatch.setattr(meter, "_TIMESTAMP_BYTES", 0)
    site.target.answers = deque([REFUSE, answer])
    queue_commands(site.target)
    site.run(10)
    assert site.forwarder.status()["bytes_sent"] == site.target.received_bytes
