"""Named groups, the end of a group, and what operators do with groups, when the members are at several nodes."""

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.operations import groups
from highway.broker.operations.lag import lag_in
from highway.storage import LogSettings
from tests.broker.workers import GROUP, NAMED, configure, finish, group, leave, numbers, publish, shown, worker
from tests.jetstream.nodes import SESSION, acquisitions_at, add_log, run_until, take_over
from tests.jetstream.services import Nodes


@pytest.fixture
def nodes(server):
    nodes = Nodes(server)
    yield nodes
    nodes.close()


def ends(nodes, caplog):
    """Return the log lines of all nodes about ended groups."""
    nodes.follow()
    endings = [node.broker.sessions.groups.endings for node in nodes.running]
    run_until(nodes.running, lambda: not any(one._uncounted for one in endings))
    for one in endings:
        one._end_period()
    return [message for message in caplog.messages if "ended" in message]


def waiting(nodes):
    nodes.save()
    return [shown(node)["waiting"] for node in nodes.running]


def crash(nodes, client):
    client.client.connection_lost()
    nodes.settle()


# The name.


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_jobs_wait_before_the_first_member_and_while_all_nodes_restart(nodes, how):
    node, other = nodes.add(2)
    publish(node, range(3))
    publish(other, range(3, 5))
    nodes.restart(how)
    first = worker(other, "pod-1")
    assert nodes.work(first) == [[*range(5)]]
    leave(first)
    publish(other, range(5, 9))
    nodes.restart(how)
    assert nodes.work(worker(node, "pod-2")) == [[*range(5, 9)]]


def test_jobs_in_flight_at_a_clean_session_return_after_all_nodes_were_killed(nodes):
    node, other = nodes.add(2)
    worker(node, "pod-1")
    publish(node, range(3))
    publish(other, range(3, 6))
    nodes.save()
    nodes.restart("kill")
    assert nodes.work(worker(other, "pod-2")) == [[*range(6)]]


@pytest.mark.sampled
@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("published", [0, 2])
@pytest.mark.parametrize("victim", ["worker", "node"])
def test_a_crash_loses_no_job_of_workers_with_qos_0(nodes, victim, published, is_ordered):
    node, other = nodes.add(2, ordered_groups=frozenset(NAMED if is_ordered else ()))
    crashing = worker(node, "pod-1", qos=0)
    publish(node, range(3), qos=published)
    nodes.follow()
    publish(other, range(3, 6), qos=published)
    nodes.save()
    jobs = crashing.messages()
    assert [job.qos for job in jobs] == [1] * (1 if is_ordered else 6)
    finish(crashing, jobs[0])
    nodes.save()
    if victim == "worker":
        crash(nodes, crashing)
    else:
        nodes.stop(node)
        take_over(other, node)
    assert nodes.work(worker(other, "pod-2", qos=0)) == [[1, 2, 3, 4, 5]]


def test_a_qos_2_job_does_not_wait_for_the_session_of_a_crashed_worker(nodes):
    node, other = nodes.add(2)
    crashing = node.connect5("pod-1", **SESSION)
    assert crashing.subscribe((GROUP, 2)) == [1]
    publish(other, range(3), qos=2)
    nodes.save()
    assert numbers(crashing.messages()) == [0, 1, 2]
    crash(nodes, crashing)
    assert nodes.work(worker(other, "pod-2", qos=0)) == [[0, 1, 2]]


def test_a_name_from_the_reload_of_one_node_outlasts_that_node(nodes):
    node, other = nodes.add(2, named_groups={})
    publish(node, [0])
    configure(node, named_groups=NAMED)
    publish(node, [1])
    nodes.stop(node)
    take_over(other, node)
    publish(other, [2])
    assert nodes.work(worker(other)) == [[1, 2]]


def test_naming_keeps_the_position_of_a_group_that_runs_at_another_node(nodes):
    node, other = nodes.add(2, named_groups={})
    busy = worker(other, "pod-1", receive_maximum=1)
    publish(other, range(4))
    nodes.follow()
    configure(node, named_groups=NAMED)
    leave(busy)
    assert nodes.work(worker(node, "pod-2")) == [[*range(4)]]


def test_a_node_whose_file_lacks_the_name_ends_the_group_neither_at_its_start_nor_at_a_reload(nodes, caplog):
    (node,) = nodes.add()
    publish(node, range(3))
    nodes.stop(node, "stop")
    (older,) = nodes.add(named_groups={})
    assert older.broker.group_names.foreign == [GROUP.encode()]
    configure(older, named_groups={b"$share/others/mail/#": None})
    configure(older, named_groups={})
    leave(worker(older, "pod-1"))
    publish(older, [3])
    assert ends(nodes, caplog) == []
    assert nodes.work(worker(older, "pod-2")) == [[*range(4)]]


