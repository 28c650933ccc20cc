"""What CBOR, MessagePack and Protobuf payloads become. `test_formats.py` runs their random round trips."""

import json
import random
import struct
from decimal import Decimal

import cbor2
import msgpack
import pytest

from highway.config.forwarders.unpack import UnpackSection
from highway.sinks.unpack.binary_format import MAX_CONTAINERS, MAX_DEPTH, MAX_PAYLOAD_BYTES, MAX_VALUES
from highway.sinks.unpack.cbor_format import CborFormat
from highway.sinks.unpack.cbor_outline import check_outline
from highway.sinks.unpack.floats import shortest
from highway.sinks.unpack.protobuf_format import ProtobufFormat
from highway.sinks.unpack.readings import UnpackError
from highway.sinks.unpack.sparkplug_payloads import parse_payload, value_of
from tests.fuzz.binary_payloads import ZEROS, decoder_of, nested, node_class, random_cbor, unpack_with
from tests.fuzz.decoders import readings_of
from tests.harness import sparkplug
from tests.harness.depth import seeds
from tests.harness.protobuf_types import protobuf_section
from tests.harness.sparkplug import field

ENCODERS = {"cbor": cbor2.dumps, "msgpack": msgpack.packb}


def result_of(decoder, payload):
    """Return the JSON text of the only reading, or the reason why there is none."""
    unpacked = unpack_with(decoder_of(decoder) if isinstance(decoder, str) else decoder, payload)
    return unpacked.reason or b"".join(reading.payload for reading in unpacked.readings).decode()


@pytest.mark.parametrize(
    ("name", "sent", "expected"),
    [
        ("cbor", "82 fa41a8cccd f94d40", "[21.1,21.0]"),
        ("cbor", "82 18fa fa41a8cccd", "[250,21.1]"),  # 250 looks like the marker of a float
        ("cbor", "81 fb4130000020000000", "[1048576.125]"),  # a 64-bit float that 32 bits could hold
        ("cbor", "84 f97e00 fa7f800000 f7 e3", "[null,null,null,null]"),
        ("cbor", "a4 20 42fbff 41ff 01 f5 02 f6 03", '{"-1":"+/8=","/w==":1,"true":2,"null":3}'),
        ("cbor", "82 c11a514b67b0 c074" + b"2013-03-21T20:04:00Z".hex(), "[1363896240,1363896240.0]"),
        ("cbor", "a1 c11a514b67b0 07", '{"1363896240":7}'),
        ("cbor", "82 c249010000000000000000 c34100", "[18446744073709551616,-1]"),
        ("cbor", "82 c48221196ab3 c4821b7fffffffffffffff01", "[273.15,null]"),
        ("cbor", "d9d9f7 83 d8236128 d9010281 01 d81c80", '["(",[1],[]]'),  # a pattern, a set, a shareable value
        ("msgpack", "82 a174 ca41a8cccd 01 c402fbff", '{"t":21.1,"1":"+/8="}'),
        ("msgpack", "93 d6ff514b67b0 d40501 cb4130000020000000", '[1363896240.0,"AQ==",1048576.125]'),
    ],
)
def test_values_that_json_lacks_are_converted(name, sent, expected):
    assert result_of(name, bytes.fromhex(sent)) == expected


@pytest.mark.parametrize(
    ("name", "sent", "reason"),
    [
        ("cbor", "30", "a single value"),
        ("cbor", "a0 a0", "more bytes follow"),
        ("cbor", "82 01", "isn't valid CBOR"),
        ("cbor", "81 61ff", "isn't valid CBOR"),
        ("cbor", "a1 8101 01", "has a key"),
        ("cbor", "a1 c24101 01", "has a key"),
        ("cbor", "d81c 81 d81d00", "has references"),
        ("cbor", "d90100 82 63616263 d81900", "has references"),
        ("cbor", "81 c251" + "01" * 17, "longer than 16 bytes"),
        ("cbor", "81 c4 82 01 6131", "invalid decimal fraction"),
        ("cbor", "81 c073" + b"2013-03-21T20:04:00".hex(), "without a time zone"),
        ("cbor", "81 c001", "isn't valid CBOR"),
        ("msgpack", "30", "a single value"),
        ("msgpack", "80 80", "more bytes follow"),
        ("msgpack", "92 01", "isn't valid MessagePack"),
        ("msgpack", "91 a1ff", "isn't valid MessagePack"),
        ("msgpack", "91 d4ff00", "isn't valid MessagePack"),  # a timestamp of one byte
        ("msgpack", "81 9101 01", "has a key"),
        ("protobuf", "30", "isn't a valid farm.Node"),
        ("protobuf", "2201ff", "isn't a valid farm.Node"),
        ("protobuf", "f80701", "only unknown fields for farm.Node"),
        ("protobuf", "220161 7203 0a0161", "another type of value for farm.Leaf.number"),
        ("protobuf", "6203 0a0161", "another type of value for google.protobuf.Timestamp.seconds"),
        ("protobuf", "220161 2a026f6b", "another type of value for farm.Node.temp"),  # text in place of the float
    ],
)
def test_a_payload_that_does_not_fit_is_refused_with_its_reason(name, sent, reason):
    assert reason in unpack_with(decoder_of(name), bytes.fromhex(sent)).reason


