"""No decoder multiplies its input: memory and work stay proportional to the payload, whatever its parts share."""

import json
import random
import tracemalloc
from functools import partial

import cbor2
import msgpack
import pytest

from highway.config.forwarders.unpack import UnpackSection
from highway.descriptions import DescribedField, Description
from highway.readings import senml
from highway.readings.batched_readings import split
from highway.readings.block_encoding import encode_block
from highway.readings.decoding import Column, Decoder, as_columns, containers_beyond_fields, fields_of, value_at
from highway.readings.last_values import LastValues
from highway.readings.quality import QualityReader
from highway.readings.rare_fields import with_rare_fields
from highway.readings.stamping import stamped_readings
from highway.sinks.unpack.cbor_format import CborFormat
from highway.sinks.unpack.json_format import JsonFormat
from highway.sinks.unpack.msgpack_format import MsgpackFormat
from tests.fuzz.binary_payloads import decoder_of, node_class, unpack_with
from tests.fuzz.decoders import NOW_MS, SparkplugReader, unpack_lines
from tests.harness import sparkplug
from tests.harness.depth import seeds
from tests.harness.line_counter import lines_run

PLAIN, SENML, LISTED = Description(), Description(readings="senml"), Description(readings="list")
# For each byte of a message. Parsing alone takes up to 100 bytes, and the copies in these tests would take thousands.
MAX_MEMORY = 400
MAX_LINES = 60
FIXED_MEMORY = 3 * 1024 * 1024  # what any message may expand to, and the decoders' own buffers


def encoded(content):
    return json.dumps(content, separators=(",", ":")).encode()


def record_of(payload, topic=b"a", properties=b""):
    return 0, 0, NOW_MS, topic, properties, payload


def last_values_of(record, description):
    last = LastValues(description, NOW_MS + 1)
    for part in stamped_readings([record], description, int):
        last.add(part.contents[-1], part.stamps[-1], part.reported_ms[-1])
    last.conclude()
    return last.fields


def read_everywhere(description, content, **members):
    """Decode a message as alarms, last values, queries and a history do. Return its size."""
    record = record_of(encoded(content), **members)
    for part in stamped_readings([record], description, int):
        names = [name for name, _ in fields_of(part.contents[0])]
        names += [".".join(path) for path, _ in containers_beyond_fields(part.contents[0])]
        QualityReader("absent", description).read(part.contents[0])
        encode_block([NOW_MS], part.contents[:1])
        list(with_rare_fields([part.payloads[:1]]))
        assert sum(map(len, (*part.topics, *part.payloads))) < FIXED_MEMORY  # an export writes them for each reading
    last_values_of(record, description)
    return sum(map(len, record[3:]))


def pack_of(base, count):
    return [base | {"n": "first", "v": 0}, *({"n": str(number), "v": 1} for number in range(count))]


def unpack(decoder, payload):
    unpack_with(decoder, payload)
    return len(payload)


