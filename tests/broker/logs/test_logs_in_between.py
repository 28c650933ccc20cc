"""A topic uses another log only while its subscriber is offline, and retention then deletes its messages there."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.settings import TopicEntry
from highway.storage import Durability
from tests.broker.door_log import start
from tests.broker.flood_protection.awaited_messages import command, flood, sleep, wait, wake
from tests.broker.permissions import change
from tests.harness import packets

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("stop", ["restart", "kill"]),
    pytest.mark.parametrize("topic_filter", ["door/lock", "$share/g/door/lock"]),
]

NO_COMMANDS = (
    AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"door/lock"),
    AclRule(allow=True, permissions=frozenset(Permission), topic_filter=b"#"),
)


@pytest.mark.parametrize("qos", [0, 1])
def test_after_the_entries_have_changed_twice_a_command_is_kept_or_reported(tmp_path, topic_filter, stop, qos):
    harness = start(tmp_path)
    sleep(harness, topic_filter=topic_filter)
    harness.advance(1)
    harness.broker.reconfigure(replace(harness.settings, entries=(TopicEntry(b"#", "other"),)))
    command(harness, b"1", qos=qos)
    harness.broker.reconfigure(harness.settings)
    flood(harness)
    getattr(harness, stop)()  # forgets the former logs without kept messages
    payloads, is_told = wake(harness)
    assert payloads == [b"1"] * qos
    assert payloads or is_told


@pytest.mark.parametrize("has_just_started", [False, True])
def test_a_command_without_capacity_for_its_log_arrives_later(tmp_path, topic_filter, stop, has_just_started):
    harness = start(tmp_path, per_topic={"door": 1})
    sleep(harness, topic_filter=topic_filter)
    command(harness, b"ring", topic="door/bell")
    harness.advance(1)
    if has_just_started:
        harness.restart()
    command(harness, b"1")
    flood(harness)
    wait(harness, 6 * 3600)
    flood(harness)
    assert "door/door/bell" not in harness.storage.logs
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"1"]


@pytest.fixture
def full(tmp_path, topic_filter):
    """A broker whose entry for `door/#` has become full after the door has subscribed."""
    harness = start(tmp_path, per_topic={"door": 1})
    sleep(harness, topic_filter=topic_filter)
    command(harness, b"ring", topic="door/bell")
    return harness


def forget_the_overflow(harness):
    """Forget that `other` is a former log, as release 0.2.0 does although it has kept messages there."""
    flood(harness)
    wait(harness, 6 * 3600)
    flood(harness)
    harness.storage.put([(key, None) for key, _ in harness.storage.meta.items(b"f/")], Durability.SAFE)
    harness.restart()
    assert harness.broker.logs.holding([b"door/lock"]) == set()


def test_a_topic_that_release_0_2_0_has_passed_on_leads_to_its_log(full, stop):
    command(full, b"1")
    forget_the_overflow(full)
    full.storage.put([(b"F/other\0door/lock", b""), (b"e/layouts", None)], Durability.SAFE)
    getattr(full, stop)()
    getattr(full, stop)()
    assert wake(full)[0] == [b"1"]
    assert list(full.storage.meta.items(b"F/")) == []


@pytest.mark.parametrize("connects_first", [True, False])
def test_a_stop_before_an_online_subscriber_has_acknowledged_loses_no_command(
    tmp_path, topic_filter, stop, connects_first
):
    harness = start(tmp_path, per_topic={"door": 1})
    sleep(harness, topic_filter=topic_filter)
    if connects_first:
        harness.connect("door", clean=False)
    command(harness, b"ring", topic="door/bell")
    if not connects_first:
        harness.restart()
        harness.connect("door", clean=False)
    command(harness, b"1")
    getattr(harness, stop)()
    forget_the_overflow(harness)
    assert wake(harness)[0] == [b"1"]


def test_unsubscribing_from_another_topic_loses_no_command(full, stop):
    sleep(full, topic_filter="door/light")
    command(full, b"1")
    forget_the_overflow(full)
    full.unsettled(packets.connect("door", clean=False) + packets.unsubscribe(1, "door/light"))
    full.settle()
    getattr(full, stop)()
    assert wake(full)[0] == [b"1"]


def test_a_wrong_access_rule_at_the_return_loses_no_command(full, stop):
    command(full, b"1")
    forget_the_overflow(full)
    change(full, NO_COMMANDS)
    assert wake(full)[0] == []
    getattr(full, stop)()
    change(full, None)
    assert wake(full)[0] == [b"1"]


def test_a_paused_subscription_of_an_online_client_loses_no_command(tmp_path, topic_filter, stop):
    harness = start(tmp_path, per_topic={"door": 1})
    sleep(harness, topic_filter=topic_filter)
    harness.connect("door", clean=False)
    change(harness, NO_COMMANDS)
    command(harness, b"expires")
    wait(harness, 6 * 3600)
    command(harness, b"ring", topic="door/bell")
    command(harness, b"1")
    getattr(harness, stop)()
    forget_the_overflow(harness)
    change(harness, None)
    assert wake(harness)[0] == [b"1"]
