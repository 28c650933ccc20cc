"""Expired retained messages free their place."""

import pytest

from highway.broker.sessions.stored_format import load_retained
from tests.broker.harness import BrokerHarness
from tests.harness import packets5


def retain(harness, topic, **properties):
    harness.connect5("writer").send(packets5.publish(topic, b"12345", retain=True, **properties))


def stored_topics(harness):
    return sorted(message.topic_name for message in load_retained(harness.storage.meta))


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("limit", [{"max_retained": 2}, {"max_retained_bytes": 22}])
@pytest.mark.parametrize(("topic", "expected"), [("c", [b"b", b"c"]), ("a", [b"a", b"b"])])
def test_a_new_message_takes_the_place_of_an_expired_one(tmp_path, limit, restarts, topic, expected):
    harness = BrokerHarness(tmp_path, **limit)
    retain(harness, "a", message_expiry_interval=2)
    retain(harness, "b", message_expiry_interval=1)
    retain(harness, "b", message_expiry_interval=100)
    if restarts:
        harness.restart()
    harness.advance(3)
    retain(harness, topic)
    retain(harness, "d")
    assert stored_topics(harness) == expected


def test_a_message_that_expired_without_power_is_deleted_at_the_start(tmp_path):
    harness = BrokerHarness(tmp_path)
    retain(harness, "a", message_expiry_interval=60)
    retain(harness, "b", message_expiry_interval=7200)
    harness.advance(2)
    harness.clock.advance(3600)
    harness.kill()
    harness.advance(1)
    assert stored_topics(harness) == [b"b"]


def test_expired_messages_are_deleted_without_a_limit(tmp_path):
    harness = BrokerHarness(tmp_path)
    for topic in ("a", "b"):
        retain(harness, topic, message_expiry_interval=1)
    retain(harness, "b")
    harness.advance(60)
    assert stored_topics(harness) == [b"b"]
