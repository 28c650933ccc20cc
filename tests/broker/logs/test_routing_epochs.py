"""Where a subscription begins in a log that it didn't read at its start: nothing is lost, added or falsely reported."""

from dataclasses import replace

import pytest

from highway.broker.logs import routing_epochs
from highway.broker.settings import TopicEntry
from highway.storage import Durability
from tests.broker.door_log import start
from tests.broker.flood_protection.awaited_messages import command, flood, sleep, wait, wake
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.line_counter import lines_run

OTHER = TopicEntry(b"#", "other")
with_each_reader = pytest.mark.parametrize("topic_filter", ["door/lock", "door/+", "$share/g/door/lock"])
with_each_stop = pytest.mark.parametrize("stop", ["settle", "restart", "kill"])


def use(harness, *entries):
    harness.advance(1)
    harness.settings = replace(harness.settings, entries=entries)
    harness.broker.reconfigure(harness.settings)
    harness.advance(1)


@pytest.mark.sampled
@pytest.mark.slow
@with_each_reader
@with_each_stop
def test_what_a_log_has_lost_before_a_topic_came_is_not_reported(tmp_path, topic_filter, stop):
    harness = start(tmp_path)
    door = harness.settings.entries[0]
    use(harness, OTHER)
    command(harness, b"before the subscription")
    use(harness, door, OTHER)
    flood(harness)
    harness.restart()
    sleep(harness, topic_filter=topic_filter)
    use(harness, door, TopicEntry(b"gate/#", "door"), OTHER)
    flood(harness)
    harness.storage.put([(b"K/other", None)], Durability.SAFE)  # as after a retention time of the operator
    use(harness, OTHER)
    command(harness, b"1")
    getattr(harness, stop)()
    assert wake(harness) == ([b"1"], False)


@pytest.mark.slow
@with_each_reader
@with_each_stop
def test_a_session_that_sleeps_through_more_changes_than_are_remembered_loses_nothing(
    tmp_path, monkeypatch, topic_filter, stop
):
    monkeypatch.setattr(routing_epochs, "MAX_EPOCHS", 2)
    harness = start(tmp_path)
    own = harness.settings.entries
    sleep(harness, topic_filter=topic_filter)
    for number in range(6):
        use(harness, *(own if number % 2 else [OTHER]))
        command(harness, b"%d" % number)
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"%d" % number for number in range(6)]


@pytest.mark.slow
@pytest.mark.parametrize("subscribes_first", [True, False])
def test_a_topic_with_its_own_log_has_nothing_to_do_with_the_log_behind_its_full_entry(tmp_path, subscribes_first):
    harness = start(tmp_path, per_topic={"door": 1})
    command(harness, b"0")
    if subscribes_first:
        sleep(harness, topic_filter="door/lock")
    command(harness, b"ring", topic="door/bell")
    sleep(harness, topic_filter="door/lock")
    command(harness, b"1")
    flood(harness)
    harness.storage.put([(b"K/other", None)], Durability.SAFE)
    harness.restart()
    assert wake(harness) == ([b"1"], False)


@pytest.mark.parametrize("is_online", [True, False])
def test_a_topic_that_loses_its_own_log_is_followed_to_the_log_behind_its_full_entry(tmp_path, is_online):
    harness = start(tmp_path, per_topic={"door": 1})
    command(harness, b"0")
    command(harness, b"ring", topic="door/bell")
    sleep(harness, topic_filter="door/lock")
    peer = harness.connect("door", clean=False)
    if not is_online:
        peer.drop()
    wait(harness, 6 * 3600)
    command(harness, b"ring", topic="door/bell")
    command(harness, b"1")
    assert "door/door/lock" not in harness.storage.logs
    assert (peer.payloads() if is_online else wake(harness)[0]) == [b"1"]


@pytest.mark.slow
@pytest.mark.interpreted("counts lines")
def test_a_change_of_entries_costs_almost_nothing_for_offline_sessions(tmp_path):
    harness = start(tmp_path)
    own = harness.settings.entries
    command(harness, b"x", topic="camera")
    alone = lines_run(lambda: harness.broker.reconfigure(replace(harness.settings, entries=(OTHER,))))
    use(harness, *own)
    for number in range(300):
        sleep(harness, f"door{number}", f"door/{number}")
    assert lines_run(lambda: harness.broker.reconfigure(replace(harness.settings, entries=(OTHER,)))) < alone + 3 * 300


@pytest.mark.interpreted("counts lines")
def test_the_start_of_a_subscription_costs_the_same_with_many_entries(tmp_path):
    def lines_for(count):
        entries = tuple((b"door/%d/#" % number, "door", Durability.FAST) for number in range(count))
        harness = BrokerHarness(tmp_path / str(count), entries[:1])
        use(harness, *(TopicEntry(name, log) for name, log, _ in entries))
        peer = harness.connect("door").send(packets.subscribe(1, ("door/1/lock", 1)))
        return lines_run(lambda: peer.send(packets.subscribe(1, ("door/2/lock", 1))))

    assert lines_for(1000) < 1.2 * lines_for(10)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["$replay/1h/reply/#", "$replay/-5/reply/#", "$share/g/$replay/1h/reply/#"])
@pytest.mark.parametrize("turns", range(4))
def test_a_replay_gets_the_logs_that_begin_during_its_look_up(tmp_path, name, turns):
    entries = (b"reply/+", "reply", Durability.FAST), (b"#", "other", Durability.FAST)
    harness = BrokerHarness(tmp_path, entries, per_topic={"reply": 10})
    publisher, reader = harness.connect("publisher"), harness.connect("reader")
    publisher.send(packets.publish("reply/0", b"0"))
    reader.feed(packets.subscribe(1, (name, 0)))
    for _ in range(turns):
        harness.scheduler.turn()
    publisher.send(packets.publish("reply/1", b"1"))
    assert sorted(reader.numbers()) == [0, 1]


@pytest.mark.parametrize("name", ["price/#", "$share/g/price/#", "$replay/latest/price/#"])
def test_a_subscription_just_after_a_start_gets_only_what_a_delayed_log_has_not_shown(tmp_path, monkeypatch, name):
    harness = BrokerHarness(tmp_path, ((b"price/+", "price", Durability.SAFE),), delays={"price": 10_000})
    command(harness, b"old", topic="price/a")
    harness.advance(11)
    command(harness, b"delayed", topic="price/a")
    with monkeypatch.context() as patch:
        patch.setattr(BrokerHarness, "settle", lambda _: None)
        harness.restart()
    peer = harness.unsettled(packets.connect("viewer") + packets.subscribe(1, (name, 0)))
    harness.settle()
    harness.advance(11)
    assert peer.payloads() == [b"delayed"]
