"""Give the decoders of the sink `unpack` random payloads: valid ones must keep their values, and no other may do harm.

    python -m tests.fuzz.decoders SECONDS [SEED]

It runs for a tenth of the seconds, because `make fuzz` gives it the time of the test of the whole broker.
"""

import json
import math
import random
import struct
from types import SimpleNamespace
from urllib.parse import unquote

from highway.config.forwarders.unpack import UnpackSection
from highway.mqtt import validate_topic_name
from highway.readings.quality import mark_fields
from highway.sinks.unpack.births import BirthProgress
from highway.sinks.unpack.json_format import JsonFormat
from highway.sinks.unpack.line_protocol import InfluxFormat
from highway.sinks.unpack.readings import MAX_READINGS, ArrivalTime, PackedMessage
from highway.sinks.unpack.sparkplug import SparkplugFormat
from tests.fuzz.binary_payloads import RANDOM, decoder_of, random_float32, unpack_with
from tests.fuzz.seeds import run_seeds
from tests.harness import sparkplug

MAX_PACKET = 1 << 20
NOW_MS = 1_797_570_000_000
LETTERS = 'ab1 ,="\\#%/+$\0\tü😀{}'


class SparkplugReader:
    """Unpacks the messages of one log in order, without a broker."""

    def __init__(self):
        meta = SimpleNamespace(items=lambda _: ())
        core = SimpleNamespace(
            storage=SimpleNamespace(meta=meta), settings=SimpleNamespace(max_packet_bytes=MAX_PACKET)
        )
        section = UnpackSection(format="sparkplug", to="out/{node}/{device}")
        self.format, self.offset = SparkplugFormat(section, core, "up", ["spBv1.0/#"]), 0
        self.format._births.progress["log"] = BirthProgress([])

    def unpack(self, topic, payload, after_ms=0, *, is_retried=False):
        self.offset += 1
        topic_name = f"spBv1.0/g/{topic}".encode()
        message = PackedMessage("log", self.offset, topic_name, payload, NOW_MS + after_ms, is_retried)
        self.format._note(message, ArrivalTime(after_ms), is_skipped=False)
        return self.format.unpack(message, MAX_PACKET)


def unpack_lines(payload, to="out/{measurement}/{id}"):
    decoder = InfluxFormat(UnpackSection(format="influx", to=to))
    return decoder.unpack(PackedMessage("log", 0, b"in/a", payload, NOW_MS), MAX_PACKET)


def unpack_json(payload, to="out/{id}", each="vals"):
    return JsonFormat(UnpackSection(to=to, each=each)).unpack(
        PackedMessage("log", 0, b"in/a", payload, NOW_MS), MAX_PACKET
    )


def refuse_constant(name):
    raise AssertionError(f"{name} is no JSON")


def readings_of(unpacked):
    """Return the topics and contents, which must be strict JSON on valid topics, within the limits."""
    assert len(unpacked.readings) <= MAX_READINGS
    assert sum(len(reading.payload) for reading in unpacked.readings) <= 2 * MAX_PACKET
    for reading in unpacked.readings:
        validate_topic_name(reading.topic_name)
        assert reading.topic_name.startswith(b"out/")
    return [
        (one.topic_name.decode(), json.loads(one.payload, parse_constant=refuse_constant)) for one in unpacked.readings
    ]


def damaged(rng, payload):
    data = bytearray(payload)
    for _ in range(rng.randint(1, 4)):
        start = rng.randrange(len(data) + 1)
        other = rng.choice(
            [b"", rng.randbytes(rng.randint(1, 3)), data[: rng.randrange(40)], rng.choice(LETTERS).encode()]
        )
        data[start : start + rng.randrange(4)] = other
    return bytes(data)


def text_of(rng, letters=LETTERS):
    return "".join(rng.choices(letters, k=rng.randint(1, 6)))


def escaped(text, characters):
    for character in characters:
        text = text.replace(character, f"\\{character}")
    return text


def random_field(rng):
    """Return a value of the line protocol, and a way to write it."""
    text, signed, unsigned = text_of(rng, LETTERS + "\n\r"), rng.getrandbits(64) - (1 << 63), rng.getrandbits(64)
    number = rng.uniform(-1, 1) * 10.0 ** rng.randint(-30, 30)
    quoted = '"' + escaped(text, '\\"') + '"'
    true, false = rng.choice(["t", "T", "true", "True", "TRUE"]), rng.choice(["f", "F", "false", "False", "FALSE"])
    choices = [(text, quoted), (signed, f"{signed}i"), (unsigned, f"{unsigned}u"), (number, repr(number)), (7.0, "7")]
    return rng.choice([*choices, (True, true), (False, false)])


