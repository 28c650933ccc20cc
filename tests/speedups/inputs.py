"""Random arguments for each C function. They are nearly valid, because random bytes would fail at the first check."""

from __future__ import annotations

from array import array
from itertools import accumulate
from random import Random

from highway.mqtt import encode_publish, packet_groups  # noqa: F401  it registers its Python version
from highway.mqtt.plain_messages import MAX_REMAINING, REQUESTS, Rules
from highway.mqtt.wire import encode_binary, encode_varint
from highway.storage.segment.records import encode_record
from tests.mqtt.streams import mutate

__all__ = ["ARGUMENTS", "KNOWN_TOPICS", "rules_of"]

TOPICS = [b"t", b"a/b", b"highway/A1/telemetry", "ü".encode(), b"t" * 300]
KNOWN_TOPICS = {topic: [topic] for topic in TOPICS}
# Valid and invalid parts of names, topics and strings.
ODD_PARTS = [
    *(b"", b"/", b"+", b"#", b"/+", b"/#", b"+/", b"$share", b"$share/g/", b"$SYS/", b" ", b"~"),
    *(b"\0", b"\x1f", b"\x7f", b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"\xe2\x82", b"/" * 199, b"/" * 201),
    *("é".encode(), "\u0085".encode(), "\uffff".encode(), "\U0001f600".encode(), *REQUESTS),
]
# The kind of value by property identifier: its size if it is a number.
OF_PUBLISH = {0x01: 1, 0x02: 4, 0x03: "text", 0x08: "text", 0x09: "text", 0x23: 2, 0x26: "pair"}
OF_CONNECT = {0x11: 4, 0x17: 1, 0x19: 1, 0x21: 2, 0x22: 2, 0x27: 4}
ALL_PROPERTIES = OF_PUBLISH | OF_CONNECT | {0x00: 1, 0x0B: 1, 0x15: "text", 0x18: 4, 0x66: "pair", 0xA6: 1}


def rules_of(version, max_remaining=MAX_REMAINING):
    return Rules(version == 5, max_remaining, {1: TOPICS[0], 2: b"unknown", 0xFFFF: TOPICS[1]})


def mostly(rng: Random, usual, *others):
    return rng.choice(others) if rng.random() < 0.06 else usual


def damaged(rng, data):
    return mutate(data, rng) if rng.random() < 0.3 else data


def text(rng):
    if rng.random() < 0.7:
        return rng.choice([b"a", b"ts", b"sensor/7"])
    return b"".join(rng.choices([b"a", b"/", *ODD_PARTS], k=rng.randint(1, 3)))


def payload(rng):
    return rng.randbytes(mostly(rng, rng.randrange(150), 0, rng.randrange(16_360, 16_390)))


def packet_id(rng):
    return mostly(rng, rng.randrange(1, 0x10000), 0, 1, 0x100).to_bytes(2, "big")


def properties(rng, usual):
    block = b""
    for _ in range(rng.choice([0, 1, 1, 2, 3, 6])):
        identifier, kind = rng.choice(list(mostly(rng, usual, ALL_PROPERTIES).items()))
        block += bytes((identifier,))
        if isinstance(kind, int):
            block += rng.choice([1, 1, 1, 0, 2, 256**kind - 1]).to_bytes(kind, "big")
        else:
            block += b"".join(encode_binary(text(rng)) for _ in range(2 if kind == "pair" else 1))
    return encode_varint(len(block)) + block


def no_properties(rng, version):
    return mostly(rng, b"\0", properties(rng, ALL_PROPERTIES)) if version == 5 else b""


def publish(rng, version):
    first_byte = mostly(rng, rng.randint(0x30, 0x35), 0x2F, 0x36, 0x38, 0x3A, 0x40)
    block = properties(rng, rng.choice([OF_PUBLISH, {0x26: "pair"}])) if version == 5 else b""
    topic_name = b"" if b"\x23" in block else rng.choice(TOPICS)
    body = encode_binary(mostly(rng, topic_name, b"", b"t", b"unknown"))
    body += (packet_id(rng) if first_byte & 6 else b"") + block + payload(rng)
    length = mostly(rng, encode_varint(len(body)), bytes((len(body) & 0x7F | 0x80, len(body) >> 7 & 0xFF)))
    return bytes((first_byte,)) + length + body


def read_plain(rng):
    version = rng.choice([4, 5, 5])
    skipped = rng.randbytes(rng.randrange(3))
    data = skipped + damaged(rng, b"".join(publish(rng, version) for _ in range(rng.randint(1, 4))))
    data = data[: mostly(rng, len(data), rng.randint(0, len(data)))]
    rules = rules_of(version, mostly(rng, MAX_REMAINING, rng.randrange(200)))
    return data, len(skipped), KNOWN_TOPICS, rules, [], [], [], [], []


def read_single(rng):
    version = rng.choice([4, 5])
    packet = encode_publish(version, rng.choice(TOPICS), payload(rng), qos=1, packet_id=1)
    data = rng.choice([packet, publish(rng, version)]) + mostly(rng, b"", packet)
    return damaged(rng, data), KNOWN_TOPICS, rules_of(version)


def read_ack_run(rng):
    skipped = rng.randbytes(rng.randrange(3))
    acks = [mostly(rng, b"\x40\x02", b"\x50\x02", b"\x40\x03") + packet_id(rng) for _ in range(rng.randrange(6))]
    return skipped + damaged(rng, b"".join(acks)), mostly(rng, len(skipped), 99), 0x40


