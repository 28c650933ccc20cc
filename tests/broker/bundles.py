"""Build and send bundles, as the bridge of another Highway does."""

from highway.broker.extensions.bundle import Bundle, encode_bundle
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

ENTRIES = ((b"a/#", "a", Durability.BALANCED), (b"b/#", "b", Durability.SAFE))
# Sequence, flags, topic name, properties, payload.
type Bundled = tuple[int, int, bytes, bytes, bytes]


def bundled(*sequences: int, topic: bytes = b"a/1", flags: int = 1) -> list[Bundled]:
    return [(sequence, flags, topic, b"", b"%d" % sequence) for sequence in sequences]


def encode(messages: list[Bundled]) -> bytes:
    return encode_bundle(Bundle(*zip(*messages, strict=True)))


def acknowledgement(harness: BrokerHarness, bundle: list[Bundled]) -> packets5.Ack:
    """Publish a bundle, and return its acknowledgement."""
    identity = [("producer", "gateway"), ("sequence", str(bundle[0][0]))]
    client = harness.connect5("up")
    client.send(packets5.publish("$bridge", encode(bundle), qos=1, packet_id=1, user_property=identity))
    (ack,) = client.acks()
    return ack


def send(harness: BrokerHarness, bundle: list[Bundled]) -> int:
    """Publish a bundle, and return the reason code of the acknowledgement."""
    return acknowledgement(harness, bundle).reason_code


def stored(harness: BrokerHarness, log: str = "a") -> list[bytes]:
    found, offset = [], 0
    while (batch := harness.storage.logs[log].read(offset)) is not None:
        found += [record[5] for record in batch.records() if record[0] >= offset]
        offset = batch.end_offset
    return found


def bundle_of(payloads, first=0, topic=b"t", block=b"", topics=None) -> bytes:
    """Return the PUBLISH of a bundle, whose sequences begin at `first`."""
    count = len(payloads)
    bundle = Bundle(range(first, first + count), [1] * count, topics or [topic] * count, [block] * count, payloads)
    identity = [("producer", "gateway"), ("sequence", str(first))]
    return packets5.publish("$bridge", encode_bundle(bundle), qos=1, packet_id=1, user_property=identity)
