"""Which messages show that a sensor is alive, by each way from a gateway."""

import pytest

from highway.broker.devices import UNPACKED_BIRTH
from highway.broker.extensions.bridge_properties import IS_WILL, Trail
from highway.storage import FLAG_RETAIN
from tests.broker.bundles import encode
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

# The topic, whether the message has the mark of a will, RETAIN, and the payload.
MESSAGES = [
    ("reading", False, False, b"1"),
    ("empty", False, False, b""),
    ("birth", True, False, UNPACKED_BIRTH),
    ("will", True, False, b"offline"),
    ("deletion", False, True, b""),
]


@pytest.mark.parametrize("is_bundled", [False, True])
def test_forwarded_wills_and_retained_deletions_are_no_signs_of_life(tmp_path, is_bundled):
    harness = BrokerHarness(tmp_path)
    gateway = harness.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")])
    now_ms = harness.clock.now_ms()
    for number, (topic, is_will, retain, payload) in enumerate(MESSAGES, 1):
        pairs = [("producer", "gateway"), ("sequence", str(number))]
        if is_bundled:
            block = IS_WILL * is_will + Trail(1, now_ms).encode()
            bundle = encode([(number, 1 | FLAG_RETAIN * retain, topic.encode(), block, payload)])
            gateway.send(packets5.publish("$bridge", bundle, qos=1, packet_id=number, user_property=pairs))
        else:
            pairs[:0] = [("highway-will", "1")] * is_will + [("hops", "1"), ("original-time", str(now_ms))]
            gateway.send(packets5.publish(topic, payload, qos=1, packet_id=number, retain=retain, user_property=pairs))
    harness.advance(1)
    assert sum(log.log_end_offset for log in harness.storage.logs.values()) == len(MESSAGES)
    assert set(harness.broker.core.devices.topics) == {b"reading", b"empty", b"birth"}
    publishers = list(map(harness.broker.core.devices.last_publisher, [b"will", b"deletion"]))
    assert publishers == [(now_ms, "gateway"), (0, "")]