@pytest.mark.parametrize("was_moved", [False, True])
def test_a_reload_that_removes_the_name_ends_the_group_at_all_nodes_with_one_line(nodes, caplog, was_moved):
    node, other, third = nodes.add(3)
    publish(other, range(7))
    nodes.follow()
    if was_moved:
        nodes.seek(third, "earliest")
        nodes.follow()
    configure(node, named_groups={})
    nodes.settle()
    (line,) = ends(nodes, caplog)
    assert "and 7 messages will not" in line
    assert [(one.broker.sessions.groups, acquisitions_at(one)) for one in nodes] == [({}, [])] * 3
    assert nodes.work(worker(other)) == [[]]


def test_a_reload_of_an_unchanged_file_restores_a_name_that_another_node_has_removed(nodes):
    node, other = nodes.add(2)
    configure(node, named_groups={})
    nodes.settle()
    configure(other)
    publish(other, [0])
    assert nodes.work(worker(node)) == [[0]]


def test_removing_the_name_leaves_the_group_to_a_member_at_another_node(nodes, caplog):
    node, other = nodes.add(2)
    busy = worker(other, receive_maximum=1)
    publish(node, range(5))
    configure(node, named_groups={})
    assert nodes.work(busy) == [[*range(5)]]
    leave(busy)
    assert ends(nodes, caplog) == []
    assert acquisitions_at(node) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_jobs_follow_their_topic_to_a_new_log_while_the_group_has_no_members(nodes, restarts):
    name = "$share/workers/new/#"
    node, other = nodes.add(2, named_groups={name.encode(): None})
    publish(node, range(2), "new/1")
    for number, one in enumerate(nodes, 2):
        add_log(one)
        one.logs, one.settings = [*one.logs, LogSettings("new")], one.broker.core.settings
        publish(one, [number], "new/1")
    if restarts:
        nodes.restart("kill")
    assert nodes.work(worker(other, group=name)) == [[*range(4)]]


def test_a_name_from_a_start_gets_only_the_messages_that_are_still_delayed(nodes):
    node, _ = nodes.add(2, named_groups={}, delays={"all": 600_000})
    publish(node, [0])
    nodes.restart("stop", named_groups=NAMED)
    publish(node, [1])
    member = worker(nodes[1])
    for one in nodes:
        one.follow()
        one.clock.ahead_s += 601
        one.broker.core.peers._ticked_at += 601
        one.run_timers()
    assert nodes.work(member) == [[0, 1]]


# Groups that end.


@pytest.mark.parametrize("last", ["leaves", "dies with its node"])
def test_the_end_of_an_ordinary_group_is_logged_once_and_only_after_its_last_member(nodes, caplog, last):
    node, other, third = nodes.add(3, named_groups={})
    first, second = worker(node, "pod-1", receive_maximum=2), worker(other, "pod-2", receive_maximum=2)
    publish(node, range(30))
    nodes.follow()
    leave(first)
    assert ends(nodes, caplog) == []
    if last == "leaves":
        leave(second)
    else:
        nodes.stop(other)
        take_over(node, other)
    (line,) = ends(nodes, caplog)
    assert f"group {GROUP} has ended, and 30 messages" in line
    assert acquisitions_at(third) == []


def test_the_end_of_an_ordinary_group_with_a_restart_of_all_nodes_is_logged_once(nodes, caplog):
    node, _ = nodes.add(2, named_groups={})
    worker(node, receive_maximum=2)
    publish(node, range(30))
    nodes.restart("kill")
    (line,) = ends(nodes, caplog)
    assert "and 30 messages" in line


def test_an_ordinary_group_that_has_finished_its_jobs_at_all_nodes_ends_without_a_line(nodes, caplog):
    members = [worker(node, f"pod-{number}") for number, node in enumerate(nodes.add(2, named_groups={}))]
    for node in nodes:
        publish(node, range(5))
    assert sum(map(len, nodes.work(*members))) == 10
    for member in members:
        leave(member)
        nodes.follow()
    assert ends(nodes, caplog) == []


# Counting.


def test_all_nodes_count_the_waiting_jobs_of_the_whole_group(nodes):
    node, other, _ = nodes.add(3)
    publish(other, range(20))
    publish(node, range(9), "readings/a")
    assert waiting(nodes) == [20] * 3
    member = worker(node, receive_maximum=1)
    assert waiting(nodes) == [19] * 3
    member.drop()
    assert waiting(nodes) == [20] * 3
    member = worker(other)
    assert nodes.work(member) == [[*range(20)]]
    assert waiting(nodes) == [0] * 3