def check_line_protocol(seed):
    rng = random.Random(seed)

    def name():
        return f"n{text_of(rng)}e"  # no name can end in a backslash, nor a line begin with `#`

    lines, expected = [], []
    for _ in range(rng.randint(1, 5)):
        measurement, tags = name(), {"id": name(), f"t{name()}": name()}
        fields = {name(): random_field(rng) for _ in range(rng.randint(1, 4))}
        time_ns = rng.choice([None, NOW_MS * 10**6 + rng.randrange(10**15)])
        tag_set = "".join(f",{escaped(key, ', =')}={escaped(value, ', =')}" for key, value in tags.items())
        field_set = ",".join(f"{escaped(key, ', =')}={written}" for key, (_, written) in fields.items())
        lines.append(f"{escaped(measurement, ', ')}{tag_set} {field_set}" + (f" {time_ns}" if time_ns else ""))
        lines += rng.choice([[], [""], ['# a "comment']])
        values = {key: value for key, (value, _) in fields.items()}
        expected.append(
            (["out", measurement, tags["id"]], values | tags | {"time": (time_ns or NOW_MS * 10**6) // 10**6})
        )
    payload = rng.choice(["\n", "\r\n"]).join(lines).encode()
    found = [([*map(unquote, topic.split("/"))], reading) for topic, reading in readings_of(unpack_lines(payload))]
    assert found == expected
    for _ in range(5):
        unpacked = unpack_lines(damaged(rng, payload))
        assert unpacked.readings or unpacked.reason
        assert all(topic.count("/") == 2 for topic, _ in readings_of(unpacked))


def random_value(rng, datatype):
    if datatype <= sparkplug.UINT64:
        bits = 8 << (datatype - 1) % 4
        lowest = -(1 << bits - 1) if datatype <= sparkplug.INT64 else 0
        return lowest + rng.choice([0, (1 << bits) - 1, rng.getrandbits(bits)])
    if datatype == sparkplug.FLOAT:
        return random_float32(rng)
    return {sparkplug.DOUBLE: rng.random(), sparkplug.BOOLEAN: rng.random() < 0.5}.get(datatype, text_of(rng))


def check_sparkplug(seed):
    rng, reader = random.Random(seed), SparkplugReader()
    for _ in range(2):  # the second birth has the same aliases for other metrics
        declared = {alias: (f"{alias}{text_of(rng)}", rng.randint(1, 12)) for alias in range(rng.randint(1, 8))}
        birth = sparkplug.payload(*(sparkplug.metric(*one, None, alias=alias) for alias, one in declared.items()))
        online, (_, nulls) = readings_of(reader.unpack("DBIRTH/n/d", birth))
        assert (online, nulls.keys() - {"time"}) == (("out/n/d", {"online": True}), set())
        metrics, by_time = [], {}
        for alias in rng.choices(list(declared), k=6):
            (name, datatype), time_ms = declared[alias], rng.choice([None, NOW_MS - 9000, NOW_MS - 1])
            value, quality = random_value(rng, datatype), rng.choice([None, None, 192, 0, 500])
            sign_bits = rng.choice([32, 8 << (datatype - 1) % 4])
            keys = {"time": time_ms, "quality": quality, "sign_bits": sign_bits}
            is_named = rng.random() < 0.3
            metrics.append(
                sparkplug.metric(name if is_named else None, datatype, value, alias=None if is_named else alias, **keys)
            )
            values = by_time.setdefault(time_ms or NOW_MS - 5, {})
            if quality in (None, 192):
                values[name] = value
        data = sparkplug.payload(*metrics, time=NOW_MS - 5)
        expected = [("out/n/d", values | {"time": time_ms}) for time_ms, values in sorted(by_time.items())]
        assert readings_of(reader.unpack("DDATA/n/d", data)) == expected

    bits = rng.randbytes(4) if seed % 10 else struct.pack("<f", math.nan)
    reader.unpack("NBIRTH/n", sparkplug.payload(sparkplug.metric("f", sparkplug.FLOAT, None)))
    any_float = sparkplug.field(1, b"f") + sparkplug.varint(12 << 3 | 5) + bits
    (reading,) = reader.unpack("NDATA/n", sparkplug.payload(any_float)).readings
    if math.isfinite(*struct.unpack("<f", bits)):
        assert struct.pack("<f", json.loads(reading.payload)["f"]) == bits
    else:
        assert reading.marks == mark_fields(["f"])
    nested = sparkplug.payload(sparkplug.metric("t", sparkplug.TEMPLATE, metrics), bd_seq=1)
    for _ in range(10):
        topic = rng.choice(["NBIRTH/n", "NDATA/n", "NDEATH/n", "DBIRTH/n/d", "DDATA/n/d", "DDATA/n/d", "DDEATH/n/d"])
        unpacked = reader.unpack(topic, damaged(rng, rng.choice([birth, data, nested])))
        assert {topic for topic, _ in readings_of(unpacked)} <= {"out/n", "out/n/d"}


def check_json(seed):
    rng = random.Random(seed)
    items = [{"id": text_of(rng, LETTERS + "\n\x7f\uffff"), "val": rng.random()} for _ in range(rng.randint(1, 5))]
    payload = json.dumps({"seq": seed, "vals": items}).encode()
    found = [([*map(unquote, topic.split("/"))], reading) for topic, reading in readings_of(unpack_json(payload))]
    assert found == [(["out", item["id"]], {"seq": seed} | item) for item in items]
    for _ in range(5):
        unpacked = unpack_json(damaged(rng, payload))
        assert unpacked.readings or unpacked.reason
        assert all(topic.count("/") == 1 for topic, _ in readings_of(unpacked))


def check_binary(name, seed):
    rng, decoder = random.Random(seed), decoder_of(name)
    payload, expected = RANDOM[name](rng)
    assert readings_of(unpack_with(decoder, payload)) == [("out/a", expected)]
    for other in [rng.randbytes(rng.randint(1, 12)), *(damaged(rng, payload) for _ in range(10))]:
        unpacked = unpack_with(decoder, other)
        assert len(readings_of(unpacked)) == (0 if unpacked.reason else 1)


def check_cbor(seed):
    check_binary("cbor", seed)


def check_msgpack(seed):
    check_binary("msgpack", seed)


def check_protobuf(seed):
    check_binary("protobuf", seed)


CHECKS = (check_line_protocol, check_sparkplug, check_json, check_cbor, check_msgpack, check_protobuf)


if __name__ == "__main__":
    run_seeds("decoders", CHECKS)