def group_packets(rng):
    data = b"".join(publish(rng, 4) for _ in range(rng.randrange(8)))
    return damaged(rng, data), rng.choice([0, 200, 1400, len(data), len(data) - 1])


def split_connect(rng):
    version = mostly(rng, rng.choice([4, 5]), 3, 6, 0x84, 0x85)
    will = rng.choice([0, 0, 0x04, 0x0C, 0x34])
    flags = mostly(rng, rng.choice([0, 2]) | will | rng.choice([0, 0x80, 0xC0]), rng.randrange(256))
    body = encode_binary(mostly(rng, b"MQTT", b"MQIsdp", b"MQTt")) + bytes((version, flags)) + rng.randbytes(2)
    body += (properties(rng, OF_CONNECT) if version == 5 else b"") + encode_binary(text(rng))
    if flags & 0x04:
        body += no_properties(rng, version) + encode_binary(text(rng)) + encode_binary(payload(rng))
    for flag in (0x80, 0x40):
        if flags & flag:
            body += encode_binary(text(rng))
    return (damaged(rng, body),)


def split_subscribe(rng):
    version = rng.choice([3, 4, 5])
    body = packet_id(rng) + no_properties(rng, version)
    for _ in range(mostly(rng, rng.randint(1, 3), 0)):
        options = mostly(rng, rng.randrange(0x30 if version == 5 else 3), rng.randrange(256))
        body += encode_binary(text(rng)) + bytes((options,))
    return damaged(rng, body), version


def field(rng):
    """Return a topic or properties; rarely around the largest size that two bytes can give."""
    return bytes(rng.randint(0xFFFE, 0x10000)) if rng.random() < 0.01 else rng.choice([b"", *TOPICS])


def publish_bytes(rng):
    return rng.randint(0x30, 0x3F), field(rng), rng.randrange(0x10000), rng.choice([None, field(rng)]), payload(rng)


def join_publishes(rng):
    messages = [publish_bytes(rng) for _ in range(rng.randint(1, 6))]
    first_bytes, topic_names, packet_ids, blocks, payloads = zip(*messages, strict=True)
    blocks = rng.choice([None, tuple(block or b"" for block in blocks)])
    some = sorted(rng.sample(range(len(messages)), rng.randint(0, len(messages))))
    indexes = mostly(rng, rng.choice([range(len(messages)), some, array("I", some)]), [len(messages)])
    return first_bytes, topic_names, blocks, payloads, indexes, packet_ids


def encode_columns(rng):
    rows = range(rng.randrange(5))
    topics, blocks = [field(rng) for _ in rows], [field(rng) for _ in rows]
    flags = [mostly(rng, rng.randrange(32), 255, 256, -1) for _ in rows]
    payloads = [payload(rng) for _ in range(mostly(rng, len(rows), rng.randrange(5)))]
    delta_ms = mostly(rng, rng.randrange(1000), -1, 2**32 - 1, 2**32)
    return topics, flags, tuple(blocks), payloads, delta_ms


def records(rng):
    encoded = [
        encode_record(
            rng.choice(TOPICS), rng.randrange(32), rng.choice([0, 7, 2**32 - 1]), text(rng), rng.randbytes(count)
        )
        for count in range(rng.randrange(6))
    ]
    # A payload may look like a record.
    encoded.append(encode_record(rng.choice(TOPICS), 0, 7, b"", b"".join(encoded[:1])))
    return damaged(rng, b"".join(encoded))


def split_records(rng):
    return records(rng), mostly(rng, 1_790_000_000_000, 0, -(2**63), 2**63 - 1)


def find_records(rng):
    return records(rng), rng.choice([b"", b"a", *TOPICS])


def find_wanted_records(rng):
    return records(rng), {topic: rng.choice([(), (1,), None, True]) for topic in TOPICS if rng.random() < 0.7}


def encode_entries(rng):
    distances = [mostly(rng, rng.randint(1, 255), 255, 256, 0xFFFF, 0x10000, 2**27) for _ in range(rng.randrange(20))]
    return (array("I", accumulate([rng.choice([0, 255, 256]), *distances])),)


def name_lists(rng):
    """Return calls that fill a `NameLists`, and a name, names and an entry for the last calls."""
    numbers = range(mostly(rng, 3, 40))
    known = [b"s/%d" % number for number in numbers] + [text(rng), rng.choice([b"", *TOPICS])]
    entry = mostly(rng, 0, 2**31 - 3, 2**32 - 1000)

    def frame():
        # Equal names are not always the same object.
        names = [bytes(bytearray(name)) for name in rng.choices(known, k=rng.randrange(6))]
        return rng.choice([list, tuple, set])(names + mostly(rng, [], [text(rng)]))

    calls = [("create", name, entry) for name in known]
    for _ in range(mostly(rng, rng.randrange(8), 100)):
        entry = max(entry + mostly(rng, rng.randrange(3), -1), 0)
        calls.append(mostly(rng, ("append", frame(), entry), ("create", text(rng), entry)))
    return calls, mostly(rng, rng.choice(known), text(rng)), frame(), max(entry + rng.randint(-5, 1), 0)


# By the name of the function or class.
ARGUMENTS = {
    make.__name__: make
    for make in (
        *(read_plain, read_single, read_ack_run, split_connect, split_subscribe, publish_bytes, join_publishes),
        *(group_packets, encode_columns, split_records, find_records, find_wanted_records, encode_entries),
    )
} | {"NameLists": name_lists}
