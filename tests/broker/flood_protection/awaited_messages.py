"""A door that sleeps while a camera fills the log of its commands."""

import random
from dataclasses import replace

from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets

STOPS = ["settle", "restart", "kill"]


def start(directory, *, is_built_in=False, **limits):
    harness = BrokerHarness(directory, ((b"#", "other", Durability.SAFE),))
    limits = {"retention_bytes": 16_384, "retention_ms": None, "retention_is_built_in": is_built_in, **limits}
    harness.logs = [replace(harness.logs[0], segment_bytes=4096, flush_bytes=2048, **limits)]
    harness.restart()
    return harness


def sleep(harness, name="door", topic_filter="door/#", qos=1):
    harness.connect(name, clean=False).send(packets.subscribe(1, (topic_filter, qos), ("$gap/#", 1))).drop()


def command(harness, *payloads, topic="door/lock", qos=1):
    office = harness.connect("office")
    for number, payload in enumerate(payloads, 1):
        office.send(packets.publish(topic, payload, qos=qos, packet_id=number))


def wait(harness, seconds):
    for _ in range(6):
        harness.advance(seconds / 6)


def flood(harness):
    """Publish until retention has deleted everything that the log has now."""
    log, camera = harness.storage.logs["other"], harness.connect("camera")
    end = log.log_end_offset
    for number in range(20):
        camera.send(packets.publish("camera", random.Random(number).randbytes(4000)))
    wait(harness, 200)
    assert log.log_start_offset > end


def wake(harness, name="door"):
    """Return the payloads that a session gets, and whether it is told of a gap."""
    messages = harness.connect(name, clean=False).drain()
    payloads = [message.payload for message in messages if not message.topic.startswith("$gap/")]
    return payloads, len(payloads) < len(messages)
