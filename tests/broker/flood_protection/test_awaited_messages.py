"""A size limit, or a built-in retention time, doesn't delete the few messages that a session waits for."""

import random
import tracemalloc
from dataclasses import replace

import pytest

from highway.broker.flood_protection import awaited_messages, copy_costs
from highway.broker.logs import backlog
from highway.broker.logs.message_copies import Amount, Copy, MessageCopies
from highway.broker.operations import administration
from highway.broker.sessions.inflight import Inflight
from highway.broker.settings import TopicEntry
from highway.storage import SIZE, Durability
from tests.broker.flood_protection.awaited_messages import STOPS, command, flood, sleep, start, wait, wake
from tests.broker.harness import BrokerHarness
from tests.broker.workers import configure, work, worker
from tests.harness import packets

HOUR_S = 3600


@pytest.fixture
def harness(tmp_path):
    return start(tmp_path)


def copies(harness):
    return len(list(harness.storage.meta.items(b"k/")))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/lock"])
@pytest.mark.parametrize("after", STOPS)
@pytest.mark.parametrize("before", STOPS)
def test_commands_outlive_floods_and_restarts(harness, topic_filter, before, after):
    sleep(harness, topic_filter=topic_filter, qos=2)
    for payloads, qos in ([b"1", b"2"], 1), ([b"3"], 2):
        command(harness, *payloads, qos=qos)
        getattr(harness, before)()
        flood(harness)
    command(harness, b"4")
    getattr(harness, after)()
    assert wake(harness)[0] == [b"1", b"2", b"3", b"4"]
    wait(harness, 60)
    assert copies(harness) == 0


def test_a_short_run_deletes_the_copies_of_delivered_commands_and_keeps_the_others(harness):
    for name in "door", "gate":
        sleep(harness, name, f"{name}/#")
        command(harness, b"open", topic=f"{name}/lock")
    flood(harness)
    for name, left in ("door", 1), ("gate", 0):
        harness.kill()
        assert wake(harness, name) == ([b"open"], False)
        wait(harness, 9)
        assert copies(harness) == left


def test_a_session_that_lost_nothing_is_told_of_no_gap(harness):
    sleep(harness)
    command(harness, b"1")
    flood(harness)
    shown = administration.session_detail(harness.broker.sessions["door"])
    assert (shown["lag"], shown["lag_is_upper_bound"], shown["missed"]) == (1, False, [])
    assert wake(harness) == ([b"1"], False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "expected"),
    [("earliest", b"123"), ("1d", b"123"), ("30m", b"23"), ("1", b"23"), ("-1", b"3"), ("latest", b"")],
)
def test_a_session_that_is_moved_back_still_gets_its_kept_commands(harness, start, expected):
    sleep(harness)
    command(harness, b"1")
    wait(harness, HOUR_S)
    command(harness, b"2")
    flood(harness)
    command(harness, b"3")
    results = []
    administration.reset_session(harness.broker, "door", start, results.append, may_skip=True)
    harness.settle()
    assert list(results[0]) == ["other"]
    assert b"".join(wake(harness)[0]) == expected


@pytest.mark.slow
@pytest.mark.parametrize("step_s", [-5 * HOUR_S, 5 * HOUR_S])
def test_a_move_to_a_time_uses_the_corrected_dates_of_kept_commands(harness, step_s):
    sleep(harness)
    command(harness, b"1")
    wait(harness, HOUR_S)
    command(harness, b"2")
    flood(harness)
    harness.clock.step(step_s)
    command(harness, b"3")
    administration.reset_session(harness.broker, "door", "30m", lambda _: None, may_skip=True)
    harness.settle()
    assert wake(harness)[0] == [b"2", b"3"]


