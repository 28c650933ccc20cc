"""The end of a connection is written at once if a crash would repeat messages. Otherwise it shares the next write."""

import pytest

from highway.broker.operations import administration
from highway.storage import BALANCED
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5


@pytest.fixture
def harness(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "other", BALANCED),))
    harness.connect("door", clean=False).send(packets.subscribe(1, ("door/cmd", 1))).send(packets.DISCONNECT)
    harness.connect("office").send(packets.publish("door/state", b"first", qos=1, packet_id=1)).drop()
    harness.advance(2)
    return harness


def command(harness):
    harness.connect("office").send(packets.publish("door/cmd", b"open", qos=1, packet_id=1)).drop()


def left_ms(harness):
    return administration.session_detail(harness.broker.sessions["door"])["since_ms"]


def test_a_wake_without_messages_needs_two_writes(harness):
    journal = harness.storage._journal
    before = journal._frame_sequence
    door = harness.connect("door", clean=False).send(packets.subscribe(1, ("door/cmd", 1)))
    door.send(packets.publish("door/state", b"shut", qos=1, packet_id=1)).send(packets.DISCONNECT)
    assert journal._frame_sequence - before == 2  # before the CONNACK, and before the PUBACK


def test_the_end_of_such_a_wake_is_written_within_100_ms(harness):
    door = harness.connect("door", clean=False)
    harness.advance(5)
    door.send(packets.DISCONNECT)
    before = left_ms(harness)
    harness.advance(0.1)
    harness.clock.advance(60)
    harness.kill()
    assert left_ms(harness) == before


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1])
def test_a_kill_right_after_a_disconnect_repeats_no_message(harness, qos):
    door = harness.connect("door", clean=False).send(packets.subscribe(1, ("door/cmd", qos)))
    command(harness)
    assert [message.payload for message in door.drain()] == [b"open"]
    door.send(packets.DISCONNECT)
    harness.kill()
    assert harness.connect("door", clean=False).drain() == []


def test_a_kill_repeats_no_message_that_was_acknowledged_before_its_resend(harness):
    door = harness.connect("door", clean=False)
    command(harness)
    (message,) = door.messages()
    door.drop()
    visit = packets.connect("door", clean=False) + packets.ack(0x40, message.packet_id) + packets.DISCONNECT
    door = harness.unsettled(visit)
    harness.settle()
    assert door.messages() == []
    harness.kill()
    assert harness.connect("door", clean=False).drain() == []


@pytest.mark.slow
@pytest.mark.parametrize(("first_s", "last_s", "is_kept"), [(1, 3600, True), (3600, 1, False)])
def test_a_kill_right_after_a_disconnect_keeps_its_session_expiry_interval(harness, first_s, last_s, is_kept):
    meter = harness.connect5("meter", clean_start=False, session_expiry_interval=first_s)
    meter.send(packets5.disconnect(session_expiry_interval=last_s))
    harness.kill()
    for _ in range(60):
        harness.advance(10)
    assert ("meter" in harness.broker.sessions) == is_kept