def test_a_node_without_members_sees_no_lag_in_a_group_that_keeps_up(nodes):
    node, other = nodes.add(2)
    member = worker(node)
    for one in nodes:
        publish(one, range(50))
        publish(one, range(50), "readings/a")
    assert len(*nodes.work(member)) == 100
    nodes.save()
    (feed,) = group(other).cursors
    assert lag_in(group(other), feed).messages == 0
    assert groups.known_waiting(group(other)).messages == 0


# Skipping.


@pytest.mark.parametrize("restarts", [False, True])
def test_jobs_are_skipped_at_any_node_while_the_group_has_no_members(nodes, restarts):
    node, other = nodes.add(2)
    publish(node, range(6))
    nodes.follow()
    assert [nodes.skip(node).offset, nodes.skip(other, offset=3).offset, nodes.skip(other).offset] == [0, 3, 1]
    if restarts:
        nodes.restart("kill")
    assert waiting(nodes) == [3, 3]
    assert [[one["offset"] for one in shown(one)["skipped"]] for one in nodes] == [[0, 3, 1]] * 2
    assert nodes.work(worker(node)) == [[2, 4, 5]]


@pytest.mark.parametrize("end", ["member", "node"])
def test_a_skipped_job_does_not_return_from_a_member_at_another_node(nodes, end):
    node, other = nodes.add(2)
    hanging = worker(other, "hanging")
    publish(other, range(3))
    nodes.save()
    assert nodes.skip(node, offset=1).offset == 1
    if end == "member":
        hanging.drop()
    else:
        nodes.stop(other)
        take_over(node, other)
    assert nodes.work(worker(node)) == [[0, 2]]


def test_skipping_a_later_job_loses_none_of_those_that_the_node_is_acquiring(nodes, monkeypatch):
    (node,) = nodes.add()
    publish(node, range(20))
    acquisitions, slow = node.storage.cluster.owners, []
    with monkeypatch.context() as patch:
        patch.setattr(acquisitions, "change", lambda *arguments: slow.append(arguments))
        member = worker(node, receive_maximum=3)
    assert nodes.skip(node, offset=10).offset == 10
    ((_, _, answer),) = slow
    answer(False)
    assert sorted(*nodes.work(member)) == [*range(10), *range(11, 20)]


def test_a_skip_beyond_deleted_jobs_reports_their_loss(nodes):
    (node,) = nodes.add()
    for number in range(4):
        publish(node, [number])
    node.storage.trim("all", 2, lambda _: None)
    nodes.settle()
    assert nodes.skip(node).offset == 2
    member = worker(node)
    (message,) = member.drain()
    assert message.payload == b"3"
    assert ("gap", "0-1") in message.all("user_property")


def test_max_deliveries_skips_a_job_for_all_nodes(nodes):
    node, other = nodes.add(2, named_groups={GROUP.encode(): 2})
    publish(other, range(3))
    for _ in range(2):
        assert shown(other)["skipped"] == []
        crashing = worker(node)
        nodes.follow()
        crash(nodes, crashing)
    assert [(one["offset"], one["deliveries"]) for one in shown(other)["skipped"]] == [(0, 2)]
    member = worker(other, "pod-2")
    nodes.follow()
    messages = member.drain()
    assert [message.payload for message in messages] == [b"1", b"2"]
    assert "skipped" in str(messages[0].properties)


# Seeking.


@pytest.mark.parametrize("restarts", [False, True])
def test_a_group_without_members_is_moved_forward_and_back_at_any_node(nodes, restarts):
    node, other = nodes.add(2)
    publish(node, range(9))
    for one, offset in (node, 7), (other, 2):
        nodes.follow()
        assert nodes.seek(one, str(offset)) == {"all": offset}
        assert waiting(nodes) == [9 - offset] * 2
    if restarts:
        nodes.restart("kill")
    assert nodes.work(worker(node)) == [[*range(2, 9)]]


def test_a_seek_back_reaches_the_idle_members_at_other_nodes(nodes):
    node, *others = nodes.add(3)
    members = [worker(one, f"pod-{number}") for number, one in enumerate(others)]
    for number, one in enumerate(nodes):
        publish(one, range(3 * number, 3 * number + 3))
    nodes.work(*members)
    nodes.seek(node, "2")
    first, second = nodes.work(*members)
    assert sorted(first + second) == [*range(2, 9)]


