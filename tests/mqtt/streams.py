"""Read the packets of a stream like the broker does, and damage a stream."""

import random

from highway.mqtt import Packet, PublishColumns, PublishPacket, ServerProtocol, publish_first_byte

__all__ = ["mutate", "received"]


def received(protocol: ServerProtocol, data: bytes, known_topics: dict[bytes, bytes] | None = None) -> list[Packet]:
    """Return the events in `data`. Messages of `known_topics` (name to any object) come as columns."""
    protocol.receive_data(data)
    events: list[Packet] = []
    while True:
        if known_topics is not None and protocol.publishes is not None:
            protocol.publishes.known_topics = known_topics
            events += _plain(protocol)
        event = protocol.next_event()
        if event is None:
            return events
        events.append(event)


def _plain(protocol: ServerProtocol) -> list[Packet]:
    columns, packet_ids = PublishColumns(), []
    protocol.read_publishes(columns, packet_ids)
    lengths = {len(columns.routes), len(columns.flags), len(columns.properties), len(columns.payloads)}
    assert len(lengths) == 1
    assert len(packet_ids) == sum(flag & 3 > 0 for flag in columns.flags)
    ids = iter(packet_ids)
    return [
        PublishPacket(
            route,
            publish_first_byte(flag & 3, retain=flag > 3),
            payload,
            int.from_bytes(next(ids), "big") if flag & 3 else 0,
            properties,
        )
        for route, flag, properties, payload in zip(
            columns.routes, columns.flags, columns.properties, columns.payloads, strict=True
        )
    ]


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Make one to three random changes: replace a byte or bit, or delete, repeat or insert a part."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        place = rng.randrange(len(changed) + 1)
        kind = rng.randrange(5)
        if kind == 0 and place < len(changed):
            changed[place] = rng.choice([0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)])
        elif kind == 1 and place < len(changed):
            changed[place] ^= 1 << rng.randrange(8)
        elif kind == 2:
            del changed[place : place + rng.randint(1, 8)]
        elif kind == 3:
            changed[place:place] = changed[place : place + rng.randint(1, 20)]
        else:
            changed[place:place] = rng.randbytes(rng.randint(1, 4))
    return bytes(changed)
