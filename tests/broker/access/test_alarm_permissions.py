"""No client can forge an alarm, or learn from one of a sensor that it is denied."""

from dataclasses import replace

import pytest

from highway.alarms.silence.raised import SilenceAlarms, silence_alarm
from highway.broker.access.authorisation import Permission, Permissions, Question
from tests.broker.access_rules import NOT_AUTHORIZED, rule
from tests.broker.bundles import acknowledgement, bundled
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

ALARMS, ALARM = "$highway/alarms/#", "$highway/alarms/road/1"


def raise_alarms(harness, *topics):
    changes = [silence_alarm(topic.encode(), "silent", 2000, 0, 1000) for topic in topics]
    SilenceAlarms(harness.broker.core, harness.broker.dispatcher).send(changes)
    harness.settle()


def sensors(client):
    return [message.topic.partition("$highway/alarms/")[2] for message in client.drain()]


@pytest.mark.parametrize("topic", [ALARM, "$highway/alarms/new"])
def test_no_client_publishes_an_alarm(tmp_path, topic):
    harness = BrokerHarness(tmp_path)
    raise_alarms(harness, "road/1")
    pager = harness.connect("pager").send(packets.subscribe(1, (ALARMS, 1)))
    harness.connect("old").send(packets.publish(topic, b"x", qos=1, packet_id=1)).send(packets.publish(topic, b"x"))
    new = harness.connect5("new")
    new.send(packets5.publish(topic, b"x", qos=1, packet_id=1, retain=True))
    assert [ack.reason_code for ack in new.acks()] == [NOT_AUTHORIZED]
    new.send(packets5.publish(f"$fetch/0/{ALARM}", b"", response_topic=topic))
    acknowledgement(harness, bundled(1, topic=topic.encode()))
    assert harness.connect5("dying", will=(topic, b"x", 0, False)).connack.reason_code == NOT_AUTHORIZED
    assert (pager.messages(), harness.storage.logs["other"].log_end_offset) == ([], 1)


@pytest.mark.parametrize("prefix", ["", "$replay/earliest/", "$share/pagers/"])
@pytest.mark.parametrize("is_online", [True, False])
def test_an_alarm_needs_permission_for_its_sensor(tmp_path, prefix, is_online):
    harness = BrokerHarness(tmp_path, acl=(rule("deny", "road/secret"), rule("allow", "road/#"), rule("allow", ALARMS)))
    pager = harness.connect("pager", clean=False).send(packets.subscribe(1, (prefix + ALARMS, 1)))
    if not is_online:
        pager.drop()
    raise_alarms(harness, "road/secret", "farm/1", "road/1")
    assert sensors(pager if is_online else harness.connect("pager", clean=False)) == ["road/1"]


def test_the_alarm_of_a_denied_sensor_can_not_be_fetched_and_the_sensor_alone_gives_no_permission(tmp_path):
    rules = rule("allow", "road/#"), rule("allow", ALARMS, client="pager")
    harness = BrokerHarness(tmp_path, acl=rules)
    raise_alarms(harness, "farm/1", "road/1")
    fetches = [("$fetch/0/$highway/alarms/farm/1", 0), (f"$fetch/1/{ALARM}", 0)]
    assert harness.connect5("pager").subscribe(*fetches) == [NOT_AUTHORIZED, 0]
    assert harness.connect5("other").subscribe((ALARM, 0)) == [NOT_AUTHORIZED]


def test_a_group_keeps_an_alarm_for_the_offline_member_that_may_get_it(tmp_path):
    harness = BrokerHarness(tmp_path, acl=(rule("allow", ALARMS), rule("allow", "road/%c")))
    group = packets.subscribe(1, (f"$share/pagers/{ALARMS}", 1))
    harness.connect("1", clean=False).send(group).drop()
    online = harness.connect("2").send(group)
    raise_alarms(harness, "road/1", "road/2")
    assert (sensors(online), sensors(harness.connect("1", clean=False))) == (["road/2"], ["road/1"])


@pytest.mark.parametrize(("denied", "expected"), [("", True), (ALARM, False), ("road/1", False)])
def test_a_plugin_decides_about_the_alarm_and_its_sensor(denied, expected):
    class Plugin:
        follows_filters = False

        def decide(self, question, done):
            done(question.topic != denied.encode())

    permissions, question = Permissions(None, Plugin()), Question(Permission.SUBSCRIBE, ALARM.encode())
    permissions.ask([question], lambda: None)
    assert permissions.answer(question) is expected


def test_the_limits_of_topic_names_do_not_stop_an_alarm(tmp_path):
    harness = BrokerHarness(tmp_path)
    harness.broker.reconfigure(replace(harness.settings, max_topic_levels=3))
    pager = harness.connect("pager").send(packets.subscribe(1, (ALARMS, 1)))
    raise_alarms(harness, "a/b/c")
    assert sensors(pager) == ["a/b/c"]
