"""Small steps that several tests of the broker take."""

from tests.broker.harness import BrokerHarness, FakeClient5
from tests.harness import packets

EXPIRY = {"session_expiry_interval": 300}


def retain(harness, topic, payload):
    harness.connect("p").send(packets.publish(topic, payload, qos=1, packet_id=1, retain=True))


def numbers_of(client):
    return [int(message.payload) for message in client.drain()]


def reconnect(harness: BrokerHarness, **limits: int) -> FakeClient5:
    peer = harness.connect5("s", clean_start=False, **EXPIRY, **limits)
    assert peer.connack.session_present
    return peer


def expire_all_messages(harness: BrokerHarness) -> None:
    """Advance the clock until retention has emptied all logs that have an entry, and removed those of single topics."""
    for _ in range(8):
        harness.advance(300)
