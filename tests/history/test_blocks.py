"""A block returns the readings that it was given."""

import json
import math
import random

import pytest
import zstandard

from highway.readings.block_encoding import encode_block
from highway.readings.blocks import BINARY_CONTENT, HEAD, MAX_READINGS, Block, UnreadableBlockError, head_of
from highway.readings.decoding import BARE_OR_VALUE, parse_payload, path_of, value_at
from tests.harness.depth import seeds

KEYS = ["a", "b", "value", "a.b", "0", "", "n", "v"]
PATHS = [BARE_OR_VALUE, *map(path_of, [".", "a", "a.b", "b.a", "0", "a.0", "0.a", "1", "value", "t", "a.b.a"])]


def single_value(rng):
    odd = [None, True, "", "on", "21.5", "\ud800", {}, [], math.nan, -math.inf, 1e300, 2**53, -(10**400), 0.1 + 0.2]
    return rng.choice([rng.randrange(-5, 300), round(rng.uniform(-50, 50), 2), rng.choice(odd)])


def maker(rng, depth=0):
    """Return a function that makes payloads of mostly one shape."""
    kind = rng.randrange(4 if depth > 7 else 9)
    if kind < 3:
        digits, size = rng.choice([None, 1, 3, 9]), 10 ** rng.randrange(16)
        return lambda: round(rng.uniform(-size, size), digits)
    if kind == 3:
        return lambda: single_value(rng)
    if kind == 4:
        return lambda: [{"n": rng.choice("ta0"), "v": rng.randrange(9)} for _ in range(rng.randrange(3))]
    inner = {key: maker(rng, depth + 2) for key in rng.sample(KEYS, rng.randrange(1, 4))}
    if kind == 5:
        return lambda: rng.choice([make() for make in inner.values()])
    if kind == 6:
        return lambda: [make() for make in inner.values()][: rng.randrange(1, 5)]
    share = rng.choice([1, 0.8])
    return lambda: {key: make() for key, make in inner.items() if rng.random() < share}


def comparable(value):
    """NaN equals itself, and a switch equals no number."""
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items()}
    if isinstance(value, list):
        return [comparable(item) for item in value]
    return repr(value) if isinstance(value, bool) or value != value else value  # noqa: PLR0124  NaN


@pytest.mark.slow
def test_any_payloads_come_back_in_the_order_of_their_times():
    for seed in seeds(150):
        rng = random.Random(seed)
        make, count = maker(rng), rng.choice([1, 2, 5, 40] * 10 + [700])
        contents = [BINARY_CONTENT if seed % 9 == 0 and rng.random() < 0.3 else make() for _ in range(count)]
        times = [1_800_000_000_000 + 60_000 * rng.choice([row, row, rng.randrange(count)]) for row in range(count)]
        undated = sorted(rng.sample(range(count), rng.choice([0, count // 2, count])))

        block = Block(encode_block(times, contents, undated))

        order = sorted(range(count), key=times.__getitem__)
        expected = [contents[row] for row in order]
        assert block.head == (count, len(undated), min(times), max(times)), seed
        assert block.times() == sorted(times), seed
        assert block.undated_among(slice(1, 4)) == len(set(order[1:4]) & set(undated)), seed
        assert comparable(block.contents()) == comparable(expected), seed
        assert comparable(block.contents(most=2)) == comparable(expected[:2]), seed
        for path in PATHS:
            found = [value_at(content, path) for content in expected]
            assert comparable(list(block.values(path))) == comparable(found), (seed, path)


def test_a_block_has_the_bytes_that_the_format_describes():
    times, contents = [1000, 61_000, 121_001], [{"t": 1.5, "a": ["\u00e9"]}, {"t": -30.25}, BINARY_CONTENT]
    head = bytes.fromhex("01 0003 0001 00000000000003e8 000000000001d8a9")
    body = b"".join(
        [
            b'[[[],1,2,"d",0,1,1000,60001],[["t"],1,1,"d",2,1,150,-3175],[["a",0],1,10,"j"],[[],1,0,"b"]]\n',
            b"\1\0\1" + b"\xff\0",
            b"\1\1\0" + b"\0",
            b"\1\0\0" + b'["\\u00e9"]',
            b"\0\0\1",
        ]
    )

    written, stored = encode_block(times, contents, undated=[1]), Block(head + zstandard.compress(body))

    assert (written[: len(head)], zstandard.decompress(written[len(head) :])) == (head, body)
    assert (stored.times(), stored.contents()) == (times, contents)


def test_decimal_numbers_take_about_a_byte_also_beside_a_will():
    rng = random.Random(1)
    contents = [{"gps": {"lat": round(48 + rng.gauss(0, 0.05), 2)}} for _ in range(MAX_READINGS)]
    times = range(1_800_000_000_000, 1_900_000_000_000, 60_000)[:MAX_READINGS]

    payload = encode_block(times, contents)

    assert len(payload) < MAX_READINGS
    assert Block(payload).decimals(("gps", "lat")).divisor == 100
    assert len(encode_block(times, ["offline", *contents[1:]])) < MAX_READINGS


def test_ever_new_keys_make_no_ever_new_columns():
    contents = [{f"k{row % 200}": {f"m{row}": row}} for row in range(MAX_READINGS)]

    block = Block(encode_block([5] * MAX_READINGS, contents))

    assert len(block.keys) <= 256
    assert block.contents() == contents


def test_a_long_key_is_not_repeated_for_each_value_below_it():
    content = {"t": 1, "more": {"k" * 100_000: {str(number): number for number in range(200)}}}

    payload = encode_block([5], [content])

    assert zstandard.frame_content_size(payload[HEAD.size :]) < 2 * len(json.dumps(content))
    assert Block(payload).contents() == [content]
    assert Block(payload).decimals(("t",)).numbers() == [1]


def test_a_payload_that_is_nested_too_deeply_keeps_its_other_fields():
    content = parse_payload(b'{"t":1,"deep":%s}' % (b"[" * 600 + b"]" * 600))

    (found,) = Block(encode_block([5], [content])).contents()

    assert found["t"] == 1
    assert json.dumps(found).count("[") < 200


def test_a_block_that_cannot_be_read_raises_an_error():
    payload = encode_block([5, 6], [1.5, 2.5])
    with pytest.raises(UnreadableBlockError, match="unknown format"):
        head_of(b"\2" + payload[1:])
    with pytest.raises(UnreadableBlockError, match="damaged"):
        Block(payload[:-3])


@pytest.mark.parametrize("digits", [400, 4299, 4301, 20_000])
def test_an_integer_of_any_length_is_no_obstacle(digits):
    contents = [parse_payload(b'{"t":%s}' % (b"7" * digits)), {"t": 1.5}]

    assert Block(encode_block([5, 6], contents)).contents() == contents
