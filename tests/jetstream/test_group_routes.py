"""Operating groups in a cluster: the routes answer for all nodes; reloads, metrics and migration."""

import json
import os
import shlex
import signal

import pytest

from highway.cli.console.exits import Exit
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway, run_at
from tests.harness.http import ask, request
from tests.harness.jobs import (
    GROUP,
    SITE,
    change,
    crash,
    follow_advice,
    losses,
    metrics_of,
    offsets,
    publish_jobs,
    shown,
    worker,
)

ORDINARY = "$share/audit/jobs/#"


@pytest.fixture
def two(new_node):
    nodes = new_node(**SITE).start(), new_node(**SITE).start()
    wait_until(lambda: all(ask(node, "status")["nodes"] == 2 for node in nodes))
    return nodes


def test_members_are_summed_and_waiting_jobs_are_not(two):
    here, there = two
    publish_jobs(here, 5)
    wait_until(lambda: [ask(node, "groups")[0]["waiting"] for node in two] == [5, 5])
    with worker(here, "a"), worker(there, "b"):
        publish_jobs(there, 5)
        wait_until(lambda: (shown(here)["unacknowledged"], shown(here)["waiting"]) == (10, 0))
        for node in two:
            assert [(one["group"], one["members"], one["members_online"]) for one in ask(node, "groups")] == [
                (GROUP, 2, 2)
            ]
            assert [one["client"] for one in shown(node)["clients"]] == ["a", "b"]
            assert offsets(shown(node)["next"]) == list(range(10))


def test_a_job_that_is_stuck_at_another_node_is_skipped(two):
    here, there = two
    publish_jobs(here, 3)
    crash(there, 3)
    assert [(one["offset"], one["topic"], one["connections"]) for one in shown(here)["stuck"]] == [(0, "jobs/print", 3)]
    assert change(here, "skip", "workers").json()["offset"] == 0
    wait_until(lambda: shown(here)["stuck"] == [])
    assert offsets(shown(here)["skipped"]) == [0]
    with worker(there) as client:
        assert [message.payload for message in client.messages(2)] == [b"1", b"2"]


def test_an_ordinary_group_of_another_node_is_shown_skipped_and_moved(two):
    here, there = two
    with worker(there, "spy", ORDINARY) as spy:
        publish_jobs(there, 3)
        spy.messages(3)
        assert {one["group"] for one in ask(here, "groups")} == {GROUP, ORDINARY}
        assert change(here, "skip", "audit").json()["offset"] == 0
        assert change(here, "skip?offset=2", "audit").json()["offset"] == 2
        assert change(here, "skip?offset=2", "audit").status == 409
        assert offsets(shown(here, "audit")["next"]) == [1]
        assert change(here, "seek?to=2&skip=true", "audit").json()["positions"] == {"jobs": 2}
        assert spy.message().payload == b"2"
        with worker(here, "other", "$share/audit/other"):
            assert shown(here, "audit")["status"] == change(there, "seek?to=0", "audit").status == 409
    assert shown(here, "nobody")["status"] == change(here, "skip", "nobody").status == 404
    assert change(here, "skip?offset=x").status == change(here, "seek?to=soon").status == 400
    assert request(here.data / "admin.sock", "/api/v1/groups/workers/drop", method="POST").status == 404


def test_a_job_in_flight_at_another_node_is_skipped_unless_it_has_qos_2(two):
    here, there = two
    # Only an unnamed group sends with QoS 2. The idle member keeps the group alive.
    with here.client("idle", clean=False) as idle:
        idle.subscribe((ORDINARY, 1))
        idle.disconnect()
    with worker(there, group=ORDINARY, qos=2) as client, there.client("app") as app:
        app.publish("jobs/a", b"once", qos=2)
        app.publish("jobs/a", b"poison")
        app.publish("jobs/a", b"fine")
        client.messages(3)
        assert "highway sessions skip" in change(here, "skip", "audit").json()["detail"]
        assert change(here, "skip?offset=1", "audit").json()["client"] == "pod"
    with worker(here, group=ORDINARY) as client:
        assert client.message().payload == b"fine"


def test_a_silent_node_makes_the_list_fail_and_the_details_warn(two):
    here, there = two
    publish_jobs(here, 3)
    os.kill(there.process.pid, signal.SIGSTOP)
    assert ask(here, "groups")["status"] == 503
    ran = here.run("groups", "show", "workers", "--json")
    assert json.loads(ran.out)["waiting"] == 3
    assert "members and their messages may be missing" in ran.err


