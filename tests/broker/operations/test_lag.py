"""The lag of a sensor with a small backlog is exact, also after a restart and with access rules."""

from dataclasses import replace

import pytest

from highway.broker.logs import backlog
from highway.broker.operations.lag import session_lag
from highway.storage import Durability
from tests.broker.access_rules import ALL_OF_OPS, publish, rule
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5


def start(directory, topic_filter="door/#", **settings):
    harness = BrokerHarness(directory, ((b"#", "log", Durability.BALANCED),), **settings)
    harness.connect("door", clean=False).send(packets.subscribe(1, (topic_filter, 1))).drop()
    for topic in "door/lock", "camera", "door/secret", "camera":
        publish(harness, topic)
    return harness


def waiting(harness):
    """Return the lag and whether it is a bound, after the passes that it asks for."""
    session = harness.broker.sessions["door"]
    for feed in session_lag(session).unlisted:
        harness.broker.router.refills.refill(feed, lambda: None)
    harness.settle()
    lag = session_lag(session)
    assert not lag.unlisted
    return lag.messages, lag.is_upper_bound


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart", "kill"])
@pytest.mark.parametrize("per_topic", [{}, {"log": 10}])
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#"])
@pytest.mark.parametrize("acl", [None, (ALL_OF_OPS, rule("allow", "%c/#"))])
def test_the_lag_of_a_sleeping_sensor_is_exact(tmp_path, stop, per_topic, topic_filter, acl):
    harness = start(tmp_path, topic_filter, per_topic=per_topic, acl=acl)
    getattr(harness, stop)()
    assert waiting(harness) == (2, False)


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (rule("deny", "door/secret"), (1, False)),
        (rule("deny", "door/#"), (2, True)),  # the subscription is paused, and its messages stay
        (replace(rule("deny", "door/secret"), listener="public"), (2, True)),
        (rule("deny", "door/secret", user="ann"), (2, True)),  # an unchecked name isn't stored
    ],
)
def test_a_denied_message_does_not_count_if_it_is_denied_however_the_client_returns(tmp_path, first, expected):
    harness = start(tmp_path)
    harness.settings = replace(harness.settings, acl=(first, rule("allow", "#")))
    harness.restart()
    assert waiting(harness) == expected


def test_an_expired_message_does_not_count(tmp_path):
    harness = start(tmp_path)
    harness.connect5("office").send(packets5.publish("door/x", b"", qos=1, packet_id=1, message_expiry_interval=5))
    assert waiting(harness) == (3, True)
    harness.advance(6)
    assert waiting(harness) == (2, False)


def test_a_backlog_that_is_too_long_to_list_is_read_only_once(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_BACKLOG", 1)
    harness = start(tmp_path)
    harness.restart()
    assert waiting(harness) == (4, True)