def test_a_command_is_kept_although_its_backlog_has_no_capacity_for_it(harness, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_RECORD_BYTES", 0)
    sleep(harness)
    command(harness, b"1")
    flood(harness)
    assert wake(harness) == ([b"1"], False)


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_sent_first", [True, False])
def test_an_unacknowledged_command_stays(harness, stop, is_sent_first):
    sleep(harness)
    command(harness, b"1")
    if not is_sent_first:
        flood(harness)
    door = harness.connect("door", clean=False)
    assert door.payloads() == [b"1"]
    flood(harness)
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [True, False])
@pytest.mark.parametrize("stop", STOPS)
def test_an_unacknowledged_command_stays_whatever_other_filters_miss(tmp_path, stop, is_closed):
    harness = start(tmp_path, retention_bytes=64 * 1024)
    door = harness.connect("door", clean=False).send(packets.subscribe(1, ("door/#", 1), ("time", 0)))
    command(harness, b"open")
    assert door.payloads() == [b"open"]
    if is_closed:
        door.drop()
    else:
        door.link.congested = True
    harness.connect("clock").send(packets.publish("time", b"tick") * (copy_costs.MAX_WAITING + 200))
    flood(harness)
    getattr(harness, stop)()
    assert wake(harness)[0][:1] == [b"open"]


def test_a_broadcast_is_kept_once_until_the_last_session_has_it(harness):
    for name in "ab":
        sleep(harness, name)
    command(harness, b"1")
    flood(harness)
    for name in "ab":
        assert copies(harness) == 1
        assert wake(harness, name) == ([b"1"], False)
        wait(harness, 60)
    assert copies(harness) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("granted", "published"), [(0, 1), (1, 0)])
def test_qos_0_is_deleted_and_reported(harness, granted, published):
    sleep(harness, qos=granted)
    command(harness, b"1", qos=published)
    flood(harness)
    assert wake(harness) == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize(("bound", "value"), [("MAX_WAITING", 1), ("MAX_WAITING_BYTES", 1), ("MAX_KEPT_BYTES", 300)])
def test_beyond_a_bound_small_backlogs_come_first_and_the_rest_is_reported(harness, monkeypatch, caplog, bound, value):
    monkeypatch.setattr(copy_costs if "WAITING" in bound else awaited_messages, bound, value)
    sleep(harness)
    sleep(harness, "lamp", "lamp")
    command(harness, b"1", b"2", b"3")
    command(harness, b"on", topic="lamp")
    flood(harness)
    assert wake(harness, "lamp") == ([b"on"], False)
    assert wake(harness) == ([b"1"], True)
    assert "retention deletes up to 2 messages that sessions wait for" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_flooded", [True, False])
@pytest.mark.parametrize(("is_built_in", "expected"), [(True, ([b"1"], False)), (False, ([], True))])
@pytest.mark.usefixtures("no_room")
def test_only_a_retention_time_that_the_operator_wrote_deletes_a_command(tmp_path, is_flooded, is_built_in, expected):
    harness = start(tmp_path, is_built_in=is_built_in, retention_ms=HOUR_S * 1000)
    sleep(harness)
    command(harness, b"1")
    if is_flooded:
        flood(harness)
    for _ in range(4):
        wait(harness, HOUR_S)
    assert harness.storage.logs["other"].log_start_offset > 0
    assert wake(harness) == expected


@pytest.mark.usefixtures("no_room")
def test_a_built_in_retention_time_spares_a_command_in_the_log_of_a_single_topic(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),), per_topic={"other": 10})
    harness.logs = [replace(harness.logs[0], retention_ms=HOUR_S * 1000, retention_is_built_in=True)]
    harness.restart()
    sleep(harness)
    command(harness, b"1")
    for _ in range(4):
        wait(harness, HOUR_S)
    assert all(log.log_start_offset > 0 for name, log in harness.storage.logs.items() if "door" in name)
    assert wake(harness) == ([b"1"], False)


