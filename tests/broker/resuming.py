"""A device that sleeps, and then resumes its session."""

import json
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.storage import Durability
from tests.harness import packets, packets5

ENTRIES = (
    (b"dev/cmd", "commands", Durability.SAFE),
    (b"dev/set", "settings", Durability.BALANCED),
    (b"own/+", "own", Durability.SAFE),
    (b"#", "other", Durability.SAFE),
)
RETENTION_S = 60
EARLIEST, WITH_OFFSET = ("replay-from", "earliest"), ("with-offset", "1")
with_each_stop = pytest.mark.parametrize("stop", ["settle", "restart", "kill"])


def configure(harness, **settings):
    harness.settings = replace(harness.settings, **settings)
    harness.broker.reconfigure(harness.settings)
    harness.settle()


def allow_all_but(harness, topic_filter, client=None, permission=Permission.SUBSCRIBE):
    denial = AclRule(False, frozenset([permission]), topic_filter, client=client)
    configure(harness, acl=(denial, AclRule(True, frozenset(Permission), b"#")))


def wake(harness, name="device", version=5, **properties):
    if version == 4:
        return harness.connect(name, clean=False)
    return harness.connect5(name, clean_start=False, session_expiry_interval=86_400, **properties)


def subscribe_and_sleep(harness, *filters, name="device", version=5, qos=1, **properties):
    device = wake(harness, name, version)
    device.send(device.codec.subscribe(1, *((topic_filter, qos) for topic_filter in filters), **properties))
    device.drain()
    device.drop()


def publish(harness, topic, *values, qos=1, retain=False):
    """Publish each value a moment after the acknowledgement of the one before."""
    office = harness.connect("")
    for packet_id, value in enumerate(values, 1):
        office.send(packets.publish(topic, str(value).encode(), qos=qos, packet_id=packet_id, retain=retain))
        harness.advance(0.002)
    office.drop()


def numbers(messages):
    return [int(message.payload) for message in messages if not message.topic.startswith("$")]


def expire_all(harness, periods=2):
    for _ in range(periods):
        harness.advance(RETENTION_S)


def gaps(messages):
    """Return the (first, last) offsets that notices of either kind report as deleted."""
    found = []
    for message in messages:
        if message.topic.startswith("$gap/"):
            notice = json.loads(message.payload)
            found.append((notice["from"], notice["to"], notice["reason"]))
        elif isinstance(message, packets5.Message):
            values = [value for name, value in message.all("user_property") if name.startswith("gap")]
            for offsets, reason in zip(values[::2], values[1::2], strict=True):
                found.append((*map(int, offsets.split("-")), reason))
    return {(first, last) for first, last, reason in found if reason == "retention"}
