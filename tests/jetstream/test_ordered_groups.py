"""One node at a time serves an ordered group, so each topic keeps its order while workers and nodes come and go."""

import math
import runpy

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.cluster import group_cursor
from highway.broker.cluster.exclusive_delivery import CONFIRMED_S
from highway.jetstream import clients
from tests.broker.workers import GROUP, NAMED, configure, finish, group, leave, publish, worker
from tests.jetstream.nodes import SESSION, add_log, take_over
from tests.jetstream.services import Nodes

ORDERED = frozenset(NAMED)


@pytest.fixture
def nodes(server):
    nodes = Nodes(server)
    yield nodes
    nodes.close()


def one_by_one(nodes, *workers):
    """Finish all jobs, check that no two are out at a time, and return their numbers."""
    done = []
    nodes.save()
    while jobs := [(client, job) for client in workers for job in client.messages()]:
        ((client, job),) = jobs
        done.append(int(job.payload))
        finish(client, job)
        nodes.save()
    return done


def hold_first(nodes, **settings):
    """Return a worker with the first of four jobs, that job, and a worker that stands by at another node."""
    node, other = nodes.add(2, ordered_groups=ORDERED)
    holder = worker(node, "holder", **settings)
    publish(node, [0, 1])
    nodes.follow()
    spare = worker(other, "spare")
    publish(other, [2, 3])
    nodes.save()
    return holder, holder.message(), spare


def test_no_node_is_fenced_while_it_may_still_send():
    shipped = runpy.run_path(clients.__file__, run_name="highway.jetstream.shipped")  # the harness shortens the time
    assert shipped["ABSENT_S"] >= CONFIRMED_S


def test_a_worker_at_another_node_stands_by_however_long_a_job_takes(nodes):
    holder, job, spare = hold_first(nodes)
    for _ in range(50):
        nodes[0].run_timers()
    nodes.save()
    assert (spare.messages(), [group(node).is_standing_by for node in nodes]) == ([], [False, True])
    finish(holder, job)
    assert one_by_one(nodes, holder) == [1, 2, 3]
    assert not group(nodes[1]).is_standing_by


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["leave", "stop", "kill"])
def test_another_node_continues_with_the_unfinished_job(nodes, end):
    holder, _, spare = hold_first(nodes)
    if end == "leave":
        leave(holder)
    else:
        nodes.stop(nodes[0], end)
        nodes[1].engine.complete(nodes[1].storage._nodes.refresh())
        take_over(nodes[1], nodes[0])
    assert one_by_one(nodes, spare) == [0, 1, 2, 3]


def test_the_other_node_waits_for_a_worker_that_has_unsubscribed(nodes):
    holder, job, spare = hold_first(nodes)
    holder.unsubscribe(GROUP)
    assert one_by_one(nodes, spare) == []
    finish(holder, job)
    assert one_by_one(nodes, spare) == [1, 2, 3]


def test_the_session_of_a_dead_nodes_worker_brings_no_stale_job(nodes):
    holder, _, spare = hold_first(nodes, **SESSION)
    holder.subscribe(("news", 1))  # stores the messages in flight
    nodes.stop(nodes[0])
    take_over(nodes[1], nodes[0])
    assert one_by_one(nodes, spare) == [0, 1, 2, 3]
    assert one_by_one(nodes, nodes[1].connect5("holder", **SESSION)) == []


def test_a_job_that_a_session_has_stored_before_the_key_was_set_comes_first(nodes):
    (node,) = nodes.add()
    holder = worker(node, "holder", **SESSION)
    publish(node, [0])
    holder.subscribe(("news", 1))
    nodes.save()
    nodes.restart("kill", ordered_groups=ORDERED)
    publish(node, [1])
    assert one_by_one(nodes, worker(node, "spare")) == [0, 1]


def test_a_node_sends_nothing_until_the_servers_confirm_its_old_acquisitions(nodes, monkeypatch):
    holder, job, _ = hold_first(nodes)
    acquisitions, delayed = nodes[0].storage.cluster.owners, []
    with monkeypatch.context() as patch:
        patch.setattr(acquisitions, "change", lambda *update: delayed.append(update))
        nodes[0].clock.ahead_s += math.ceil(CONFIRMED_S)
        finish(holder, job)
        assert not holder.messages()
    acquisitions.change(*delayed.pop())
    assert one_by_one(nodes, holder) == [1, 2, 3]