@pytest.mark.slow
@pytest.mark.usefixtures("no_room")
def test_an_abandoned_subscription_has_one_allowance_in_all_logs_of_an_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_costs, "MAX_WAITING", 10)
    harness = BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),), per_topic={"other": 100})
    harness.logs = [replace(harness.logs[0], retention_ms=HOUR_S * 1000, retention_is_built_in=True)]
    harness.restart()
    sleep(harness, "abandoned", "#")
    sleep(harness)
    for number in range(30):
        command(harness, b"1", b"2", topic=f"meter/{number}")
    command(harness, b"open")
    for _ in range(4):
        wait(harness, HOUR_S)
    assert len(list(harness.broker.logs.of_topics())) <= 7
    assert wake(harness) == ([b"open"], False)
    payloads, is_told = wake(harness, "abandoned")
    assert 10 <= len(payloads) <= 11
    assert is_told


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.usefixtures("no_room")
def test_qos_0_copies_in_other_logs_of_an_entry_displace_no_command(tmp_path, monkeypatch, stop):
    monkeypatch.setattr(copy_costs, "MAX_WAITING", 10)
    harness = BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),), per_topic={"other": 100})
    harness.logs = [replace(harness.logs[0], retention_ms=HOUR_S * 1000, retention_is_built_in=True)]
    harness.restart()
    harness.change_entries("other", min_qos=1)
    sleep(harness)
    for number in range(15):
        command(harness, b"reading", b"reading", topic=f"door/meter/{number}", qos=0)
    wait(harness, HOUR_S)
    getattr(harness, stop)()
    command(harness, b"open")
    for _ in range(4):
        wait(harness, HOUR_S)
    payloads, is_told = wake(harness)
    assert (payloads.count(b"open"), is_told) == (1, True)
    assert payloads.count(b"reading") <= 11


def test_only_one_log_of_an_entry_has_a_filters_first_few_copies():
    waiters, copy = [copy_costs.Waiter(0, 0)], Copy((0, 1, 0, b"t", b"", b"x"), frozenset([b"#"]))
    allowances = [copy_costs.ReaderQuota(waiters, 0, Amount(count, count * 200)) for count in (0, 100)]
    first, further = (allowance.admits(0) and allowance.take(copy) for allowance in allowances)
    assert first < 1 << 62 <= further


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_in_flight", [False, True])
def test_a_named_group_keeps_jobs_that_were_published_with_qos_0(harness, stop, is_in_flight):
    configure(harness, named_groups={b"$share/g/door/#": None})
    sleep(harness, "session", "door/+")
    command(harness, b"1", b"2", qos=0)
    command(harness, b"3")
    getattr(harness, stop)()  # after a kill, the jobs must be searched in the log
    if is_in_flight:
        assert len(worker(harness, "slow", group="$share/g/door/#").messages()) == 3
    flood(harness)
    harness.kill()
    assert work(worker(harness, group="$share/g/door/#", qos=0)) == [1, 2, 3]
    assert wake(harness, "session") == ([b"3"], True)


@pytest.mark.slow
def test_a_kept_command_is_neither_stored_again_nor_reported_as_deleted(harness, monkeypatch, caplog):
    sleep(harness)
    command(harness, b"1")
    harness.connect("door", clean=False).drop()
    flood(harness)
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 1)
    flood(harness)
    assert "retention deletes" not in caplog.text
    assert wake(harness) == ([b"1"], False)


def test_a_message_that_is_larger_than_all_copies_may_be_takes_no_capacity_from_others(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 1000)
    sleep(harness)
    command(harness, bytes(2000), b"2")
    flood(harness)
    assert wake(harness) == ([b"2"], True)


