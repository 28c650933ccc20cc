"""A sensor that connects, subscribes again and leaves costs little, and the short ways change no result."""

from dataclasses import replace

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.topic_tables import TopicMap
from highway.broker.turns import MAX_TURNS, TURN_S, Deliveries
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.clock import ManualClock
from tests.harness.scheduler import ManualScheduler

SUBSCRIBE = packets.subscribe(1, ("fleet/s1/cmd/#", 1))
GRANTED = (0x90, b"\x00\x01\x01")
OWN_TOPICS = AclRule(True, frozenset({Permission.SUBSCRIBE}), b"fleet/%c/#", listener="field")


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, [(b"#", "fleet", Durability.BALANCED)])


@pytest.fixture
def sensor(harness):
    """A sensor that has returned to its session."""
    harness.connect("s1", clean=False).send(SUBSCRIBE).drop()
    returned = harness.connect("s1", clean=False)
    returned.take()
    return returned


def test_a_repeated_subscribe_writes_nothing(harness, sensor):
    sensor.send(packets.publish("fleet/s1/state", b"not a command", retain=True))
    entry = harness.storage._committer.entry
    assert sensor.send(SUBSCRIBE).take() == [GRANTED]
    assert harness.storage._committer.entry == entry


@pytest.mark.parametrize("is_visible", [True, False])
def test_a_repeated_subscribe_gets_the_retained_message_again(harness, sensor, is_visible):
    harness.connect("service").feed(packets.publish("fleet/s1/cmd/set", b"on", retain=True))
    if is_visible:
        harness.settle()
    assert [(one.payload, one.retain) for one in sensor.send(SUBSCRIBE).drain()] == [(b"on", False), (b"on", True)]


def test_a_repeated_subscribe_with_another_qos_is_stored(harness, sensor):
    sensor.send(packets.subscribe(1, ("fleet/s1/cmd/#", 0)))
    harness.restart()
    harness.connect("service").send(packets.publish("fleet/s1/cmd/set", b"on", qos=1, packet_id=1))
    assert [message.qos for message in harness.connect("s1", clean=False).drain()] == [0]


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"acl": ()}, {"max_topic_levels": 2}])
def test_a_repeated_subscribe_is_refused_by_new_settings(harness, sensor, change):
    harness.broker.reconfigure(replace(harness.settings, **change))
    assert sensor.send(SUBSCRIBE).take() == [(0x90, b"\x00\x01\x80")]


def test_remembered_permissions_belong_to_one_client_listener_and_configuration(harness):
    settings, field = replace(harness.settings, acl=(OWN_TOPICS,)), Identity(listener="field")
    own = settings.rights_for(field, "s1")
    others = [
        settings.rights_for(field, "s2"),
        settings.rights_for(Identity(listener="office"), "s1"),
        replace(settings, acl=()).rights_for(field, "s1"),
    ]
    assert [permissions.may(Permission.SUBSCRIBE, b"fleet/s1/cmd") for permissions in (own, *others)] == [
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize("names", [[b"a"], [b"a/b/c"], [b"a", b"a/b"], [b"a/b/c", b"a/b/d", b"$a/b", b"/"]])
def test_no_matching_topic_is_ruled_out(names):
    topics = TopicMap()
    for name in names:
        topics.set(name, None)
    for topic_filter in b"# + +/+ a a/# a/+ a/b a/b/# a/+/c a/b/c a/b/c/# $a/# / /#".split():
        assert topics.may_match(topic_filter) or not topics.find(topic_filter), topic_filter
    assert not topics.may_match(b"a/x/#")


def test_deliveries_keep_up_with_a_storm_of_logins():
    clock, served = ManualClock(), []
    scheduler = ManualScheduler(clock)

    def deliver(sensor):
        clock.advance(TURN_S / 2)
        served.append(sensor)
        return False

    deliveries = Deliveries(scheduler, clock, deliver, MAX_TURNS)
    for number in range(600):
        clock.advance(TURN_S / 2)  # a login takes as long as its delivery
        deliveries.schedule(number)
        if number % 6 == 5:
            scheduler.turn()
    assert len(served) >= 590
