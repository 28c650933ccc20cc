"""`highway groups`, and what the other commands say of a named group."""

import json
import re
import shlex

import pytest

from highway.cli.console.exits import Exit
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.jobs import GROUP, SITE, crash, follow_advice, metrics_of, offsets, publish_jobs, shown, worker
from tests.harness.raw_client5 import RawClient5

pytestmark = pytest.mark.slow


@pytest.fixture
def broker(tmp_path):
    with BrokerProcess(tmp_path, **SITE) as running:
        yield running


def advice(admin, words):
    """Return the command that ends the line of `highway status` with these words."""
    wait_until(lambda: words in admin("status").out)
    (line,) = [line for line in admin("status").out.splitlines() if words in line]
    return shlex.split(line.rpartition("run: ")[2])[1:]


def test_groups_are_listed_shown_and_moved(admin, broker):
    publish_jobs(broker, 3)
    headers, row = (line.split() for line in admin("groups").out.splitlines())
    assert headers[:6] == ["GROUP", "NAMED", "MEMBERS", "ONLINE", "WAITING", "UNACKED"]
    assert row[:6] == [GROUP, "yes", "0", "0", "3", "0"]
    assert json.loads(admin("groups", "--json").out)["waiting"] == 3
    assert admin("groups", "skip", "workers") == (
        0,
        f"{GROUP}: skipped 1 byte on 'jobs/print' (log jobs, offset 0)\n",
        "",
    )
    dropped = f"dropped 1 message; to bring them back, run: highway groups seek '{GROUP}' --to 1"
    assert admin("groups", "seek", GROUP, "--to", "-1", "--skip") == (0, f"jobs: continues at 2\n{dropped}\n", "")
    with worker(broker) as client:
        client.message()
        lines = admin("groups", "show", "workers").out.splitlines()
    assert "member         pod: online, 1 unacknowledged" in lines
    assert any("offset 2" in line and line.endswith("old, sent to pod") for line in lines)
    assert any(line.endswith("log jobs, offset 0, by an operator") for line in lines)
    assert offsets(json.loads(admin("groups", "show", GROUP, "--json").out)["skipped"]) == [0]


def test_mistakes_have_exit_codes_and_advice(admin, broker):
    for words, code, hint in (
        (["show", "worker"], Exit.NOT_FOUND, "highway groups list"),
        (["show", "/workers/jobs/#"], Exit.NOT_FOUND, "single quotes"),
        (["skip", "workers"], Exit.REFUSED, "no waiting or unacknowledged message"),
        (["seek", "workers", "--to", "7"], Exit.NOT_FOUND, "beyond the end"),
    ):
        ran = admin("groups", *words)
        assert (ran.code, hint in ran.err) == (code, True), ran


def test_the_command_in_the_status_unblocks_a_group_with_any_name(admin, broker):
    group = "$share/it's; `a` $(b)/jobs/#"
    with broker.client("absent", clean=False) as absent:
        absent.subscribe((group, 1))
        absent.disconnect()
    publish_jobs(broker, 2, "jobs/\u202eprint")
    crash(broker, 3, group)
    command = advice(admin, "'jobs/\\u202eprint' (log jobs, offset 0)")
    assert admin("groups", "show", group).out.replace("\n", "").isprintable()
    assert admin(*command).code == 0
    assert offsets(shown(broker, group)["next"]) == [1]
    assert "attention" not in admin("status").out


def test_the_command_in_the_status_fetches_a_skipped_job_after_a_restart(admin, broker):
    broker.write_config(SITE | {"groups": {"workers": {"topic": "jobs/#", "max_deliveries": 1}}})
    assert admin("reload").code == 0
    publish_jobs(broker, 3)
    crash(broker, 2)
    broker.restart()
    assert json.loads(admin(*advice(admin, "has skipped 2 messages")).out)["payload"] == "1"