@pytest.mark.interpreted("watches the calls of a compiled function")
@pytest.mark.parametrize("topic_filter", ["door/lock", "$share/g/door/lock"])
def test_keeping_in_the_log_of_one_topic_examines_no_session_of_other_topics(tmp_path, monkeypatch, topic_filter):
    harness = BrokerHarness(tmp_path, ((b"#", "own", Durability.SAFE),), per_topic={"own": 10})
    for name, own_filter, topic in ("door", topic_filter, "door/lock"), ("lamp", "lamp", "lamp"):
        sleep(harness, name, own_filter, qos=2)
        command(harness, b"1", topic=topic, qos=2)
        harness.connect(name, clean=False).drop()
    examined, entries_of = set(), Inflight.__iter__
    monkeypatch.setattr(
        Inflight, "__iter__", lambda inflight: examined.add(inflight._client_id) or entries_of(inflight)
    )
    harness.storage.before_retention("own/door/lock", 1, SIZE, lambda: None)
    harness.settle()
    assert (copies(harness), examined) == (1, {"door"})


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_after_a_restart_only_sessions_that_lost_a_message_are_told_of_a_gap(harness, stop):
    for name in ("door", "lamp", "bell"):
        sleep(harness, name, f"{name}/#")
    command(harness, b"ring", topic="bell", qos=0)
    for payload in (b"1", b"2"):
        command(harness, payload)
        flood(harness)
        getattr(harness, stop)()
    assert wake(harness) == ([b"1", b"2"], False)
    assert wake(harness, "lamp") == ([], False)
    assert wake(harness, "bell") == ([], True)


def test_losses_of_too_many_filters_to_store_are_all_reported(harness, monkeypatch):
    monkeypatch.setattr("highway.broker.logs.harmless_gaps.MAX_FILTER_BYTES", 1)
    sleep(harness)
    command(harness, b"1", qos=0)
    flood(harness)
    harness.restart()
    assert wake(harness) == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize("is_flooded", [True, False])
@pytest.mark.parametrize("is_sent", [True, False])
@pytest.mark.parametrize(("retention_ms", "expected"), [(600_000, []), (600_001, [b"open"])])
def test_only_a_short_retention_applies_right_after_a_start(tmp_path, is_flooded, is_sent, retention_ms, expected):
    harness = start(tmp_path, retention_ms=retention_ms)
    sleep(harness)
    command(harness, b"open")
    if is_sent:
        harness.connect("door", clean=False).drop()
    if is_flooded:
        flood(harness)
    harness.broker.close()
    harness.storage.close()
    harness.clock.advance(8 * HOUR_S)
    harness.kill()
    harness.settle()
    assert wake(harness)[0] == expected


def test_a_copy_that_has_expired_is_reported_after_a_restart(tmp_path):
    harness = start(tmp_path, retention_ms=HOUR_S * 1000)
    sleep(harness)
    command(harness, b"1")
    wait(harness, HOUR_S / 2)
    flood(harness)
    wait(harness, HOUR_S / 2)
    harness.restart()
    assert wake(harness) == ([], True)


def test_a_session_that_is_moved_back_is_told_of_what_was_not_kept_for_it(harness):
    sleep(harness, "other door")
    command(harness, b"1")
    command(harness, b"on", topic="lamp")
    sleep(harness)
    sleep(harness, topic_filter="lamp")
    flood(harness)
    administration.reset_session(harness.broker, "door", "earliest", lambda _: None)
    harness.settle()
    harness.restart()
    assert wake(harness) == ([b"1"], True)


def test_an_unacknowledged_command_without_a_copy_is_reported_after_a_crash(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 0)
    sleep(harness)
    command(harness, b"1")
    assert harness.connect("door", clean=False).payloads() == [b"1"]
    flood(harness)
    harness.kill()
    assert wake(harness) == ([], True)


