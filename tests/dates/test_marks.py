"""Which fetched and unpacked messages get the mark of `own_dates`, and who sees it."""

import asyncio
from types import SimpleNamespace

import pytest

from highway.bridge.handshake import Peer
from highway.bridge.local_client import MAX_HEADER_BYTES
from highway.broker.extensions.bridge_properties import Trail, original_time_ms
from highway.broker.extensions.own_dates import corrected_time_ms, marked_clock_ms
from highway.broker.extensions.replay_requests import user_property
from highway.broker.message import split_publisher
from highway.config.forwarders.bridges import BridgeSection
from highway.forwarding.forwarder import ForwarderCounters
from highway.mqtt import V5, PublishPacket, publish_first_byte
from highway.sinks.unpack.origins import origin_of
from highway.storage import FLAG_QOS_MASK
from tests.bridge.in_process import fetch, new_inbound
from tests.broker.harness import BrokerHarness
from tests.harness import packets5
from tests.harness.clock import ManualClock

HOUR_S, HOUR_MS = 3600, 3_600_000


def fetch_from_third_party(harness, payload=b"1", properties=b"", qos=1, max_hops=1):
    """Return the bridge's counters."""
    section, counters = (
        BridgeSection(addresses=["other:1883"], topics=["t in 1"], max_hops=max_hops),
        ForwarderCounters(),
    )
    link = SimpleNamespace(version=V5, write=lambda _: None)
    inbound = new_inbound(harness, "up", section, link, counters, Peer())
    harness.settle()
    inbound.publish(PublishPacket(b"t", publish_first_byte(qos), payload, packet_id=qos, properties=properties))
    harness.advance(2)
    inbound.end()
    return counters


def records(harness):
    """Return the first records of the log."""
    log, found = harness.storage.logs["other"], []
    for offset in range(min(2, log.high_watermark)):
        log.fetch(offset, found.append)
        harness.settle()
    return [one for one in found if not isinstance(one, Exception)]


def dates(harness):
    wall_ms = harness.storage.time.wall_ms
    return [
        corrected_time_ms(flags, stored, wall_ms(commit_ms)) for _, flags, commit_ms, _, stored, _ in records(harness)
    ]


def set_by_ntp(harness, seconds):
    harness.clock.step(seconds)
    harness.clock.is_synchronised = True
    harness.advance(2)


@pytest.mark.parametrize("qos", [0, 1])
def test_only_this_brokers_date_follows_the_correction(harness, qos):
    wrong_ms = harness.clock.now_ms()
    fetch_from_third_party(harness, qos=qos)
    fetch_from_third_party(harness, properties=Trail(1, wrong_ms, is_reversed=True).encode(), qos=qos, max_hops=2)
    assert dates(harness) == [wrong_ms, wrong_ms]
    set_by_ntp(harness, 6 * HOUR_S)
    harness.restart()
    assert dates(harness) == [wrong_ms + 6 * HOUR_MS, wrong_ms]
    assert [record[1] & FLAG_QOS_MASK for record in records(harness)] == [qos, qos]


@pytest.mark.parametrize(
    "make_final", [lambda one: set_by_ntp(one, 0), lambda one: one.advance(24 * HOUR_S)], ids=["confirmed", "a day old"]
)
def test_a_final_date_has_no_mark(harness, make_final):
    make_final(harness)
    now_ms = harness.clock.now_ms()
    fetch_from_third_party(harness)
    ((_, flags, commit_ms, _, stored, _),) = records(harness)
    publisher, block = split_publisher(flags, stored)
    assert ("\0" in publisher, block) == (False, Trail(1, now_ms).encode())
    assert origin_of(harness.broker.core, 1, commit_ms, b"").clock_shift_ms is None


def test_a_subscriber_gets_the_stored_trail_and_no_mark(harness):
    subscriber, now_ms = harness.connect5("office"), harness.clock.now_ms()
    subscriber.subscribe(("t", 0))
    fetch_from_third_party(harness)
    (message,) = subscriber.messages()
    assert message.all("user_property") == [("hops", "1"), ("original-time", str(now_ms))]


def test_a_highway_that_fetches_the_message_gets_the_corrected_date(tmp_path):
    harness, other = BrokerHarness(tmp_path / "one"), BrokerHarness(tmp_path / "other")
    wrong_ms = harness.clock.now_ms()
    asyncio.run(fetch(other, harness, "t in 1", max_hops=3))
    fetch_from_third_party(harness)
    set_by_ntp(harness, 6 * HOUR_S)
    asyncio.run(fetch(other, harness, "t in 1", max_hops=3))
    ((_, flags, _, _, stored, _),) = records(other)
    assert marked_clock_ms(flags, stored) is None
    assert abs(original_time_ms(flags, stored) - wrong_ms - 6 * HOUR_MS) < 5000


def test_a_mark_makes_no_message_too_large(tmp_path):
    harness = BrokerHarness(tmp_path, max_packet_bytes=1000)
    largest = 1000 - MAX_HEADER_BYTES - len(b"t" + Trail(1, harness.clock.now_ms()).encode())
    assert [fetch_from_third_party(harness, bytes(size)).skipped for size in (largest, largest + 1)] == [0, 1]


def test_a_publisher_can_forge_no_mark(harness):
    client = harness.connect5("device")
    client.subscribe(("t", packets5.NO_LOCAL))
    client.send(packets5.publish("t", b"1", correlation_data=b"\0clock=1"))
    fetch_from_third_party(
        harness, properties=user_property("highway-provisional", "1") + Trail(1, 5).encode(), max_hops=2
    )
    assert [marked_clock_ms(flags, stored) for _, flags, _, _, stored, _ in records(harness)] == [None, None]


@pytest.mark.parametrize(("now_ms", "follows"), [(60_000, True), (1_790_000_000_000, False)], ids=["unset", "set"])
def test_the_readings_of_an_earlier_run_follow_only_if_its_clock_was_unset(tmp_path, now_ms, follows):
    harness = BrokerHarness(tmp_path, clock=ManualClock(now_ms))
    harness.connect5("device").send(packets5.publish("t", b"1", qos=1, packet_id=1))
    harness.advance(60)
    harness.kill()
    ((_, flags, commit_ms, _, stored, _),) = records(harness)
    before_ms = harness.storage.time.wall_ms(commit_ms)
    assert (origin_of(harness.broker.core, flags, commit_ms, stored).clock_shift_ms is not None) == follows
    set_by_ntp(harness, (1_790_000_000_000 - now_ms) // 1000 + 6 * HOUR_S)
    assert (harness.storage.time.wall_ms(commit_ms) != before_ms) == follows