def test_a_seek_forward_drops_the_jobs_that_a_member_at_another_node_returns(nodes):
    node, other = nodes.add(2)
    hanging = worker(other, "hanging", receive_maximum=2)
    publish(other, range(9))
    nodes.follow()
    nodes.seek(node, "7")
    nodes.follow()
    hanging.drop()
    assert nodes.work(worker(node)) == [[7, 8]]


def test_a_node_that_is_late_to_see_a_seek_back_drops_no_job_that_another_node_returns(nodes):
    node, other = nodes.add(2)
    late = worker(other, "late")
    publish(other, range(5))
    nodes.save()
    assert late.numbers() == [*range(5)]
    nodes.seek(node, "earliest")
    crashing = worker(node, "crashing")
    assert crashing.numbers() == [*range(5)]
    crashing.drop()
    other.follow()
    late.drop()
    assert nodes.work(worker(node)) == [[*range(5)]]


def test_a_second_seek_is_not_undone_by_a_node_that_is_still_following_the_first(nodes, monkeypatch):
    node, other = nodes.add(2)
    member = worker(other)
    publish(node, range(9))
    nodes.work(member)
    nodes.seek(node, "7")
    slow = []
    with monkeypatch.context() as patch:
        patch.setattr(other.storage, "when_current", slow.append)
        other.follow()
    nodes.seek(node, "2")
    other.follow()
    (resume,) = slow
    resume()
    assert nodes.work(member) == [[*range(2, 9)]]


def test_a_skip_holds_at_a_node_without_members_after_another_node_has_moved_the_group(nodes):
    node, other = nodes.add(2)
    publish(node, range(4))
    nodes.save()
    nodes.seek(node, "1")
    nodes.stop(node)
    take_over(other, node)
    assert nodes.skip(other).offset == 1
    assert nodes.work(worker(other)) == [[2, 3]]


# Tenants and retention.


def test_the_jobs_of_a_tenant_without_workers_are_held_back_until_one_joins_at_any_node(nodes):
    rules = (
        AclRule(True, frozenset([Permission.PUBLISH]), b"#"),
        AclRule(True, frozenset([Permission.SUBSCRIBE]), b"jobs/%c"),
    )
    node, other = nodes.add(2, acl=rules, acl_grants_wide=True)
    acme = worker(node, "acme")
    publish(node, range(2), "jobs/bolt")
    publish(other, range(2, 4), "jobs/bolt")
    publish(other, [4], "jobs/acme")
    assert nodes.work(acme) == [[4]]
    assert waiting(nodes) == [4, 4]
    assert shown(node)["held_back"] == 4
    nodes.stop(node)
    take_over(other, node)
    assert nodes.work(worker(other, "bolt")) == [[*range(4)]]


# A bad or slow job takes no good ones with it.


def test_a_worker_with_threads_loses_only_the_poison_job(nodes):
    node, other = nodes.add(2, named_groups={GROUP.encode(): 2})
    publish(other, range(12))
    done = []
    for _ in range(6):
        pod = worker(node, receive_maximum=8)
        nodes.follow()
        while (jobs := pod.messages()) and 3 not in numbers(jobs):
            finish(pod, *jobs)
            done += numbers(jobs)
            nodes.follow()
        crash(nodes, pod)
    assert sorted(done) == [0, 1, 2, *range(4, 12)]
    assert [one["offset"] for one in shown(other)["skipped"]] == [3]


def test_an_outage_of_one_node_s_workers_skips_no_job(nodes):
    node, other = nodes.add(2, named_groups={GROUP.encode(): 2})
    pods = [worker(node, f"pod-{number}") for number in range(4)]
    publish(node, [0])
    for pod in pods:
        crash(nodes, pod)
    assert nodes.work(worker(other)) == [[0]]


def test_a_kill_repeats_no_job_that_was_finished_behind_a_slow_one(nodes):
    node, other = nodes.add(2)
    pod = worker(node)
    publish(node, range(50))
    _slow, *jobs = pod.messages()
    finish(pod, *jobs)
    nodes.save()
    nodes.restart("kill")
    assert nodes.work(worker(other, "next")) == [[0]]


def test_a_skip_at_another_node_disconnects_the_blocked_worker(nodes):
    node, other = nodes.add(2, named_groups={GROUP.encode(): 1})
    publish(node, range(3))
    pod = worker(node, receive_maximum=1)
    nodes.save()
    nodes.skip(other, offset=0)
    assert pod.link.closed
    assert nodes.work(worker(node)) == [[1, 2]]