def test_a_copy_that_was_only_kept_for_another_session_is_reported_after_a_restart(harness):
    sleep(harness)
    sleep(harness, "viewer", qos=0)
    command(harness, b"1")
    flood(harness)
    wake(harness)
    wait(harness, 60)
    harness.restart()
    assert wake(harness, "viewer") == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_a_reset_to_the_end_gives_no_notice_to_others_with_the_same_filter(harness, stop):
    sleep(harness)
    sleep(harness, "spare")
    command(harness, b"1")
    flood(harness)
    results = []
    administration.reset_session(harness.broker, "spare", "latest", results.append)
    harness.advance(1)
    assert results == [{"other": harness.storage.logs["other"].high_watermark}]
    getattr(harness, stop)()
    assert wake(harness) == ([b"1"], False)
    assert wake(harness, "spare") == ([], False)


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_a_reset_to_the_past_gives_a_notice_only_to_that_session(harness, stop):
    sleep(harness, "early", "door/#")
    command(harness, b"1")
    sleep(harness, "spare")
    command(harness, b"on", topic="lamp")
    sleep(harness, "spare", "lamp")
    flood(harness)
    administration.reset_session(harness.broker, "spare", "earliest", lambda _: None)
    harness.advance(1)
    getattr(harness, stop)()
    assert wake(harness, "early") == ([b"1"], False)
    assert wake(harness, "spare") == ([b"1"], True)


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
@pytest.mark.parametrize(("qos", "expected"), [(1, ([b"1"], False)), (0, ([], True))])
def test_after_a_restart_a_group_is_told_only_of_a_loss(harness, stop, qos, expected):
    sleep(harness, topic_filter="$share/g/door/#")
    command(harness, b"1", qos=qos)
    flood(harness)
    getattr(harness, stop)()
    assert wake(harness) == expected


def test_a_group_that_begins_in_the_deleted_past_is_told(harness):
    command(harness, b"1")
    flood(harness)
    harness.restart()
    door = harness.connect("door").send(packets.subscribe(1, ("$gap/#", 1), ("$share/g/$replay/0/door/#", 1)))
    assert [message.topic for message in door.drain()] == ["$gap/other"]


def test_a_group_is_told_of_an_unacknowledged_command_without_a_copy_after_a_crash(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 0)
    sleep(harness, topic_filter="$share/g/door/#")
    command(harness, b"1")
    assert harness.connect("door", clean=False).payloads() == [b"1"]
    flood(harness)
    harness.kill()
    assert wake(harness) == ([], True)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_kept_before_the_move", [True, False])
def test_a_kept_message_comes_before_newer_ones_of_its_topic_in_another_log(harness, is_kept_before_the_move, stop):
    def use(*first):
        harness.settings = replace(harness.settings, entries=(*first, harness.settings.entries[-1]))
        harness.broker.reconfigure(harness.settings)

    harness.logs.append(replace(harness.logs[0], name="doors"))
    harness.restart()
    sleep(harness)
    command(harness, b"close")
    if is_kept_before_the_move:
        flood(harness)
    use(TopicEntry(b"door/#", "doors"))
    command(harness, b"open")
    flood(harness)
    use(TopicEntry(b"door/#", "doors"), TopicEntry(b"window/#", "doors"))
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"close", b"open"]


def test_a_stop_while_copies_are_made_logs_no_error_and_loses_no_command(harness, monkeypatch, caplog):
    sleep(harness)
    command(harness, b"open")
    held = []
    monkeypatch.setattr(harness.broker.core.lookups, "_wake", lambda: held.append(None))
    camera = harness.connect("camera")
    for number in range(20):
        camera.send(packets.publish("camera", random.Random(number).randbytes(4000)))
    wait(harness, 200)
    assert held
    lookups = harness.broker.core.lookups
    harness.broker.close()
    harness.storage.close()
    while lookups._ready:  # the event loop makes further turns before the process ends
        lookups._take_turns()
    assert "ERROR" not in caplog.text
    harness.restart()
    assert wake(harness)[0] == [b"open"]


# A dead sensor takes no kept message from a living one.


def collect(harness, name):
    """Let a sensor get its messages and sleep again; return them like `wake`."""
    result = wake(harness, name)
    harness.connect(name, clean=False).drop()
    return result


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize(("bound", "value"), [("MAX_WAITING", 2), ("MAX_WAITING_BYTES", 400)])
def test_the_bounds_of_a_filter_hold_for_each_of_its_sessions(harness, monkeypatch, bound, value, stop):
    monkeypatch.setattr(copy_costs if "WAITING" in bound else awaited_messages, bound, value)
    for name in "dead", "alive":
        sleep(harness, name)
    for payloads in [b"1", b"2"], [b"3", b"4"], [b"5", b"6"], [b"7"]:
        command(harness, *payloads)
        flood(harness)
        getattr(harness, stop)()
        assert collect(harness, "alive") == (payloads, False)
    wait(harness, 60)
    assert copies(harness) == 4
    getattr(harness, stop)()
    assert wake(harness, "dead") == ([b"1", b"2", b"3", b"4"], True)


