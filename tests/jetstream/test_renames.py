"""Renaming and removing sinks and named groups in a cluster, whose nodes get the edit one after the other."""

import pytest

from highway.config.last_run import LAST_GOOD, LAST_RUN
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.jobs import shown, worker
from tests.server.consent.renaming import (
    TOPICS,
    advised,
    apply_quietly,
    command,
    database,  # noqa: F401  a fixture
    follow,
    in_table,
    in_web,
    jobs_of,
    leave_backlog,
    objection,
    postgresql,  # noqa: F401  a fixture
    problems,
    publish,
    refusal,
    restart,
    resume,
    sent,
    status_when,
    to_table,
    to_web,
)
from tests.sinks.conftest import web  # noqa: F401  a fixture

# ruff: noqa: F811  the fixtures
RENAME = ["reload", "--rename", "old", "new"]
OLD, NEW = "$share/old/plant/#", "$share/new/plant/#"
ALL = {"topic": "plant/#"}


@pytest.fixture
def new_cluster(new_node):
    """Start two nodes. The first one runs the sinks."""

    def new_cluster(**settings):
        nodes = [new_node(topics=TOPICS, **settings).start() for _ in range(2)]
        wait_until(lambda: all(ask(node, "status")["nodes"] == 2 for node in nodes))
        return nodes

    return new_cluster


# Sinks.


@pytest.mark.parametrize("first", ["owner", "other"])
def test_a_rename_at_one_node_stops_the_old_name_at_both(new_cluster, database, first):
    section = to_table(database)
    owner, other = new_cluster(sinks={"old": section})
    leave_backlog(owner)
    edited, stale = (owner, other) if first == "owner" else (other, owner)
    follow(edited, refusal(edited, sinks={"new": section}))
    status_when(edited, "new", lambda one: one["state"] == "paused")
    publish(stale, 4)
    resume(edited, "new")
    wait_until(lambda: "has renamed old to new" in "".join(problems(stale)))
    restart(stale)
    assert "has renamed old to new" in "".join(problems(stale))
    if first == "owner":
        apply_quietly(stale, "reload", sinks={"new": section})
    else:
        stale.edit(sinks={"new": section})
        command(stale, *RENAME)
    assert edited.stop() == 0
    publish(stale, 5)
    sent(stale, "new")
    assert in_table(database) == [*range(6)]
    assert not problems(stale)


def restart_as_new_machine(node, **changes):
    assert node.stop() == 0
    for name in LAST_RUN, LAST_GOOD:
        (node.data / name).unlink()
    node.edit(**changes)
    node.start()


def test_a_new_machine_runs_an_old_name_only_once_no_node_has_the_new_one(new_cluster, web):
    section = to_web(web)
    edited, stale = new_cluster(sinks={"old": section})
    publish(edited, 0)
    sent(edited, "old")
    edited.edit(sinks={"new": section})
    command(edited, *RENAME)
    publish(edited, 1)
    sent(edited, "new")
    restart_as_new_machine(stale)
    assert "has renamed old to new" in "".join(problems(stale))
    assert in_web(web) == [0, 1]

    restart_as_new_machine(edited, sinks={"old": section})  # the edit is taken back
    publish(edited, 2)
    wait_until(lambda: in_web(web)[-1] == 2)


def test_a_new_machine_with_an_old_name_does_not_end_the_hold_of_a_rename(new_cluster, web):
    section = to_web(web)
    stale, edited = new_cluster(sinks={"old": section})
    publish(stale, 0)
    sent(stale, "old")
    text = objection(edited, "start", sinks={"new": section})
    restart_as_new_machine(stale)
    publish(stale, 1)
    sent(stale, "old")
    assert advised("".join(problems(edited))) == RENAME
    follow(edited, text)
    publish(edited, 2)
    wait_until(lambda: in_web(web)[-1] == 2)
    assert in_web(web) == [0, 1, 2]


def test_a_sink_that_is_renamed_while_it_writes_repeats_nothing(new_cluster, database):
    section = to_table(database)
    owner, other = new_cluster(sinks={"old": section})
    publish(owner, 0)
    sent(owner, "old")
    other.edit(sinks={"new": section})
    command(other, *RENAME)
    count = 1
    while not ask(other, "bridges/new").get("acknowledged") and count < 10_000:
        publish(owner, count)
        count += 1
    publish(other, count)
    sent(other, "new")
    assert in_table(database) == [*range(count + 1)]


def test_the_backlog_of_a_killed_node_goes_to_the_new_name(new_cluster, database):
    section = to_table(database)
    owner, other = new_cluster(sinks={"old": section})
    publish(owner, 0, 1)
    sent(owner, "old")
    owner.kill()
    publish(other, 2, 3)
    other.edit(sinks={"new": section})
    command(other, *RENAME)
    sent(other, "new")
    assert in_table(database) == [0, 1, 2, 3]


def test_after_a_rolling_restart_any_node_hands_over_the_backlog(new_cluster, web):
    section = to_web(web, start="latest")
    owner, other = new_cluster(sinks={"old": section})
    leave_backlog(owner)
    restart(other, sinks={"new": section})
    follow(owner, objection(owner, "start", sinks={"new": section}))
    wait_until(lambda: len(in_web(web)) >= 4)
    assert in_web(web) == [0, 1, 2, 3]
    assert not problems(other)


