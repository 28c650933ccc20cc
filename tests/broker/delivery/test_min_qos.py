"""`min_qos: 1` sends a log's QoS 0 messages with QoS 1 to the clients that would get them again."""

from dataclasses import replace

import pytest

from highway.broker.settings import TopicEntry
from highway.storage import Durability, LogSettings
from tests.broker.harness import BrokerHarness
from tests.broker.workers import publish, work, worker

PERSISTENT = {"clean_start": False, "session_expiry_interval": 600}
ENTRIES = (b"jobs/#", "jobs", Durability.BALANCED), (b"#", "other", Durability.BALANCED)


@pytest.fixture(params=[{}, {"jobs": 10}], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    harness = BrokerHarness(tmp_path, ENTRIES, per_topic=request.param)
    harness.change_entries("jobs", min_qos=1)
    worker(harness, "absent", **PERSISTENT).drop()  # keeps the group; a named one would use QoS 1 anyway
    return harness


def levels(client):
    return [message.qos for message in client.drain()]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("topic_filter", ["jobs/#", "$replay/earliest/jobs/#"])
def test_only_persistent_subscribers_with_qos_1_or_2_get_qos_1(harness, topic_filter, count):
    kinds = [(PERSISTENT, 1, 1), ({}, 1, 0), (PERSISTENT, 2, 1), (PERSISTENT, 0, 0), ({}, 2, 0)]
    kinds.append(({**PERSISTENT, "topic_alias_maximum": 5}, 1, 1))
    is_replay = topic_filter.startswith("$")
    if is_replay:
        publish(harness, range(count), qos=0)
    clients = [worker(harness, f"c{n}", group=topic_filter, qos=qos, **how) for n, (how, qos, _) in enumerate(kinds)]
    if not is_replay:
        publish(harness, range(count), qos=0)
    assert list(map(levels, clients)) == [[expected] * count for *_, expected in kinds]


def test_other_logs_and_higher_levels_do_not_change(harness):
    archive = worker(harness, group="#", qos=2, **PERSISTENT)
    publish(harness, [0], topic="yard/gate", qos=0)
    publish(harness, [1], qos=2)
    assert levels(archive) == [0, 2]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart", "kill"])
def test_readings_that_were_sent_into_a_silent_link_come_again(harness, stop):
    worker(harness, "archive", group="jobs/#", **PERSISTENT)
    publish(harness, range(60), qos=0)
    harness.advance(2)
    getattr(harness, stop)()
    assert work(harness.connect5("archive", **PERSISTENT)) == list(range(60))


def test_a_reload_applies_to_the_jobs_that_wait_and_to_connected_workers(harness):
    harness.change_entries("jobs", min_qos=0)
    publish(harness, range(50), qos=0)
    harness.change_entries("jobs", min_qos=1)
    worker(harness).drop()
    second = worker(harness)
    assert work(second) == list(range(50))
    harness.change_entries("jobs", min_qos=0)
    publish(harness, [50], qos=0)
    assert levels(second) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart", "kill"])
@pytest.mark.parametrize("min_qos", [0, 1])
def test_the_messages_of_a_renamed_log_follow_the_entry_that_has_their_topics_now(harness, stop, min_qos):
    worker(harness, "archive", group="jobs/#", **PERSISTENT).drop()
    publish(harness, range(3), qos=0)
    for name in "renamed", "again":
        harness.logs = [LogSettings(name), harness.logs[1]]
        harness.storage.change_logs(harness.logs)
        entries = TopicEntry(b"jobs/#", name, min_qos=min_qos), TopicEntry(b"#", "other", min_qos=1 - min_qos)
        harness.settings = replace(harness.settings, entries=entries)
        harness.broker.reconfigure(harness.settings)
        harness.advance(2)
        getattr(harness, stop)()
    assert levels(harness.connect5("archive", **PERSISTENT)) == [min_qos] * 3