def unpack_shared(name, encode, text, count):
    decoder = {"json": JsonFormat, "cbor": CborFormat, "msgpack": MsgpackFormat}[name]
    section = UnpackSection(format=name, each="list", to="out/{meta.id}")
    return unpack(decoder(section), encode({"meta": [{"a": 0}] * (len(text) // 8), "list": [1] * count}))


def cbor_references(text, count):
    shared = [text]
    payloads = cbor2.dumps([shared] * count, value_sharing=True), cbor2.dumps([text] * count, string_referencing=True)
    return max(unpack(decoder_of("cbor"), payload) for payload in payloads)


def protobuf_defaults(text, count):
    return unpack(decoder_of("protobuf"), node_class()(id=text, children=[{}] * count).SerializeToString())


def tags_and_fields(text, count):
    fields = ",".join(f"f{number}=1" for number in range(count))
    payload = f"m,id=1,tag={text} {fields}".encode()
    assert unpack_lines(payload).readings
    return len(payload)


def sparkplug_aliases(text, count):
    reader = SparkplugReader()
    birth = sparkplug.payload(sparkplug.metric(text[:1000], sparkplug.INT32, 0, alias=1))
    metrics = (sparkplug.metric(None, sparkplug.INT32, 1, alias=1, time=time) for time in range(1, count))
    data = sparkplug.payload(*metrics)
    assert reader.unpack("NBIRTH/node", birth).readings
    reader.unpack("NDATA/node", data)
    return len(birth) + len(data)


def sparkplug_templates(text, count, name_chars=None):
    members = [sparkplug.metric(str(number), sparkplug.INT32, 1) for number in range(count)]
    birth = sparkplug.payload(sparkplug.metric(text[:name_chars], sparkplug.TEMPLATE, members))
    SparkplugReader().unpack("NBIRTH/node", birth)
    return len(birth)


# Each gets a long text and a number of parts that share it, and returns the size of its input.
SHAPES = {
    "nested keys": lambda text, count: read_everywhere(PLAIN, {text: dict.fromkeys(map(str, range(count)), 1)}),
    "nested lists": lambda text, count: read_everywhere(PLAIN, {text: {str(n): [0] * 17 for n in range(count // 4)}}),
    "shared text": lambda text, count: read_everywhere(LISTED, {"note": text, "list": [1] * count}),
    "shared objects": lambda text, count: read_everywhere(LISTED, {"a": [{}] * (len(text) // 20), "list": [1] * count}),
    "topic": lambda text, count: read_everywhere(LISTED, {"list": [1] * count}, topic=text.encode()),
    "base name": lambda text, count: read_everywhere(PLAIN, pack_of({"bn": text}, count)),
    "split base name": lambda text, count: read_everywhere(SENML, pack_of({"bn": text}, count)),
    "nested base name": lambda text, count: read_everywhere(PLAIN, {"e": pack_of({"bn": text}, count)}),
    "base name of CBOR": lambda text, count: read_everywhere(SENML, [{-2: text}, *[{2: 1}] * count]),
    "base unit": lambda text, count: read_everywhere(SENML, pack_of({"bu": text}, count)),
    "each of JSON": partial(unpack_shared, "json", encoded),
    "each of CBOR": partial(unpack_shared, "cbor", cbor2.dumps),
    "each of MessagePack": partial(unpack_shared, "msgpack", msgpack.packb),
    "CBOR references": cbor_references,
    "Protobuf defaults": protobuf_defaults,
    "line protocol": tags_and_fields,
    "Sparkplug aliases": sparkplug_aliases,
    "Sparkplug templates": sparkplug_templates,
    "longest Sparkplug templates": partial(sparkplug_templates, name_chars=1000),
}


@pytest.mark.interpreted("counts lines")
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("shape", SHAPES)
def test_memory_and_work_are_proportional_to_the_payload(shape, seed):
    rng = random.Random(f"{shape} {seed}")
    text = rng.choice("abü") * rng.randint(10_000, 30_000)
    work = partial(SHAPES[shape], text, rng.randint(2000, 3000))
    lines = lines_run(work)  # first, so that imports and caches don't count as the decoder's memory
    tracemalloc.start()
    try:
        size = work()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < FIXED_MEMORY + MAX_MEMORY * size
    assert lines < MAX_LINES * size


@pytest.mark.interpreted("counts lines")
@pytest.mark.parametrize("wrap", [list, lambda pack: {"e": pack}])
def test_last_values_go_through_a_pack_a_few_times_and_not_for_each_field(wrap):
    pack = pack_of({"bn": "dev:", "bu": "Cel"}, 300)
    record = record_of(encoded(wrap(pack)))
    assert len(last_values_of(record, PLAIN)) == 200
    assert lines_run(partial(last_values_of, record, PLAIN)) < 10 * lines_run(partial(senml.values_of, pack))


@pytest.mark.parametrize("readings", [None, "senml"])
def test_a_pack_is_resolved_once_for_all_configured_fields(monkeypatch, readings):
    fields = tuple(DescribedField(name, name, "float") for name in ("1", "dev:2", "absent", "missing"))
    (part,) = stamped_readings(
        [record_of(encoded(pack_of({"bn": "dev:"}, 9)))], Description(fields, readings=readings), int
    )
    resolved, resolve = [], senml._resolve
    monkeypatch.setattr(senml, "_resolve", lambda pack: resolved.append(pack) or resolve(pack))
    values = [QualityReader(field.name, Description(fields)).read_all(part.contents)[0] for field in fields]
    LastValues(Description(fields), NOW_MS + 1).add(part.contents[0], part.stamps[0], NOW_MS)
    assert (values, len(resolved)) == ([1, 1, None, None], 1)


def test_the_last_value_of_an_ambiguous_name_is_the_one_that_queries_find():
    content = {"a.b": 1, "a": {"b": [7]}}
    assert last_values_of(record_of(encoded(content)), PLAIN)["a.b"].good.value == value_at(content, ("a", "b"))


def test_a_base_number_in_a_long_text_is_converted_once(monkeypatch):
    converted = []
    to_number = senml.to_number
    monkeypatch.setattr(senml, "to_number", lambda value: converted.append(value) or to_number(value))
    padded = " " * 1000 + "5"
    assert senml.values_of(pack_of({"bv": padded, "bver": padded}, 50))["49"] == 6
    assert converted.count(padded) == 2


def decoded(description, content, field):
    decoder = Decoder([Column(field, (field,))], description=description)
    parts = split(as_columns([record_of(encoded(content))]), description)
    return [value for part in parts for value in decoder.decode(part).values[0]], decoder.take_faults()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("description", "content", "field", "count"),
    [
        (PLAIN, pack_of({"bn": "b" * 3000}, 8000), "7999", 1),
        (SENML, pack_of({"bn": "b" * 20_000}, 200), "199", 1),
        (LISTED, {"note": "x" * 20_000, "list": [1] * 200}, "value", 200),
        (LISTED, {"note": "x" * 200, "id": 7, "list": [1] * 20_000}, "value", 20_000),
        (LISTED, {"note": "x" * 4000, "list": [{"time": NOW_MS, "temp": 1}] * 1440}, "temp", 1440),
        (LISTED, dict.fromkeys(["list", "other"], [{"time": NOW_MS, "temp": 1}] * 288), "temp", 288),
        (LISTED, {**{f"setting_{n}": "standard" for n in range(80)}, "list": [1] * 1440}, "value", 1440),
    ],
    ids=[
        "many records",
        "long base name",
        "large header",
        "waveform",
        "a day's readings",
        "two lists",
        "plain numbers",
    ],
)
def test_large_messages_within_the_limit_are_read(description, content, field, count):
    assert decoded(description, content, field) == ([1] * count, (0, ""))


@pytest.mark.parametrize(
    ("description", "content"),
    [
        (PLAIN, pack_of({"bn": "b" * 10_000}, 1000)),
        (SENML, pack_of({"bu": "b" * 10_000}, 1000)),
        (LISTED, {"note": "x" * 20_000, "list": [{"first": 1}] * 1000}),
    ],
    ids=["base name", "base unit", "list"],
)
def test_a_message_beyond_the_limit_is_one_reading_and_is_reported(description, content):
    values, (count, summary) = decoded(description, content, "first")
    assert (values, count) == ([None], 1)
    assert "unreadable messages, which are nested too deeply, or repeat too much in their readings: 1" in summary


def test_an_unpack_sink_rejects_a_message_beyond_the_limit_with_the_reason():
    payload = encoded({"note": "x" * 10_000, "list": [1] * 1000})
    unpacked = unpack_with(JsonFormat(UnpackSection(each="list", to="out/{absent}")), payload)
    assert "repeats too much" in unpacked.reason


def test_a_field_with_a_very_long_name_is_not_listed_but_can_be_read():
    content = {"a" * 1000: {"b" * 23: 1, "c" * 24: 2}}
    assert [value for _, value in fields_of(content)] == [1]
    assert [path for path, _ in containers_beyond_fields(content)] == [("a" * 1000,)]
    assert value_at(content, ("a" * 1000, "c" * 24)) == 2