def test_setting_the_key_while_both_nodes_have_jobs_loses_none(nodes):
    pods = [worker(node, f"pod-{number}", receive_maximum=2) for number, node in enumerate(nodes.add(2))]
    publish(nodes[0], range(5))
    publish(nodes[1], range(5, 10))
    for node in nodes:
        configure(node, ordered_groups=ORDERED)
    done = []
    for _ in range(3):
        nodes.save()
        done += [number for part in nodes.work(*pods) for number in part]
    assert sorted(done) == [*range(10)]
    for number in range(4):
        publish(nodes[number % 2], [number])
    assert one_by_one(nodes, *pods) == [0, 1, 2, 3]


def test_a_member_with_qos_0_keeps_working_when_its_group_becomes_ordered(nodes):
    node, other = nodes.add(2)
    old = worker(node, "old", qos=0)
    for one in nodes:
        configure(one, ordered_groups=ORDERED)
    holder = worker(node, "holder")
    publish(node, range(3))
    leave(holder)
    spare = worker(other, "spare")
    assert one_by_one(nodes, old) == [0, 1, 2]
    assert spare.messages() == []


@pytest.mark.parametrize("limit", [2, 100])
def test_jobs_that_the_serving_nodes_workers_may_not_read_go_to_another_node(nodes, monkeypatch, limit):
    monkeypatch.setattr(group_cursor, "MAX_HELD_BACK", limit)
    rules = (
        AclRule(True, frozenset([Permission.PUBLISH]), b"#"),
        AclRule(True, frozenset([Permission.SUBSCRIBE]), b"jobs/%c"),
    )
    node, other = nodes.add(2, ordered_groups=ORDERED, acl=rules, acl_grants_wide=True)
    worker(node, "limited")
    publish(node, range(5), topic="jobs/trusted")
    nodes.save()
    assert one_by_one(nodes, worker(other, "trusted")) == [*range(5)]


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["finish", "leave", "kill"])
def test_a_moved_topic_waits_for_its_jobs_at_another_node(nodes, end):
    name = "$share/workers/new/#"
    node, other = nodes.add(2, named_groups={name.encode(): None}, ordered_groups=frozenset([name.encode()]))
    holder = worker(node, "holder", group=name)
    publish(node, [0, 1], "new/1")
    nodes.follow()
    spare = worker(other, "spare", group=name)
    for one in nodes:
        add_log(one)
    nodes.follow()
    publish(other, [2, 3], "new/1")
    assert one_by_one(nodes, spare) == []
    job = holder.message()
    if end == "finish":
        finish(holder, job)
        assert one_by_one(nodes, holder, spare) == [1, 2, 3]
        return
    if end == "leave":
        leave(holder)
    else:
        nodes.stop(node)
        take_over(other, node)
    assert one_by_one(nodes, spare) == [0, 1, 2, 3]


def await_last_attempt(nodes):
    """Let the first of four jobs fail once. Return a silent worker at the serving node, and one that stands by."""
    holder, _, spare = hold_first(nodes)
    for node in nodes:
        configure(node, named_groups={GROUP.encode(): 2})
    silent = worker(nodes[0], "silent")
    holder.drop()
    assert one_by_one(nodes, silent, spare) == []
    return silent, spare


@pytest.mark.parametrize("is_last_worker", [False, True])
def test_a_topic_goes_on_after_its_last_attempt_has_failed(nodes, monkeypatch, is_last_worker):
    silent, spare = await_last_attempt(nodes)
    nodes[0].clock.ahead_s += math.ceil(CONFIRMED_S)  # the attempt needs a new confirmation
    second = worker(nodes[0], "second")
    nodes.save()
    assert second.numbers() == [0]
    if is_last_worker:
        leave(silent)
    with monkeypatch.context() as patch:
        patch.setattr(nodes[0], "settle", lambda: None)  # the skip waits for the other node, so both must run
        second.drop()
    nodes.settle()
    assert one_by_one(nodes, spare if is_last_worker else silent) == [1, 2, 3]


def test_a_job_that_waits_for_its_last_attempt_moves_to_another_node_with_its_topic(nodes):
    silent, spare = await_last_attempt(nodes)
    leave(silent)
    assert one_by_one(nodes, spare) == [0, 1, 2, 3]
    leave(spare)
    publish(nodes[0], [4, 5])
    assert one_by_one(nodes, worker(nodes[0])) == [4, 5]
