"""A reader of a log keeps the position of the first message that is not done."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from highway.bridge.bridge import Bridge
from highway.bridge.handshake import Peer
from highway.bridge.messages import Encoder, Identities, Producer
from highway.bridge.outbound import Outbound
from highway.bridge.remote_values import RemoteValues
from highway.bridge.send_rate import SendPace
from highway.broker.extensions.generations import Generations
from highway.config.forwarders.bridges import BridgeSection
from highway.errors import DiskFailedError, OutOfResourcesError
from highway.forwarding.filter_periods import Selector
from highway.forwarding.forwarder import ForwarderCounters
from highway.forwarding.policy import SendFailure
from highway.forwarding.positions import Positions
from highway.forwarding.readers import NO_END, RangeReader, SourceReader, SourceTrack
from highway.forwarding.sources import LogSource
from highway.mqtt import V5
from highway.storage import Durability
from tests.bridge.in_process import new_hops
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.timing import PATIENCE_S


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path, ((b"#", "a", Durability.FAST),))
    for number in range(10):
        harness.connect("p").send(packets.publish("t", b"%d" % number, qos=1, packet_id=1))
    return harness


def new_reader(harness: BrokerHarness, position: int = 0) -> RangeReader:
    return RangeReader(SourceTrack(LogSource(harness.broker.logs.feeds["a"]), lambda _: None), 0, position)


def open_positions(harness: BrokerHarness) -> tuple[Positions, SourceTrack]:
    positions = Positions(harness.broker, "up", [Selector(b"#")], from_earliest=True)
    asyncio.run(positions.look_for_logs())
    return positions, positions.logs[harness.broker.logs.feeds["a"]]


async def read_all(reader: SourceReader) -> list[int]:
    offsets = []
    while records := await reader.read():
        offsets += [record[0] for record in records]
    return offsets


def test_all_messages_are_read_in_order(harness: BrokerHarness):
    reader = new_reader(harness, position=3)
    assert asyncio.run(read_all(reader)) == list(range(3, 10))
    assert reader.position == 10


def test_the_position_is_the_first_message_that_is_not_done(harness: BrokerHarness):
    reader = new_reader(harness)
    for offset in (0, 2, 3, 5):
        reader.hold(offset, offset)
    reader.next_offset = 6
    assert reader.position == 0
    reader.release(2)
    reader.release(0)
    assert reader.position == 3
    reader.release(5)
    reader.release(3)
    assert reader.position == 6


def test_a_reader_continues_after_a_rewind_where_messages_are_not_done(harness: BrokerHarness):
    reader = new_reader(harness)
    assert asyncio.run(read_all(reader)) == list(range(10))
    reader.hold(1, 10)
    reader.rewind()
    assert reader.next_offset == 10


def test_an_acknowledgement_from_before_a_rewind_does_not_move_the_position(harness: BrokerHarness):
    reader = new_reader(harness)
    reader.hold("before", 0)
    reader.next_offset = 5
    reader.rewind()
    reader.hold("after", 0)
    reader.next_offset = 8
    reader.release("before")
    assert reader.position == 0


def test_a_rewind_during_a_slow_read_skips_no_message(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch):
    reader = new_reader(harness, position=4)
    log = harness.storage.logs["a"]
    loaded: list[asyncio.Future[object]] = []

    def slow_batch(*_: object) -> asyncio.Future[object]:
        loaded.append(asyncio.get_running_loop().create_future())
        return loaded[-1]

    async def read() -> int:
        reading = asyncio.ensure_future(reader.read())
        await asyncio.sleep(0)
        reader.skip_to(2)
        loaded[0].set_result(log.read(4))
        for _ in range(3):
            await asyncio.sleep(0)
        loaded[1].set_result(log.read(2))
        return (await reading)[0][0]

    monkeypatch.setattr("highway.forwarding.sources.batch_at", slow_batch)
    assert asyncio.run(asyncio.wait_for(read(), PATIENCE_S)) == 2


def test_a_bridge_can_be_closed_after_the_disk_has_failed(harness: BrokerHarness):
    """The broker then ends with an exit code for this."""

    async def close() -> None:
        outbound = await new_outbound(harness, SimpleNamespace(version=V5))
        outbound._positions.skip_to_latest()
        harness.storage._committer.fail(DiskFailedError("a sync failed"))
        outbound._positions.close()

    asyncio.run(close())


async def new_outbound(harness: BrokerHarness, connection: Any) -> Outbound:
    positions = Positions(harness.broker, "up", [Selector(b"#")], from_earliest=True)
    await positions.look_for_logs()
    section = BridgeSection(addresses=["central:1"], topics=["# out 1"])
    encoder = Encoder(harness.broker.core, section, Peer(), "bridge up ", new_hops(harness, "up", section, Peer()))
    identities = Identities(Generations(harness.storage, "0"), "up", positions)
    return Outbound(
        harness.storage,
        section,
        positions,
        ForwarderCounters(),
        connection,
        Peer(),
        encoder,
        identities,
        RemoteValues(positions, "up", []),
        SendPace(2000, 30),
    )


def test_nothing_is_read_after_a_message_that_must_stop_the_bridge(harness: BrokerHarness):
    """Until the bridge disconnects, it would count the same messages again and again."""

    async def send() -> list[int]:
        outbound = await new_outbound(harness, SimpleNamespace(version=V5))
        outbound.stopped = "offset 0 of log a: packet too large"
        await asyncio.wait_for(outbound.run(), PATIENCE_S)
        return [reader.next_offset for reader in outbound._positions.tracks[0].ranges]

    assert asyncio.run(send()) == [0]


def test_an_unexpected_error_skips_no_message(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object) -> None:
        raise ValueError("unexpected")

    async def send() -> list[int]:
        outbound = await new_outbound(harness, SimpleNamespace(version=V5))
        with pytest.raises(ValueError, match="unexpected"):
            await outbound.run()
        outbound._positions.rewind()
        return [reader.position for reader in outbound._positions.tracks[0].ranges]

    monkeypatch.setattr(Encoder, "head", fail)
    assert asyncio.run(send()) == [0]


def test_a_refused_message_that_can_not_be_read_now_is_not_done(
    harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch
):
    positions, track = open_positions(harness)
    track.refusals.refuse(1, b"t", SendFailure.CORRECTABLE, "not authorized")
    track.retry.probe()

    def fail(*_: object) -> None:
        raise OutOfResourcesError("too many open files")

    with monkeypatch.context() as patch:
        patch.setattr("highway.forwarding.sources.batch_at", fail)
        assert asyncio.run(positions.read(track.retry, 1)) == ()
    assert list(positions.unreadable.values()) == ["too many open files"]
    positions.retry_unreadable()
    assert track.retry in positions.ready
    assert asyncio.run(read_all(track.retry)) == [1]


def test_positions_are_not_synced_more_often_than_their_log(harness: BrokerHarness):
    harness.storage.change_logs([replace(harness.storage.logs["a"].settings, sync_interval_ms=10_000)])
    positions, track = open_positions(harness)
    harness.advance(2)
    track.ranges[0].skip_to(5)
    positions.store()
    committer = harness.storage._committer
    harness.advance(2)
    assert committer.synced < committer.written == committer.entry
    harness.advance(9)
    assert committer.synced == committer.entry


def test_a_range_keeps_its_end_when_the_next_one_is_done(harness: BrokerHarness):
    positions, track = open_positions(harness)
    track.ranges[0].end = 3
    track.ranges += [RangeReader(track, 3, 6, 6), RangeReader(track, 6, 8)]
    positions.store()
    harness.restart()
    _, track = open_positions(harness)
    assert [(reader.position, reader.end) for reader in track.ranges] == [(0, 3), (8, NO_END)]


def test_the_positions_and_producer_ids_of_an_earlier_release_stay_valid(harness: BrokerHarness):
    """That release may have sent the messages behind its positions, so they must keep their identity."""
    ranges = [(b"b/up\0a\0" + start.to_bytes(8, "big"), at.to_bytes(8, "big")) for start, at in ((0, 2), (5, 7))]
    harness.storage.put([(b"b/up", b'{"created_ms": 0, "is_paused": false, "subscriptions": []}'), *ranges])
    harness.advance(1)
    positions, track = open_positions(harness)
    assert [(reader.position, reader.end) for reader in track.ranges] == [(2, 5), (7, NO_END)]
    harness.connect("p").send(packets.publish("t", b"new"))
    records = [record for offset in (9, 10) for record in harness.storage.logs["a"].read(offset).records()]
    identities = Identities(Generations(harness.storage, "5f0c"), "up", positions)
    assert identities.first_of(track.ranges[1], records[-2:]) == (Producer("up/5f0c/a/5", is_exact=False), 1)
    assert identities.first_of(track.ranges[1], records[-1:]) == (Producer("up/5f0c/a#block-0"), 1)


def test_the_lag_in_bytes_counts_all_ranges_of_a_log(harness: BrokerHarness):
    log = harness.storage.logs["a"]
    log.drainer.flush(log.drainer.synced, everything=True)
    harness.settle()

    async def lag_bytes() -> int:
        section = BridgeSection(addresses=["central:1"], topics=["# out 1"])
        bridge = Bridge(harness.broker, "up", section, "up")
        bridge._task.cancel()
        feed = harness.broker.logs.feeds["a"]
        track = bridge.positions.logs[feed] = SourceTrack(LogSource(feed), lambda _: None)
        track.ranges += [RangeReader(track, start, start, end) for start, end in ((0, 5), (5, 10))]
        found: int = bridge.status()["lag_bytes"]
        return found

    assert log.totals().records + log.tail.count_records() == 10  # no record is in both
    assert asyncio.run(lag_bytes()) == log.stored_bytes + log.journal_bytes
