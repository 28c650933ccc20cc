"""Readings are stored once, whichever of their appends fails; and the time that they get."""

import pytest

from highway.broker.extensions.bridge_properties import FLAG_COPIED_TRAIL, ORIGIN, Trail, as_published
from highway.broker.logs.former_log_lists import FormerLog
from highway.errors import StorageError
from highway.sinks.unpack.origins import origin_of
from highway.sinks.unpack.readings import ReadingKind, SensorMessage
from highway.sinks.unpack.writer import UnpackWriter
from highway.storage import Durability
from highway.storage.log.log import Log
from tests.broker.harness import BrokerHarness


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"b", "new", Durability.BALANCED), (b"#", "old", Durability.BALANCED)))


@pytest.mark.parametrize("failing", ["old", "new"])
def test_a_failed_append_is_made_up_for_also_if_the_other_log_once_had_its_topics(harness, monkeypatch, failing):
    broker, feeds = harness.broker, harness.broker.logs.feeds
    monkeypatch.setattr(feeds["new"], "former_logs", [FormerLog(feeds["old"], b"b", 0)])

    def write():
        writer = UnpackWriter(broker)
        readings = [
            (broker.dispatcher.route(topic), SensorMessage(topic, b"1", ReadingKind.VALUES)) for topic in (b"a", b"b")
        ]
        is_new = writer.add("sink", 5, readings, origin_of(broker.core, 1, broker.core.time.now_ms(), b""), "sink")
        writer.flush()
        harness.settle()
        return is_new

    def refuse(log, *arguments):
        if log.name == failing:
            raise StorageError("no room")
        return append(log, *arguments)

    append = Log.append

    with monkeypatch.context() as patch:
        patch.setattr(Log, "append", refuse)
        with pytest.raises(StorageError):
            write()
    assert [write(), write()] == [True, False]
    assert [feeds[name].log.log_end_offset for name in ("old", "new")] == [1, 1]


@pytest.mark.interpreted("replaces a compiled property")
def test_only_a_fresh_local_message_gets_no_trail_while_the_clock_is_doubted(harness, monkeypatch):
    core, forwarded = harness.broker.core, Trail(1, 1_700_000_000_000).encode()
    commit_ms = core.time.now_ms()
    own = Trail(0, core.time.original_ms(commit_ms)).encode()
    assert origin_of(core, FLAG_COPIED_TRAIL, commit_ms, forwarded).properties == own
    assert as_published(own, "tag", b"t", b"", is_bridge=False) == (own, True)
    monkeypatch.setattr(type(core.time), "doubt", "it is not set")
    assert [origin_of(core, 0, commit_ms, block).properties for block in (b"", forwarded)] == [b"", forwarded]
    harness.advance(60)
    assert origin_of(core, 0, commit_ms, b"").properties == own


def test_a_bridge_that_fetches_a_reading_gets_its_time_also_in_the_origin(harness):
    fetching = harness.connect5("centre", user_property=[("bridge", "2"), ("bridge", "3")])
    fetching.subscribe(("a", 1))
    dispatcher = harness.broker.dispatcher
    dispatcher.add_reading(dispatcher.route(b"a"), 1, Trail(0, 1_700_000_000_000).encode(), b"1", "sink", None)
    dispatcher.buffer.flush()
    harness.settle()
    assert dict(fetching.message().all("user_property"))[ORIGIN].split()[2] == "1700000000000"


@pytest.mark.parametrize("durability", list(Durability))
def test_readings_count_as_stored_only_when_they_can_be_read(tmp_path, durability):
    harness = BrokerHarness(tmp_path, ((b"#", "out", durability),))
    broker, log, seen = harness.broker, harness.storage.logs["out"], []
    for offset in range(2):  # the first append to a log waits for a sync, whatever its durability
        writer, origin = UnpackWriter(broker), origin_of(broker.core, 1, broker.core.time.now_ms(), b"")
        writer.add(
            "sink",
            offset,
            [(broker.dispatcher.route(b"a"), SensorMessage(b"a", b"1", ReadingKind.VALUES))],
            origin,
            "sink",
        )
        writer.flush()
        writer.when_stored(lambda error: seen.append(error or log.high_watermark))
        harness.settle()
    assert seen == [1, 2]
