"""How much space readings take, and what `highway config check` expects."""

import json
import random

import pytest

from highway.history import spans, topic_blocks
from highway.history.growth import bytes_per_ms
from highway.readings.blocks import Block, head_of
from highway.readings.decoding import as_columns
from highway.storage import LogSettings
from highway.storage.checking.directory_view import look_at
from highway.storage.disk.filesystem import DISK
from highway.storage.settings import DAY_MS
from tests.history.simulated_site import TIMED
from tests.storage.harness import StorageHarness

pytestmark = pytest.mark.slow


def numbers(rng):
    values = {"temp": rng.gauss(21, 0.1), "hum": rng.gauss(48, 0.2), "pressure": rng.gauss(1010, 0.1), "battery": 3.1}
    return {name: round(value, 1) for name, value in values.items()} | {"rssi": round(rng.gauss(-70, 1.5))}


def with_metadata(rng):
    return numbers(rng) | {"network": "eu868 " * 320}


def with_ids(rng):
    return numbers(rng) | {"id": rng.randbytes(16).hex(), "exact": rng.random()}


def rounds(sensors, count, make, interval_s=300):
    """Yield one message of each sensor at a time."""
    rng = random.Random(1)
    for number in range(count):
        time_s = 1_750_000_000 + number * interval_s
        payloads = [json.dumps({"ts": time_s} | make(rng)).encode() for _ in range(sensors)]
        yield as_columns([(0, 0, 5, b"air/%d" % sensor, b"", payload) for sensor, payload in enumerate(payloads)])


def blocks_of_span(batches):
    messages = spans.SpanMessages(TIMED, 0)
    for batch in batches:
        list(messages.add(batch, slice(None)))
        if messages.is_full:
            break
    return [block for _, block in filter(None, messages.blocks(int))]


def test_a_span_and_a_block_hold_more_than_their_raw_payloads_would_allow(monkeypatch):
    for name in ("MAX_BYTES", "MAX_PACKED_BYTES", "MAX_LOOSE_BYTES"):
        monkeypatch.setattr(spans, name, getattr(spans, name) // 16)

    blocks = blocks_of_span(rounds(40, 200, with_metadata))

    assert [head_of(block).readings for block in blocks] == [200] * 40
    assert sum(map(len, blocks)) <= 6 * 200 * 40
    assert Block(blocks[0]).contents()[-1].keys() == {"ts", *with_metadata(random.Random())}


def test_readings_that_do_not_compress_get_several_blocks():
    batches = list(rounds(1, 100, lambda rng: {"image": rng.randbytes(6000).hex()}))

    blocks = blocks_of_span(batches)

    assert max(map(len, blocks)) <= topic_blocks.MAX_STORED_BYTES
    sent = [json.loads(batch.payloads[0]) for batch in batches]
    assert [content for block in blocks for content in Block(block).contents()] == sent


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("sensors", "interval_s", "make", "stored_rounds"),
    [
        (60, 300, numbers, 4),
        (10, 300, numbers, 60),
        (60, 3600, numbers, 48),
        (10, 300, with_ids, 12),
        (5, 300, with_metadata, 144),
    ],
)
def test_the_estimate_is_within_a_factor_of_one_and_a_half(tmp_path, sensors, interval_s, make, stored_rounds):
    harness = StorageHarness(filesystem=DISK, directory=tmp_path / "data")
    harness.open([LogSettings("air")])
    for batch in rounds(sensors, stored_rounds, make, interval_s):
        harness.log("air").append(batch.topics, batch.flags, batch.properties, batch.payloads)
        harness.settle()
    harness.close()
    day_bytes = sum(map(len, blocks_of_span(rounds(sensors, 86_400 // interval_s, make, interval_s))))

    estimate = bytes_per_ms(look_at(tmp_path / "data").logs["air"], TIMED, DAY_MS) * DAY_MS

    assert 1 / 1.5 < estimate / day_bytes < 1.5
