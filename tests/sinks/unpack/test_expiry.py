"""The output of a sink gets no new lifetime, but readings outlast the batch that has carried them."""

import pytest

from highway.broker.extensions.bridge_properties import split_trail
from highway.broker.message import without_publisher
from highway.sinks.unpack.expiry import expiry_of
from highway.sinks.unpack.origins import origin_of
from highway.sinks.unpack.readings import ReadingKind, SensorMessage
from highway.sinks.unpack.writer import UnpackWriter
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness.raw_client5 import RawClient5
from tests.sinks.unpack.conftest import ENTRIES, sinks, tags, unpacked, values

pytestmark = pytest.mark.slow

EXPIRED = "expired"


def expiry(seconds):
    return b"" if seconds is None else b"\x02" + seconds.to_bytes(4, "big")


@pytest.mark.parametrize(
    ("splits", "interval_s", "expires_after_s", "age_s", "left_s"),
    [
        (False, None, 0, 40, None),
        (False, 60, 0, 0, 60),
        (False, 60, 0, 40, 20),
        (False, 60, 0, 60, EXPIRED),
        (False, 60, 600, 40, 20),
        (False, 600, 60, 40, 20),
        (False, None, 60, 0, 60),
        (False, None, 60, 40, 20),
        (False, None, 60, 90, EXPIRED),
        (True, 60, 0, 40, None),
        (True, 60, 0, 90, None),
        (True, 60, 600, 40, 20),
        (True, 60, 600, 90, EXPIRED),
        (True, None, 60, 40, 20),
    ],
)
def test_the_wait_for_the_sink_counts_towards_the_expiry(tmp_path, splits, interval_s, expires_after_s, age_s, left_s):
    harness = BrokerHarness(tmp_path, ((b"#", "out", Durability.BALANCED),))
    harness.change_entries("out", expires_after_s=expires_after_s)
    broker, commit_ms = harness.broker, harness.broker.core.time.now_ms()
    harness.advance(age_s)
    device = harness.connect5("device")
    device.subscribe(("a", 1))

    writer = UnpackWriter(broker)
    reading = broker.dispatcher.route(b"a"), SensorMessage(b"a", b"1", ReadingKind.VALUES)
    source = broker.core, 1, commit_ms, expiry(interval_s)
    writer.add("sink", 0, [reading], origin_of(*source), "sink", expiry_of(*source, is_split=splits))
    writer.flush()
    harness.settle()

    intervals = [next(iter(message.all("message_expiry_interval")), None) for message in device.messages()]
    assert intervals == ([] if left_s == EXPIRED else [left_s])
    stored = []
    harness.storage.logs["out"].fetch(0, stored.append)
    harness.settle()
    *_, properties, payload = without_publisher(stored[0])
    assert (payload, split_trail(properties)[1].original_ms > 0) == (b"1", True), "the record and its time are kept"


@pytest.mark.parametrize(
    ("unpack", "payload", "inherits"),
    [
        ({"to": "out/{id}"}, b'{"id": "a", "val": 1}', True),
        ({"each": "vals", "to": "out/{id}"}, tags(a=1), False),
        ({"format": "influx", "to": "out/{id}"}, b"tags,id=a val=1", False),
    ],
    ids=["routed", "list", "line-protocol"],
)
def test_only_a_whole_message_keeps_its_expiry_without_expires_after(new_broker, unpack, payload, inherits):
    broker = new_broker(topics=ENTRIES, sinks=sinks(**unpack))
    with RawClient5.connected(broker.port, "device") as device:
        device.subscribe(("out/#", 1))
        device.publish("in/a", payload, qos=1, message_expiry_interval=3600)
        intervals = device.message().all("message_expiry_interval")
    assert [0 < interval <= 3600 for interval in intervals] == ([True] if inherits else [])
    unpacked(broker)
    assert values(broker) == {"a": [1]}