@pytest.mark.parametrize("groups", [{}, {"groups": {"workers": {"topic": "jobs/other"}}}])
def test_diff_and_reload_count_what_a_removed_group_drops(admin, broker, groups):
    publish_jobs(broker, 5)
    assert "drops" not in admin("config", "diff").out
    broker.write_config({"topics": SITE["topics"], **groups})
    line = f"groups.workers: {GROUP} is no longer named, and drops 5 messages"
    with worker(broker) as client:
        client.messages(5)
        assert f"{line} if its last member leaves now" in admin("config", "diff").out
    wait_until(lambda: not shown(broker)["members"])
    line += ", because it has no member; the messages stay in their log"
    assert line in admin("config", "diff").out
    refused = admin("reload")
    assert (refused.code, line in refused.err, shown(broker)["waiting"]) == (6, True, 5)
    assert line in admin("reload", "--allow-trim").out
    assert shown(broker)["status"] == 404


def test_a_restored_backup_has_the_position_and_the_skips(admin, broker, highway, tmp_path):
    publish_jobs(broker, 3)
    admin("groups", "skip", "workers", "--offset", "1")
    assert admin("backup", "create", tmp_path / "backup").code == 0
    broker.stop()
    broker.data.rename(tmp_path / "lost")
    assert highway("backup", "restore", tmp_path / "backup", broker.data).code == 0
    found = shown(broker.start())
    assert (found["waiting"], offsets(found["next"]), offsets(found["skipped"])) == (2, [0, 2], [1])


def test_erased_jobs_no_longer_wait(admin, broker):
    publish_jobs(broker, 2, "jobs/anna")
    publish_jobs(broker, 1, "jobs/ben")
    crash(broker, 1)
    broker.stop()
    assert admin("log", "erase", "jobs/anna", "--apply").code == 0
    assert admin("log", "verify").code == 0
    assert shown(broker.start())["waiting"] == 1
    with worker(broker) as client:
        assert (client.message().topic, client.waiting_messages()) == ("jobs/ben", [])


@pytest.mark.sampled
@pytest.mark.parametrize("has_old_worker", [False, True])
@pytest.mark.parametrize("how", ["reload", "start"])
def test_the_advice_after_a_changed_filter_brings_the_jobs_of_all_logs_back(admin, broker, how, has_old_worker):
    name = "it's $(a)"
    broker.write_config(SITE | {"groups": {name: {"topic": ["mail/out", "jobs/print"]}}})
    admin("reload")
    publish_jobs(broker, 2)
    publish_jobs(broker, 3, "mail/out")
    with broker.client("old", clean=False) as old:
        old.auto_ack = False
        if has_old_worker:
            old.subscribe((f"$share/{name}/jobs/print", 1))
            old.messages(2)
        broker.write_config(SITE | {"groups": {name: {"topic": ["+/+", "other/#"]}}})
        if how == "start":
            broker.restart()
        text = admin("reload").err if how == "reload" else admin("status").out
        (command,) = set(re.findall(r"`highway ([^`]+)` to keep", text))
        assert admin(*shlex.split(command)).code == 0
    assert "--rename" not in admin("status").out
    with worker(broker, group=f"$share/{name}/+/+") as new:
        assert sorted(job.topic for job in new.messages(5)) == ["jobs/print"] * 2 + ["mail/out"] * 3


@pytest.mark.parametrize(("window", "words", "commands"), [(1, "was disconnected", 0), (2, "may still work on it", 1)])
def test_a_skip_names_the_worker_and_disconnects_it_or_says_how(admin, broker, window, words, commands):
    with RawClient5.connected(broker.port, "-pod 7", receive_maximum=window) as pod:
        pod.auto_ack = False
        pod.subscribe((GROUP, 1))
        publish_jobs(broker, 1)
        pod.message()
        answer = admin("groups", "skip", "workers").out
        assert "client -pod 7 ha" in answer
        assert words in answer
        assert follow_advice(broker, answer) == commands
        assert shown(broker)["members_online"] == 0


def test_an_ordered_group_shows_the_messages_that_wait_for_their_topic(admin, broker):
    broker.write_config(SITE | {"groups": {"workers": {"topic": "jobs/#", "ordered": True}}})
    admin("reload")
    publish_jobs(broker, 4)
    with worker(broker) as pod:
        pod.message()
        wait_until(lambda: "for topic      3" in admin("groups", "show", "workers").out)
        assert metrics_of(broker).items() >= {"ordered": 1, "waiting_for_topic_messages": 3}.items()
