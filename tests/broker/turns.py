"""Let several packets arrive in one turn of the event loop."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets

FAST, BALANCED, SAFE = Durability


def primed(directory: Path, *entries: tuple[bytes, str, Durability]) -> BrokerHarness:
    """A broker whose logs have reserved offsets and one message each. Before that, messages are not batched."""
    harness = BrokerHarness(directory, entries or ((b"#", "other", FAST),))
    peer = harness.connect("first")
    for entry in harness.settings.entries:
        peer.send(packets.publish(entry.topic_filter.decode().replace("#", "first"), b"first", qos=1, packet_id=1))
    return harness


@contextlib.contextmanager
def turn(harness: BrokerHarness) -> Iterator[None]:
    """Return a context in which all received data belongs to one turn of the event loop."""
    harness.broker.dispatcher.buffer.begin()
    yield
    harness.broker.dispatcher.buffer.end()
