"""A client's setting that loses messages is named in its session's events, and once in the log."""

import logging

import pytest

from tests.broker.harness import BrokerHarness
from tests.broker.workers import NAMED, configure, leave, publish, worker
from tests.harness import packets5

PERSISTENT = {"clean_start": False, "session_expiry_interval": 600}


@pytest.fixture
def harness(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    return BrokerHarness(tmp_path, named_groups=NAMED)


def hints(harness, name="pod"):
    sessions = harness.broker.sessions
    events = sessions[name].history.events if name in sessions else sessions.histories[name.encode()]
    return [event for event in events if not event.startswith("session ")]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "clients"), [(1, 1), (1, 5), (40, 5)])
@pytest.mark.parametrize(("qos", "remedy"), [(0, "subscribe with QoS 1"), (1, "min_qos: 1")])
def test_a_lost_connection_after_qos_0_names_the_remedy(harness, caplog, qos, remedy, count, clients):
    names = [f"archive-{number}" for number in range(clients)]
    archives = [worker(harness, name, group="jobs/#", qos=qos, **PERSISTENT) for name in names]
    publish(harness, range(count), qos=1 - qos)
    for archive in archives:
        archive.drop()
    harness.restart()
    assert [remedy in hint for name in names for hint in hints(harness, name)] == [True] * clients
    assert [record.levelname for record in caplog.records if remedy in record.getMessage()] == ["INFO"]


@pytest.mark.parametrize("group", ["$replay/earliest/jobs/#", "$share/unnamed/$replay/earliest/jobs/#"])
def test_a_takeover_after_a_backlog_with_qos_0_is_a_lost_connection(harness, group):
    publish(harness, range(40), qos=0)
    worker(harness, group=group, **PERSISTENT)
    harness.connect5("pod", **PERSISTENT)
    (hint,) = hints(harness)
    assert "min_qos: 1" in hint


@pytest.mark.parametrize("group", ["jobs/#", "$share/ordinary/jobs/#"])
def test_a_clean_session_gets_no_hint(harness, group):
    display = worker(harness, group=group, qos=0)
    publish(harness, [0], qos=0)
    display.drop()
    assert not hints(harness)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["disconnect", "disconnect with an error", "shutdown", "min_qos"])
def test_an_orderly_end_or_the_remedy_gives_no_hint(harness, how):
    harness.change_entries("other", min_qos=int(how == "min_qos"))
    archive = worker(harness, group="jobs/#", **PERSISTENT)
    publish(harness, [0], qos=0)
    if how == "min_qos":
        archive.drop()
    elif how != "shutdown":
        leave(archive, 0 if how == "disconnect" else 0x80)
    harness.restart()
    assert not hints(harness)


def test_a_member_of_a_named_group_needs_no_hint(harness):
    publish(harness, range(3), qos=0)
    worker(harness, qos=0, **PERSISTENT).drop()
    assert not hints(harness)


def test_a_missing_session_expiry_interval_is_named(harness):
    harness.connect5("pod", clean_start=False)
    harness.connect5("careful", **PERSISTENT)
    harness.connect("old", clean=False)
    (hint,) = hints(harness)
    assert "Session Expiry Interval" in hint
    assert hints(harness, "careful") == hints(harness, "old") == []


@pytest.mark.parametrize(
    ("topic_filter", "remedy"),
    [("$queue/jobs/#", "$share/"), ("$exclusive/jobs/1", "$share/"), ("$stream/#", "$replay/")],
)
def test_a_filter_with_a_prefix_of_emqx_is_granted_with_a_hint(harness, caplog, topic_filter, remedy):
    for name in ("pod", "second"):
        worker(harness, name, group=topic_filter)
        (hint,) = hints(harness, name)
        assert remedy in hint
    assert [record.levelname for record in caplog.records if "EMQX" in record.getMessage()] == ["INFO"]


@pytest.mark.parametrize("qos", [0, 1])
def test_a_message_for_emqx_to_delay_gives_a_hint(harness, qos):
    harness.connect5("pod").send(packets5.publish("$delayed/10/jobs/1", b"work", qos=qos, packet_id=1))
    (hint,) = hints(harness)
    assert "set `delay`" in hint


@pytest.mark.parametrize("topic_filter", ["$queue", "$queues/jobs", "site/$queue/jobs", "$share/queue/jobs/#"])
def test_a_similar_topic_gives_no_hint(harness, topic_filter):
    worker(harness, group=topic_filter)
    assert not hints(harness)


def test_qos_2_jobs_that_await_pubcomp_count_as_dropped_when_the_session_ends(harness, caplog):
    configure(harness, named_groups={})
    pod = worker(harness, qos=2)
    publish(harness, range(3), qos=2)
    configure(harness, named_groups=NAMED)
    done, received, _ = (message.packet_id for message in pod.messages())
    pod.send(packets5.ack(0x50, done) + packets5.ack(0x50, received)).send(packets5.ack(0x70, done)).drop()
    assert harness.broker.core.counters.dropped_member_left == 2
    assert "2 messages with QoS 2" in caplog.text
