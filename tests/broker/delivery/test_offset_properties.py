"""The user property `with-offset` adds `offset` and `timestamp` to messages, and changes nothing else."""

import json

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import ENTRIES, WITH_OFFSET, configure, wake, with_each_stop
from tests.harness import packets


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ENTRIES)


def publish(harness, count=1, *, retain=False):
    burst = [packets.publish("tank/level", b"%d" % n, qos=1, packet_id=n + 1, retain=retain) for n in range(count)]
    harness.connect("sensor").send(b"".join(burst)).drop()


def offsets(messages):
    return [dict(message.all("user_property")).get("offset") for message in messages]


def allow_only(harness, *permissions, **settings):
    configure(harness, acl=(AclRule(True, frozenset([Permission.PUBLISH, *permissions]), b"#"),), **settings)


@with_each_stop
def test_a_retained_message_comes_with_its_time_and_a_known_offset_also_when_it_is_resent(harness, stop):
    publish(harness)
    publish(harness, retain=True)
    offset = [("offset", "1")] if stop == "settle" else []
    expected = [(True, [*offset, ("timestamp", str(harness.clock.now_ms()))])]
    harness.advance(5)
    getattr(harness, stop)()
    device = wake(harness)
    device.subscribe(("tank/+", 1), user_property=[WITH_OFFSET])
    assert [(one.retain, one.all("user_property")) for one in device.messages()] == expected
    device.drop()
    assert [(one.retain, one.all("user_property")) for one in wake(harness).messages()] == expected


@pytest.mark.parametrize(("handling", "counts"), [(0, [1, 1]), (1, [1, 0]), (2, [0, 0])])
def test_retain_handling_applies(harness, handling, counts):
    publish(harness, retain=True)
    device = wake(harness)
    for count in counts:
        device.subscribe(("tank/+", 1 | handling << 4), user_property=[WITH_OFFSET])
        assert len(device.drain()) == count


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("stop", [None, "settle", "restart", "kill"])
def test_overlapping_filters_get_one_copy_with_its_offset(harness, count, stop):
    device = wake(harness)
    device.subscribe(("tank/+", 1), user_property=[WITH_OFFSET])
    device.subscribe(("tank/#", 1))
    if stop:
        device.drop()
    publish(harness, count)
    if stop:
        getattr(harness, stop)()
        device = wake(harness)
    assert offsets(device.drain()) == list(map(str, range(count)))


def test_a_repeated_subscribe_sets_and_removes_the_option(harness):
    device = wake(harness)
    for properties, offset in [({}, None), ({"user_property": [WITH_OFFSET]}, "1"), ({}, None)]:
        device.subscribe(("tank/+", 1), **properties)
        publish(harness)
        assert offsets(device.drain()) == [offset]


@pytest.mark.parametrize("grants_wide", [False, True])
@pytest.mark.parametrize("permission", [Permission.SUBSCRIBE, Permission.REPLAY])
def test_either_permission_to_subscribe_or_to_replay_suffices(harness, permission, grants_wide):
    allow_only(harness, permission, acl_grants_wide=grants_wide)
    publish(harness)
    device = wake(harness)
    assert device.subscribe(("tank/+", 1), user_property=[WITH_OFFSET]) == [1]
    publish(harness)
    assert offsets(device.drain()) == ["1"]


def test_it_is_refused_without_both_permissions(harness):
    allow_only(harness)
    assert wake(harness).subscribe(("tank/+", 1), user_property=[WITH_OFFSET]) == [0x87]


def test_a_subscription_that_is_stored_as_a_replay_with_offsets_keeps_them(harness):
    device = wake(harness)
    device.subscribe(("tank/+", 1), user_property=[WITH_OFFSET, ("replay-from", "latest")])
    device.drop()
    ((key, value),) = harness.storage.meta.items(b"u/")
    row = json.loads(value)
    del row["with_offset"]  # 0.2.0 has it only among the options of the replay
    row["replay"]["start_text"] = ""
    harness.broker.core.store([(key, json.dumps(row).encode())])
    publish(harness, 2)
    harness.kill()
    device = wake(harness)
    assert offsets(device.drain()) == ["0", "1"]
    device.subscribe(("tank/+", 1), user_property=[WITH_OFFSET])
    publish(harness)
    assert offsets(device.drain()) == ["2"]