@pytest.mark.sampled
@pytest.mark.parametrize("first", ["owner", "other"])
def test_a_sink_that_is_renamed_by_a_rolling_restart_repeats_nothing(new_cluster, web, first):
    section = to_web(web)
    nodes = new_cluster(sinks={"old": section})
    publish(nodes[0], 0)
    sent(nodes[0], "old")
    edited, stale = nodes if first == "owner" else reversed(nodes)
    assert advised(objection(edited, "start", sinks={"new": section})) == RENAME
    stale.reload()  # its file still has the old name, which must not end the hold
    status_when(stale, "new", lambda one: one["state"] == "on hold")
    assert [one["state"] for one in ask(stale, "bridges") if one["bridge"] == "new"] == ["on hold"]
    publish(stale, 1)
    sent(stale, "old")
    follow(stale, objection(stale, "start", sinks={"new": section}))
    publish(edited, 2)
    wait_until(lambda: in_web(web)[-1] == 2)
    assert in_web(web) == [0, 1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["reload", "start"])
@pytest.mark.parametrize("first", ["owner", "other"])
def test_a_sink_that_keeps_up_is_removed_without_a_flag(new_cluster, web, way, first):
    nodes = new_cluster(sinks={"old": to_web(web)})
    publish(nodes[0], 0)
    sent(nodes[0], "old")
    edited, last = nodes if first == "owner" else reversed(nodes)
    apply_quietly(edited, way, sinks={})
    publish(last, 1)
    if way == "start":  # a start reports even one message in flight
        sent(last, "old")
    apply_quietly(last, way, sinks={})
    assert not problems(edited)


def test_the_last_node_with_a_sink_refuses_to_skip_its_backlog(new_cluster, web):
    owner, other = new_cluster(sinks={"old": to_web(web)})
    leave_backlog(owner)
    apply_quietly(other, "reload", sinks={})
    assert advised(refusal(owner, sinks={})) == ["reload", "--allow-trim"]


def test_a_killed_node_does_not_keep_a_backlog(new_cluster, web):
    owner, other = new_cluster(sinks={"old": to_web(web)})
    leave_backlog(owner)
    owner.kill()
    assert "unsent messages" in refusal(other, sinks={})


# Groups.


@pytest.mark.parametrize("way", ["reload", "start"])
def test_the_new_group_gets_the_jobs_that_a_member_holds_at_another_node(new_cluster, way):
    here, there = new_cluster(groups={"old": ALL})
    publish(here, 0, 1)
    assert jobs_of(here, OLD) == [0, 1]
    with worker(there, group=OLD) as member:
        publish(there, 2, 3)
        member.messages(2)
        text = objection(here, way, groups={"new": ALL})
        assert advised(text) == ["reload", "--rename", OLD, NEW]
        follow(here, text)
    wait_until(lambda: shown(there, NEW).get("waiting") == 2)
    assert jobs_of(there, NEW) == [2, 3]
    there.edit(groups={"new": ALL})
    command(there, *advised(text))
    publish(here, 4)
    assert jobs_of(here, NEW) == [4]
    assert (problems(here), problems(there)) == ([], [])


def test_a_group_whose_member_keeps_up_at_another_node_is_removed_without_a_flag(new_cluster):
    here, there = new_cluster(groups={"old": ALL})
    with worker(there, group=OLD) as member:
        publish(here, 0)
        member.message()
        for node in (here, there):
            apply_quietly(node, "reload", groups={})


def test_a_rolling_restart_keeps_a_group_with_a_job(new_cluster):
    nodes = new_cluster(groups={"old": ALL})
    publish(nodes[0], 0)
    for node in nodes:
        assert advised(objection(node, "start", groups={})) == ["reload", "--allow-trim"]
    assert jobs_of(nodes[0], OLD) == [0]


def test_a_group_on_hold_stays_ordered_at_every_node(new_cluster):
    nodes = new_cluster(groups={"old": ALL | {"ordered": True}})
    publish(nodes[0], 0, 1)
    for node in (*nodes, nodes[0]):
        objection(node, "start", groups={})
        assert shown(node, OLD)["ordered"]
        assert not [one for one in ask(node, "status")["attention"] if "is not ordered" in one["text"]]
    with worker(nodes[0], group=OLD) as member:
        member.message()
        publish(nodes[0], 2, topic="plant/b")
        assert member.message().topic == "plant/b"  # job 1 waits behind job 0


def test_a_rolling_restart_removes_a_group_without_jobs_quietly(new_cluster):
    nodes = new_cluster(groups={"old": ALL})
    publish(nodes[0], 0)
    assert jobs_of(nodes[0], OLD) == [0]
    for node in nodes:
        restart(node, groups={})
    assert [problems(node) for node in nodes] == [[], []]


def test_the_jobs_of_a_killed_node_go_to_the_new_group(new_cluster):
    here, there = new_cluster(groups={"old": ALL})
    with worker(there, group=OLD) as member:
        publish(there, 0, 1)
        member.messages(2)
        there.kill()
    follow(here, refusal(here, groups={"new": ALL}))
    assert jobs_of(here, NEW) == [0, 1]