def test_what_a_dead_sensor_loses_is_not_reported_to_a_living_one(harness, monkeypatch):
    monkeypatch.setattr(copy_costs, "MAX_WAITING", 1)
    for name in "dead", "alive":
        sleep(harness, name)
    command(harness, b"1", b"2")
    assert collect(harness, "alive") == ([b"1", b"2"], False)
    command(harness, b"3")
    flood(harness)
    harness.restart()
    assert wake(harness, "alive") == ([b"3"], False)
    assert wake(harness, "dead") == ([b"1", b"3"], True)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["lamp", "$share/g/lamp"])
@pytest.mark.parametrize("is_in_flight", [False, True])
def test_at_the_total_bound_the_newest_copies_for_a_dead_sensor_free_capacity(
    harness, monkeypatch, topic_filter, stop, is_in_flight
):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 600)
    sleep(harness, "lamp", topic_filter)
    sleep(harness, "bell", "bell")
    sleep(harness, "dead")
    command(harness, b"1", b"2", b"3")
    flood(harness)
    getattr(harness, stop)()
    command(harness, b"on", topic="lamp")
    if is_in_flight:
        harness.connect("lamp", clean=False).drop()
    flood(harness)
    getattr(harness, stop)()
    assert copies(harness) == 3
    assert wake(harness, "lamp") == ([b"on"], False)
    assert wake(harness, "bell") == ([], False)
    assert wake(harness, "dead") == ([b"1", b"2"], True)


@pytest.mark.slow
def test_many_dead_sensors_with_one_message_each_free_capacity_for_several(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 800)
    for name in "abcd":
        sleep(harness, name, name)
        command(harness, b"x", topic=name)
    flood(harness)
    wait(harness, 2 * HOUR_S)
    sleep(harness)
    command(harness, b"1", b"2", b"3")
    flood(harness)
    assert wake(harness) == ([b"1", b"2", b"3"], False)


@pytest.mark.slow
def test_a_large_new_backlog_takes_no_command_from_a_long_sleeper(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 4000)
    sleep(harness, "lamp", "lamp")
    command(harness, b"on", topic="lamp")
    flood(harness)
    wait(harness, HOUR_S)
    sleep(harness)
    command(harness, *[bytes(3000)] * 4)
    flood(harness)
    assert wake(harness, "lamp") == ([b"on"], False)


def test_a_message_that_many_sessions_have_not_acknowledged_is_stored_once(harness, monkeypatch):
    peers = [harness.connect(f"door{n}", clean=False).send(packets.subscribe(1, ("door/#", 1))) for n in range(20)]
    command(harness, b"open")
    for peer in peers:
        peer.drop()
    keys, put = [], type(harness.storage).put

    def noting(storage, puts, *args, **options):
        keys.extend(key for key, _ in puts if key.startswith(b"k/"))
        return put(storage, puts, *args, **options)

    monkeypatch.setattr(type(harness.storage), "put", noting)
    flood(harness)
    assert len(keys) == 1
    assert wake(harness, "door7") == ([b"open"], False)


def test_a_copy_takes_no_memory_beside_its_stored_form(harness):
    sleep(harness)
    command(harness, random.Random(0).randbytes(3000))
    flood(harness)
    values = dict(harness.storage.meta.items(b"k/"))
    tracemalloc.start()
    try:
        kept = MessageCopies(harness.storage.meta, harness.broker.logs.feeds)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(values) == 1
    assert size < 3000 < kept.size