@pytest.mark.parametrize("name", ["cbor", "msgpack", "protobuf"])
@pytest.mark.parametrize("text", [b"0", b"offline", b"Online", b"21.5", b'{"temp": 21.5}'])
def test_text_is_no_reading(name, text):
    assert unpack_with(decoder_of(name), text).reason


@pytest.mark.parametrize(
    ("name", "sent"), [("cbor", "msgpack"), ("msgpack", "cbor"), ("protobuf", "cbor"), ("protobuf", "msgpack")]
)
def test_a_payload_in_another_format_is_refused_with_advice(name, sent):
    payload = ENCODERS[sent]({"probes": [{"id": 1, "temp": 14.2}]})
    assert "check the sink's `format`" in result_of(name, payload)


@pytest.mark.parametrize("name", ["cbor", "msgpack", "protobuf"])
def test_the_limit_of_depth_is_exact(name):
    assert unpack_with(decoder_of(name), nested(name, MAX_DEPTH)).readings
    assert "32 levels" in result_of(name, nested(name, MAX_DEPTH + 1))


@pytest.mark.slow
@pytest.mark.parametrize("name", ENCODERS)
def test_the_limits_of_size_are_exact(name):
    def with_size(size):
        return [bytes(size - 6)]

    for content_of, limit, reason in [
        (with_size, MAX_PAYLOAD_BYTES, "131,072 bytes"),
        (lambda count: [0] * count, MAX_VALUES, "100,000 values"),
        (lambda count: [{}] * (count - 1), MAX_CONTAINERS, "20,000 maps"),
    ]:
        assert unpack_with(decoder_of(name), ENCODERS[name](content_of(limit))).readings
        assert reason in result_of(name, ENCODERS[name](content_of(limit + 1)))


@pytest.mark.parametrize("name", ENCODERS)
def test_bytes_after_a_large_payload_are_noticed(name):
    assert "more bytes follow" in result_of(name, ENCODERS[name](["a"] * 5000) + b"\0")


def test_each_and_placeholders_see_the_converted_keys():
    decoder = CborFormat(UnpackSection(format="cbor", each="2", to="out/{1}/{$key}"))
    unpacked = unpack_with(decoder, cbor2.dumps({1: "tank", 2: {7: {3: b"a"}, 8: 4.5}}))
    assert readings_of(unpacked) == [
        ("out/tank/7", {"1": "tank", "3": "YQ=="}),
        ("out/tank/8", {"1": "tank", "value": 4.5}),
    ]


def test_the_outline_of_cbor_finds_a_list_as_a_key_after_any_valid_value():
    for seed in seeds(40):
        value, _ = random_cbor(random.Random(seed))
        for start in b"\xa2", b"\xbf":
            check_outline(start + b"\x01" + value + b"\x02\x80\xff")
            with pytest.raises(UnpackError, match="has a key"):
                check_outline(start + b"\x01" + value + b"\xc6\x80\x02\xff")


def test_a_shortened_float_has_the_fewest_digits_that_give_the_same_bits():
    rng = random.Random(0)
    for _ in range(5000):
        bits = struct.pack("f", round(rng.uniform(-2, 2) * 10 ** rng.randint(-3, 4), rng.randint(0, 8)))
        (value,) = struct.unpack("f", bits)
        candidates = (float(f"{value:.{digits}g}") for digits in range(1, 10))
        assert repr(shortest(value)) == repr(next(one for one in candidates if struct.pack("f", one) == bits))


