"""A notice means that something may really be lost, and names no topic that its reader is denied."""

import pytest

from highway.broker.operations import administration
from highway.storage import Durability
from tests.broker.access_rules import ALL_OF_OPS, publish, rule
from tests.broker.harness import BrokerHarness
from tests.broker.permissions import change
from tests.harness import packets5

LASTING = {"clean_start": False, "session_expiry_interval": 100_000}
WITH_OFFSET = {"user_property": [("with-offset", "1")]}


def start(directory, durability=Durability.BALANCED, **settings):
    return BrokerHarness(directory, ((b"#", "log", durability),), **settings)


def sleep(harness, name, topic_filter, **properties):
    client = harness.connect5(name, **LASTING)
    client.subscribe(("$gap/#", 1))
    client.subscribe((topic_filter, 1), **properties)
    client.drop()


def missed(harness, name):
    return [gap["reason"] for gap in administration.session_detail(harness.broker.sessions[name])["missed"]]


def notices(messages):
    """Return the topics of the notices among some messages, and the number of those in properties."""
    topics = [message.topic for message in messages if message.topic.startswith(("$gap/", "$end/"))]
    return topics, sum(name == "gap" for message in messages for name, _ in message.all("user_property"))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("durability", "stop", "may_be_lost"),
    [(Durability.BALANCED, "kill", False), (Durability.BALANCED, "reboot", True), (Durability.FAST, "kill", True)],
)
@pytest.mark.parametrize(
    ("topic_filter", "properties", "sees_offsets"),
    [
        ("t", {}, False),
        ("$replay/latest/t", {}, False),
        ("$share/g/t", {}, False),
        ("t", WITH_OFFSET, True),
        ("$log/latest/+/t", {}, True),
        ("$share/g/t", WITH_OFFSET, True),
    ],
)
def test_only_a_possible_loss_is_reported_unless_the_reader_sees_offsets(
    tmp_path, durability, stop, may_be_lost, topic_filter, properties, sees_offsets
):
    harness = start(tmp_path, durability)
    sleep(harness, "sensor", topic_filter, **properties)
    publish(harness, "t", b"1")
    harness.advance(2)
    getattr(harness, stop)()
    publish(harness, "t", b"2")
    is_told = may_be_lost or sees_offsets
    if not topic_filter.startswith("$share/"):
        assert missed(harness, "sensor") == ["unclean-stop"] * is_told
    got = harness.connect5("sensor", **LASTING).drain()
    assert [message.payload for message in got if message.topic.endswith("t")] == [b"1", b"2"]
    assert notices(got) == (["$gap/log"] * is_told, is_told)
    assert missed(harness, "sensor") == ["unclean-stop"] * is_told


def test_of_a_group_only_the_members_that_see_offsets_are_told_of_unused_ones(tmp_path):
    harness = start(tmp_path)
    sleep(harness, "plain", "$share/g/t")
    sleep(harness, "counting", "$share/g/t", **WITH_OFFSET)
    publish(harness, "t")
    harness.kill()
    publish(harness, "t")
    assert notices(harness.connect5("plain", **LASTING).drain()) == ([], 0)
    assert notices(harness.connect5("counting", **LASTING).drain())[0] == ["$gap/log"]


def test_offsets_in_one_log_bring_no_notices_of_another(tmp_path):
    harness = start(tmp_path, per_topic={"log": 10})
    sleep(harness, "sensor", "a")
    sleep(harness, "sensor", "b", **WITH_OFFSET)
    for topic in "ab":
        publish(harness, topic)
    harness.kill()
    assert notices(harness.connect5("sensor", **LASTING).drain())[0] == ["$gap/log/b"]


# Names.

EVERYTHING = (ALL_OF_OPS, rule("allow", "#"))
NO_SECRET = (ALL_OF_OPS, rule("deny", "a/secret"), rule("allow", "#"))


def lose_messages(harness, *topics):
    for topic in topics:
        publish(harness, topic, b"lost")
        publish(harness, topic, b"next")
        log = harness.storage.logs[f"log/{topic}"]
        log.move_start(log.high_watermark - 1)


@pytest.mark.parametrize("topic_filter", ["a/#", "$replay/latest/a/#", "$share/g/a/#"])
def test_a_gap_in_the_log_of_a_denied_topic_is_not_reported(tmp_path, topic_filter):
    harness = start(tmp_path, per_topic={"log": 10}, acl=NO_SECRET)
    sleep(harness, "sensor", topic_filter)
    lose_messages(harness, "a/secret", "a/open")
    assert notices(harness.connect5("sensor", **LASTING).drain()) == (["$gap/log/a/open"], 1)


@pytest.mark.parametrize("stop", ["settle", "restart"])
@pytest.mark.parametrize("was_sent", [False, True])
def test_a_stored_notice_needs_the_permissions_of_the_time_when_it_is_sent(tmp_path, was_sent, stop):
    harness = start(tmp_path, per_topic={"log": 10}, acl=EVERYTHING)
    sleep(harness, "sensor", "a/#")
    for topic in "a/secret", "a/open":
        harness.broker.sessions["sensor"].notify(f"$gap/log/{topic}", {})
    harness.broker.core.store([harness.broker.sessions["sensor"].put()])
    if was_sent:
        harness.connect5("sensor", **LASTING).drop()
    change(harness, NO_SECRET)
    getattr(harness, stop)()
    assert notices(harness.connect5("sensor", **LASTING).drain())[0] == ["$gap/log/a/open"]
    assert not harness.broker.sessions["sensor"].inflight


@pytest.mark.parametrize("stop", ["settle", "restart"])
def test_the_notice_of_a_paused_subscription_waits_for_its_permission(tmp_path, stop):
    harness = start(tmp_path, per_topic={"log": 10}, acl=EVERYTHING)
    sleep(harness, "sensor", "a/#")
    harness.broker.sessions["sensor"].notify("$gap/log/a/secret", {})
    change(harness, (ALL_OF_OPS,))
    sensor = harness.connect5("sensor", **LASTING)
    assert sensor.drain() == []
    if stop == "restart":
        harness.restart()
        sensor = harness.connect5("sensor", **LASTING)
    change(harness, EVERYTHING)
    assert notices(sensor.drain())[0] == ["$gap/log/a/secret"]


@pytest.mark.parametrize("topic_filter", ["a/#", "$share/g/a/#"])
def test_the_end_of_a_replay_names_no_denied_topic(tmp_path, topic_filter):
    harness = start(tmp_path, per_topic={"log": 10}, acl=NO_SECRET)
    for topic in "a/secret", "a/open":
        publish(harness, topic)
    reader = harness.connect5("reader")
    reader.subscribe(("$end/#", 0))
    reader.subscribe((topic_filter, 1), user_property=[("replay-from", "earliest"), ("replay-until", "latest")])
    assert notices(reader.drain())[0] == ["$end/log/a/open"]


@pytest.mark.parametrize("topics", [["a/secret"], ["a/secret", "a/open"]])
def test_the_reason_of_a_refused_subscription_names_no_topic(tmp_path, topics):
    harness = start(tmp_path, per_topic={"log": 10}, acl=NO_SECRET)
    for topic in topics:
        publish(harness, topic)
    reader = harness.connect5("reader").send(packets5.subscribe(1, ("$replay/99/a/+", 1)))
    ((_, suback),) = reader.take()
    assert b"offset" in suback
    assert b"secret" not in suback