def test_no_change_is_made_until_a_dead_node_is_taken_over(two):
    here, there = two
    with worker(there) as hanging:
        publish_jobs(there, 2)
        hanging.messages(2)
        there.kill()
    for words in "skip", "skip?offset=1", "seek?to=latest":
        refused = change(here, words)
        assert (refused.status, refused.json()["title"]) == (503, "a node doesn't answer")
    publish_jobs(here, 1)  # the login starts the takeover
    assert change(here, "skip").json()["offset"] == 0


def test_a_nats_outage_hangs_no_request(two, server):
    here, _ = two
    publish_jobs(here, 3)
    server.kill()
    assert shown(here)["waiting"] == 3
    wait_until(lambda: request(here.data / "admin.sock", "/readyz").status == 503)
    assert change(here, "seek?to=latest").status == 503


def test_a_name_that_this_node_never_had_is_removed_only_with_allow_trim(new_node):
    there, here = new_node(**SITE).start(), new_node(topics=SITE["topics"]).start()
    publish_jobs(here, 4)
    for words in ["config", "diff"], ["reload"]:
        ran = run_at(here, *words)
        assert (ran.code, ran.out) == (0, b"")
        assert f"the cluster keeps the named group {GROUP}" in ran.err
        assert "it then drops 4 messages, unless it has a member at another node" in ran.err
    assert shown(here)["waiting"] == 4
    ran = run_at(here, "reload", "--allow-trim")
    assert f"groups.workers: {GROUP} is no longer named, and drops 4 messages" in ran.out.decode()
    assert GROUP not in ran.err
    wait_until(lambda: ask(there, "groups") == [])


def test_each_node_has_metrics_and_the_status_names_a_group_that_is_stuck_elsewhere(two):
    here, there = two
    publish_jobs(here, 3)
    crash(there, 3)
    wait_until(lambda: f"highway groups skip '{GROUP}' --log jobs --offset 0" in run_at(here, "status").out.decode())
    for node in two:
        wait_until(lambda node=node: metrics_of(node)["waiting_messages"] == 3)


def test_a_group_keeps_its_jobs_and_skips_on_the_way_to_a_cluster_and_back(new_node):
    first, node, last = new_node(**SITE, storage={}).start(), new_node(**SITE), new_node(**SITE, storage={})
    publish_jobs(first, 4)
    for source, target, left, skipped in (first, node, [0, 2, 3], [1]), (node, last, [0, 3], [1, 2]):
        assert change(source, f"skip?offset={skipped[-1]}").status == 200
        source.stop()
        ran = highway("migrate", "--from", source.config, "--to", target.config)
        assert ran.code == 0, ran.err
        found = shown(target.start())
        assert (offsets(found["next"]), offsets(found["skipped"])) == (left, skipped)


@pytest.mark.parametrize("name", [GROUP, ORDINARY])
def test_a_seek_is_refused_for_jobs_that_a_member_at_any_node_holds(two, name):
    here, there = two
    with worker(there, "busy", name) as busy:
        publish_jobs(there, 3)
        busy.messages(3)
        with worker(here, "idle", name):
            for node in two:
                refused = run_at(node, "groups", "seek", name, "--to", "2")
                assert (refused.code, "seek to 0 or earlier" in refused.err) == (Exit.REFUSED, True), refused
            assert offsets(shown(here, name)["next"]) == [0, 1, 2]
            assert run_at(here, "groups", "seek", name, "--to", "2", "--skip").code == 0


def test_the_advice_of_a_seek_and_of_a_reload_covers_jobs_at_another_node(two):
    here, there = two
    publish_jobs(here, 3)
    moved = run_at(here, "groups", "seek", "workers", "--to", "latest").out.decode()
    assert "dropped 3 messages" in moved
    assert follow_advice(there, moved) == 1
    with worker(there) as old:
        old.messages(3)
        here.write_config(json.loads(here.config.read_text()) | {"groups": {"workers": {"topic": "jobs/+"}}})
        rename = ["reload", "--rename", GROUP, "$share/workers/jobs/+", "--allow-trim"]
        assert shlex.join(rename) in run_at(here, "reload").err
        assert run_at(here, *rename).code == 0
    with worker(there, "new", "$share/workers/jobs/+") as new:
        assert [job.payload for job in new.messages(3)] == [b"0", b"1", b"2"]


def test_jobs_that_the_nats_servers_delete_are_counted_once(new_node):
    site = {
        "topics": [{"topic": "jobs/#", "log": "jobs", "retention": "5s"}],
        "groups": SITE["groups"] | {"idle": {"topic": "jobs/mail"}},
    }
    here, there = new_node(**site).start(), new_node(**site).start()
    publish_jobs(here, 1)
    wait_until(lambda: losses(there))
    assert here.stop() == 0
    assert losses(here.start()) == losses(there) == [f"Group {GROUP} has lost 1 message"]
