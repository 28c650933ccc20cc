"""A group that the configuration names outlives its members, and no other group ends unnoticed."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.settings import TopicEntry
from highway.foundations.stored_keys import GROUP_POSITION, NAMED_GROUP
from highway.storage import Durability
from highway.storage.log.log import Log
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, NAMED, configure, group, leave, publish, shown, work, worker
from tests.harness import packets5

ENTRIES = (b"jobs/#", "jobs", Durability.SAFE), (b"#", "other", Durability.FAST)
STOPS = ["settle", "restart", "kill"]


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ENTRIES, named_groups=NAMED)


@pytest.fixture
def unnamed(tmp_path):
    return BrokerHarness(tmp_path, ENTRIES)


def ends(harness, caplog):
    harness.advance(1)
    return [message for message in caplog.messages if "has ended, and" in message]


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_jobs_wait_before_the_first_member_and_between_members(harness, stop):
    publish(harness, range(5))
    getattr(harness, stop)()
    first = worker(harness, "pod-1")
    assert work(first) == [*range(5)]
    leave(first)
    publish(harness, range(5, 9))
    harness.advance(2)
    getattr(harness, stop)()
    assert work(worker(harness, "pod-2")) == [*range(5, 9)]


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_a_new_name_begins_after_the_stored_messages(unnamed, stop):
    publish(unnamed, range(3))
    if stop == "settle":
        configure(unnamed, named_groups=NAMED)
    unnamed.settings = replace(unnamed.settings, named_groups=NAMED)
    getattr(unnamed, stop)()
    publish(unnamed, [3])
    unnamed.kill()
    assert work(worker(unnamed)) == [3]


def test_jobs_in_flight_at_a_clean_session_return_after_a_crash(harness):
    busy = worker(harness, "pod-1")
    publish(harness, range(4))
    busy.send(packets5.ack(0x40, busy.messages()[0].packet_id))
    harness.advance(2)
    harness.kill()
    assert work(worker(harness, "pod-2")) == [1, 2, 3]


def test_acknowledgements_after_an_unsubscribe_are_stored(harness):
    draining = worker(harness, "pod-1")
    publish(harness, range(4))
    draining.unsubscribe(GROUP)
    harness.advance(2)
    assert work(draining) == [*range(4)]
    for _ in range(2):
        harness.advance(2)
    harness.kill()
    assert work(worker(harness, "pod-2")) == []


def test_naming_a_running_group_keeps_its_position(unnamed):
    busy = worker(unnamed, "pod-1", receive_maximum=1)
    publish(unnamed, range(4))
    configure(unnamed, named_groups=NAMED)
    leave(busy)
    unnamed.restart()
    assert work(worker(unnamed, "pod-2")) == [*range(4)]


@pytest.mark.parametrize("how", ["reload", "restart"])
def test_removing_the_name_ends_a_group_without_members(harness, caplog, how):
    publish(harness, range(7))
    if how == "reload":
        configure(harness, named_groups={})
    else:
        harness.settings = replace(harness.settings, named_groups={})
        harness.restart()
    (line,) = ends(harness, caplog)
    assert "and 7 messages will not" in line
    assert not [*harness.storage.meta.items(NAMED_GROUP), *harness.storage.meta.items(GROUP_POSITION)]
    assert work(worker(harness)) == []


def test_removing_the_name_leaves_a_group_with_members_running(harness):
    busy = worker(harness, receive_maximum=1)
    publish(harness, range(3))
    configure(harness, named_groups={})
    assert work(busy) == [0, 1, 2]
    leave(busy)
    assert not harness.broker.sessions.groups


def test_a_name_whose_positions_a_rollback_has_deleted_begins_again(harness):
    publish(harness, range(3))
    harness.broker.close()
    harness.storage.put([(key, None) for key, _ in harness.storage.meta.items(GROUP_POSITION)], Durability.SAFE)
    harness.storage.close()
    harness.kill()
    publish(harness, [3])
    assert work(worker(harness)) == [3]


@pytest.mark.parametrize("topic_filter", ["jobs/#", "jobs/print"])
def test_a_log_of_a_single_topic_that_begins_without_members_is_read_from_its_start(tmp_path, topic_filter):
    name = f"$share/workers/{topic_filter}"
    harness = BrokerHarness(tmp_path, ENTRIES, per_topic={"jobs": 10}, named_groups={name.encode(): None})
    publish(harness, range(3))
    harness.kill()
    assert work(worker(harness, group=name)) == [0, 1, 2]


def test_jobs_follow_their_topic_to_another_log(tmp_path):
    entries = (b"unused", "jobs", Durability.FAST), (b"#", "other", Durability.FAST)
    harness = BrokerHarness(tmp_path, entries, named_groups=NAMED)
    publish(harness, range(2))
    configure(harness, entries=(TopicEntry(b"jobs/#", "jobs"), TopicEntry(b"#", "other")))
    publish(harness, range(2, 4))
    harness.kill()
    assert work(worker(harness)) == [*range(4)]


def test_a_new_name_on_a_delayed_log_gets_only_the_messages_that_are_still_delayed(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES, delays={"jobs": 10_000})
    publish(harness, [0])
    harness.advance(20)
    publish(harness, [1])
    harness.settings = replace(harness.settings, named_groups=NAMED)
    harness.restart()
    harness.advance(20)
    assert work(worker(harness)) == [1]


@pytest.mark.parametrize("stop", ["settle", "kill"])
def test_a_new_name_keeps_the_jobs_that_come_while_a_delayed_log_is_searched(tmp_path, monkeypatch, stop):
    entries = (b"jobs/later", "later", Durability.SAFE), *ENTRIES
    harness = BrokerHarness(tmp_path, entries, delays={"later": 10_000})
    publish(harness, [0], "jobs/later")
    harness.advance(20)
    harness.settings = replace(harness.settings, named_groups=NAMED)
    searches, search = [], Log.offset_younger_than
    with monkeypatch.context() as patch:
        patch.setattr(Log, "offset_younger_than", lambda *arguments: searches.append(arguments))
        harness.restart()
        publish(harness, [1])
        publish(harness, [2], "jobs/later")
    if stop == "settle":
        search(*searches.pop())
    getattr(harness, stop)()
    harness.advance(20)
    assert sorted(work(worker(harness))) == [1, 2]


def test_the_jobs_of_a_tenant_without_workers_are_held_back(tmp_path):
    rules = (
        AclRule(True, frozenset([Permission.PUBLISH]), b"#"),
        AclRule(True, frozenset([Permission.SUBSCRIBE]), b"jobs/%c"),
    )
    harness = BrokerHarness(tmp_path, ENTRIES, named_groups=NAMED, acl=rules, acl_grants_wide=True)
    acme = worker(harness, "acme")
    publish(harness, range(3), "jobs/bolt")
    publish(harness, [3], "jobs/acme")
    assert work(acme) == [3]
    assert (shown(harness)["held_back"], shown(harness)["waiting"]) == (3, 3)
    harness.advance(2)
    harness.kill()
    assert work(worker(harness, "bolt")) == [0, 1, 2]


def test_another_filter_gets_an_ordinary_group_and_one_warning(harness, caplog):
    for name in ("pod-1", "pod-2"):
        leave(worker(harness, name, group="$share/workers/jobs/+"))
    leave(worker(harness, group="$share/others/jobs/+"))
    assert list(harness.broker.sessions.groups) == [GROUP.encode()]
    (line,) = [message for message in caplog.messages if "ordinary group" in message]
    assert "$share/workers/jobs/+" in line
    assert GROUP in line


def test_qos_2_jobs_wait_until_the_position_is_stored(harness):
    assert group(harness).is_durable


# Groups that end.


@pytest.mark.slow
@pytest.mark.parametrize("end", ["leave", "restart", "kill"])
def test_a_group_that_ends_with_a_backlog_is_logged_with_its_key(unnamed, caplog, end):
    busy = worker(unnamed, receive_maximum=2)
    publish(unnamed, range(480))
    unnamed.advance(2)
    leave(busy) if end == "leave" else getattr(unnamed, end)()
    (line,) = ends(unnamed, caplog)
    assert f"group {GROUP} has ended, and {'up to ' * (end != 'leave')}480 messages" in line
    assert 'groups: {"workers": {topic: "jobs/#"}}' in line


def test_a_crash_does_not_report_the_last_acknowledged_jobs_as_certainly_lost(unnamed, caplog):
    busy = worker(unnamed)
    unnamed.advance(2)
    publish(unnamed, range(3))
    assert work(busy) == [0, 1, 2]
    unnamed.kill()
    (line,) = ends(unnamed, caplog)
    assert "up to 3 messages" in line


def test_a_group_that_ends_with_nothing_of_its_own_waiting_is_not_logged(tmp_path, caplog):
    harness = BrokerHarness(tmp_path)
    worker(harness, session_expiry_interval=5).drop()
    publish(harness, range(50), "readings/a")
    harness.advance(6)
    assert not harness.broker.sessions.groups
    assert ends(harness, caplog) == []


def test_a_replay_that_has_reached_its_end_leaves_no_backlog(unnamed, caplog):
    publish(unnamed, range(5))
    reader = unnamed.connect5("reader")
    reader.subscribe(("$share/workers/$replay/earliest/jobs/#", 1), user_property=[("replay-until", "2")])
    assert work(reader) == [0, 1]
    assert not unnamed.broker.sessions.groups
    assert ends(unnamed, caplog) == []


def test_a_crash_loop_gives_one_line_a_minute_and_a_sum(unnamed, caplog):
    for _ in range(5):
        crashing = worker(unnamed)
        publish(unnamed, range(2))
        crashing.drop()
        unnamed.advance(1)
    assert len(ends(unnamed, caplog)) == 1
    unnamed.advance(60)
    assert "4 times more since the last such line, with up to 8 messages" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize(("subscribed", "granted"), [(0, 0), (1, 1), (2, 1)])
@pytest.mark.parametrize("published", [0, 1, 2])
def test_a_workers_crash_loses_no_job_with_any_qos(harness, published, subscribed, granted, is_persistent):
    crashing = harness.connect5("pod-1", clean_start=not is_persistent, session_expiry_interval=600 * is_persistent)
    assert crashing.subscribe((GROUP, subscribed)) == [granted]
    publish(harness, range(5), qos=published)
    jobs = crashing.messages()
    assert [job.qos for job in jobs] == [1] * 5
    crashing.send(packets5.ack(0x40, jobs[0].packet_id)).drop()
    assert work(worker(harness, "pod-2", qos=0)) == [1, 2, 3, 4]


def test_a_reload_changes_the_qos_of_a_running_group(unnamed):
    member = worker(unnamed, qos=0)
    levels = []
    for named_groups in {}, NAMED, {}:
        configure(unnamed, named_groups=named_groups)
        publish(unnamed, [0])
        levels += [job.qos for job in member.drain()]
    assert levels == [0, 1, 0]