def whole_numbers(seed, precision, max_bits=63):
    """Return numbers of every length up to `max_bits`, with at most `precision` significant bits."""
    rng = random.Random(seed)
    numbers = []
    for bits in range(1, max_bits + 1):
        lost_bits = max(0, bits - precision)
        samples = 2 ** (bits - 1), rng.randrange(2 ** (bits - 1), 2**bits), 2**bits - 1
        numbers += (rng.choice([1, -1]) * (number >> lost_bits << lost_bits) for number in samples)
    return numbers


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize(
    ("name", "head", "layout", "precision", "max_bits"),
    [
        ("cbor", "81f9", ">e", 11, 16),
        ("cbor", "81fa", ">f", 24, 63),
        ("cbor", "81fb", ">d", 53, 63),
        ("msgpack", "91ca", ">f", 24, 63),
        ("msgpack", "91cb", ">d", 53, 63),
    ],
)
def test_a_whole_number_is_kept_in_each_width_of_float(seed, name, head, layout, precision, max_bits):
    for number in whole_numbers(seed, precision, max_bits):
        payload = bytes.fromhex(head) + struct.pack(layout, number)
        assert json.loads(result_of(name, payload)) == [number]


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize(
    ("name", "datatype", "precision"),
    [("temp", sparkplug.FLOAT, 24), ("exact", sparkplug.DOUBLE, 53), ("signed", sparkplug.INT64, 63)],
)
def test_protobuf_and_sparkplug_keep_a_whole_number(seed, name, datatype, precision):
    for number in whole_numbers(seed, precision):
        payload = node_class()(**{name: number}).SerializeToString()
        assert json.loads(result_of("protobuf", payload))[name] == number
        (metric,) = parse_payload(sparkplug.payload(sparkplug.metric(name, datatype, number))).metrics
        assert value_of(metric, datatype) == number


@pytest.mark.parametrize("seed", seeds(4))
def test_a_decimal_fraction_keeps_a_whole_number(seed):
    for number in whole_numbers(seed, 63):
        sent = [Decimal(number), Decimal(f"{number}.00"), Decimal(f"{abs(number) // 10}e1")]
        assert json.loads(result_of("cbor", cbor2.dumps(sent))) == sent


@pytest.mark.parametrize("number", [21.1, -1234.56, 9.223372e18, 1e30])
def test_fractions_and_huge_numbers_are_still_shortened(number):
    assert json.loads(result_of("msgpack", msgpack.packb([number], use_single_float=True))) == [number]


@pytest.mark.parametrize(
    ("payload", "changed"),
    [
        (field(1, field(99, 1)), {"child": {}}),
        (field(14, field(99, 1)) + field(14, b""), {"leaves": [{}, {"number": 0}]}),
        (field(12, field(99, 1)), {"taken_at": {}}),
    ],
)
def test_a_nested_protobuf_message_with_only_unknown_fields_is_empty(payload, changed):
    assert json.loads(result_of("protobuf", field(4, b"a") + payload)) == ZEROS | {"id": "a"} | changed


def test_protobuf_keeps_zeros_and_ignores_new_fields_beside_known_ones():
    for payload, changed in [(b"", {}), (b"\x38\x00", {}), (field(4, b"a") + field(99, b"new"), {"id": "a"})]:
        assert readings_of(unpack_with(decoder_of("protobuf"), payload)) == [("out/a", ZEROS | changed)]


def test_the_keys_of_a_protobuf_map_have_a_fixed_order():
    decoder = ProtobufFormat(protobuf_section({"Doors": ["map string bool open", "map bool bytes raw"]}))
    payload = b"".join(field(1, field(1, key)) for key in (b"c", b"a", b"d", b"b")) + field(2, b"\x08\x01\x12\x01a")
    assert result_of(decoder, payload) == '{"open":{"a":false,"b":false,"c":false,"d":false},"raw":{"true":"YQ=="}}'


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        ("0800", '{"id":0}'),
        ("0801 1001", '{"id":1,"mode":"RUNNING"}'),
        ("0801 1007", '{"id":1}'),  # a value that was added to the enum later
        ("", "the payload lacks a required field of farm.Old"),
        ("0801 1a01ff", "the payload has a string that isn't UTF-8"),
    ],
)
def test_proto2_has_no_implicit_zeros(sent, expected):
    fields = ["required int32 id", "optional Mode mode", "optional string name"]
    assert result_of(ProtobufFormat(protobuf_section({"Old": fields}, "proto2")), bytes.fromhex(sent)) == expected
