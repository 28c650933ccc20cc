"""Messages with several readings, and times in the format of a topic entry."""

import json
from datetime import datetime

import pytest

from highway.descriptions import Description
from highway.exporting.rows import parse_columns
from highway.readings import batched_readings
from highway.readings.decoding import Decoder, as_columns, parse_payload, units_of

ARRIVAL_MS = 1_790_000_000_000
SENML = Description(time_field="bt", time_format="s", readings="senml")


def readings(content, description, *fields, arrival_ms=ARRIVAL_MS):
    """Return the time of each reading, in ms after the arrival, and its values."""
    decoder, found = Decoder(parse_columns(fields), description=description), []
    for part in batched_readings.split(
        as_columns([(0, 0, arrival_ms, b"a", b"", json.dumps(content).encode())]), description
    ):
        times, values = decoder.decode(part)
        found += zip([time_ms - arrival_ms for time_ms in times], *values, strict=True)
    return found


@pytest.mark.parametrize(
    ("path", "content", "field", "values"),
    [
        (".", [{"v": 1}, {"v": 2}], "v", [1, 2]),
        ("list", {"v": 7, "list": [{}, {"v": 2}]}, "v", [7, 2]),
        ("a.list", {"a": {"id": "x", "list": [1, 2]}}, "a", [{"id": "x"}] * 2),
        ("list", {"list": [1, 2]}, "value", [1, 2]),
        ("list", {"list": [[0, 1], [0, 2]]}, "1", [1, 2]),
        ("list", {"list": []}, "v", []),
        ("list", {"v": 1}, "v", [1]),
    ],
)
def test_each_item_is_a_reading_with_the_fields_beside_the_list(path, content, field, values):
    assert readings(content, Description(readings=path), field) == [(0, value) for value in values]


def test_a_message_that_would_grow_too_much_stays_whole(monkeypatch):
    monkeypatch.setattr(batched_readings, "MAX_BYTES", 10_000)
    content = {"note": "x" * 2000, "list": [1] * 10}
    assert readings(content, Description(readings="list"), "list") == [(0, [1] * 10)]


def test_senml_has_a_reading_for_each_time_and_device():
    pack = [
        {"bn": "a/", "bt": ARRIVAL_MS / 1000 - 60, "bv": 20, "n": "temp", "v": 1},
        {"n": "temp", "v": 2, "t": 0.5},
        {"n": "open", "vb": True},
        {"bn": "b/", "n": "temp", "v": 3},
        {"bt": 0, "bv": 0, "n": "temp", "v": 4, "t": -5},  # five seconds before it was sent
        {"n": "temp", "v": 5},
        {"n": "temp", "v": 6},
    ]
    assert readings(pack, SENML, "temp", "a/open") == [
        (-60_000, 21, True),
        (-59_500, 22, None),
        (-60_000, 23, None),
        (-5000, 4, None),
        (0, 5, None),
        (0, 6, None),
    ]


def test_senml_may_have_the_integer_labels_of_cbor():
    pack = [
        {-1: 10, -2: "a/", -3: ARRIVAL_MS / 1000 - 60, -4: "Cel", -5: 20, -6: 100, 0: "temp", 2: 1, 7: 30},
        {0: "temp", 1: "K", 2: 274},
        {0: "mode", 3: "eco"},
        {0: "open", 4: True},
        {0: "energy", 5: 7},
        {0: "raw", 8: "aGkh"},
        {0: "temp", 1: "Cel", 2: 2, 6: 5},
    ]
    assert readings(pack, SENML, "a/temp", "temp_K", "mode", "open", "energy", "raw") == [
        (-60_000, 21, 294, "eco", True, 107, "aGkh"),
        (-55_000, 22, None, None, None, None, None),
    ]


@pytest.mark.parametrize(("version", "description"), [(10, Description()), (11, SENML)])
def test_integer_keys_stay_keys_without_readings_senml_or_in_a_later_version(version, description):
    assert readings([{-1: version, 0: "temp", 2: 5}], description, "temp", "0.2") == [(0, None, 5)]


def test_a_senml_name_comes_before_an_index():
    pack = [{"bn": "adc/", "n": "1", "v": 1.5}, {"n": "0", "v": 2.5}]
    assert readings(pack, SENML, "0", "1", "0.v") == [(0, 2.5, 1.5, 1.5)]


def test_senml_values_with_one_name_and_different_units_are_not_mixed():
    pack = [{"bn": "dev", "bu": "%RH", "v": 40}, {"u": "lat", "v": 60.1}, {"t": -1, "v": 41}]
    assert readings(pack, SENML, "dev", "lat") == [(0, 40, 60.1), (-1000, 41, None)]
    assert units_of(parse_payload(b'[{"bu":"Cel","n":"a","v":1},{"n":"b","u":"V","v":1}]'), SENML) == {
        "a": "Cel",
        "b": "V",
    }


@pytest.mark.parametrize(
    ("value", "form", "arrival", "expected"),
    [
        ("01.07.2025 12:00", "%d.%m.%Y %H:%M", "2025-08-01T00:00Z", "2025-07-01T10:00Z"),
        (202501011200, "%Y%m%d%H%M", "2025-08-01T00:00Z", "2025-01-01T11:00Z"),
        ("2025-01-01T12:00+00:00", None, "2025-08-01T00:00Z", "2025-01-01T12:00Z"),
        ("2025-10-26 02:30", "iso8601", "2025-10-26T00:30:01Z", "2025-10-26T00:30Z"),
        ("2025-10-26 02:30", "iso8601", "2025-10-26T01:30:01Z", "2025-10-26T01:30Z"),
        (1735732800000000, "us", "2025-08-01T00:00Z", "2025-01-01T12:00Z"),
        (1735732800, "ms", "2025-08-01T00:00Z", "2025-08-01T00:00Z"),
        ("0001-01-01", None, "2025-08-01T00:00Z", "2025-08-01T00:00Z"),
    ],
)
def test_a_time_is_read_in_its_format_and_zone(value, form, arrival, expected):
    arrival_ms, expected_ms = (round(datetime.fromisoformat(text).timestamp() * 1000) for text in (arrival, expected))
    description = Description(time_field="ts", time_format=form, time_zone="Europe/Berlin")
    assert readings({"ts": value}, description, arrival_ms=arrival_ms) == [(expected_ms - arrival_ms,)]


@pytest.mark.parametrize("description", [SENML, Description()])
@pytest.mark.parametrize(
    "pack",
    [
        [{"bs": 7000, "n": "power", "u": "W", "v": 230.5, "s": 654}],
        [{"bu": "W", "n": "power", "s": 7654}, {"n": "power", "v": 230.5}],
    ],
)
def test_a_senml_sum_beside_a_value_is_a_field_of_its_own(pack, description):
    assert readings(pack, description, "power", "power_sum") == [(0, 230.5, 7654)]
    assert units_of(pack, description) == {"power": "W", "power_sum": "W*s"}


@pytest.mark.parametrize(("sent", "unit"), [("W", "W*s"), ("l/s", "l")])
def test_a_lone_senml_sum_keeps_its_name_and_has_the_unit_times_seconds(sent, unit):
    message = 0, 0, ARRIVAL_MS, b"a", b"", json.dumps([{"n": "total", "u": sent, "s": 5}]).encode()
    (part,) = batched_readings.split(as_columns([message]), SENML)
    assert units_of(parse_payload(part.payloads[0]), SENML) == {"total": unit}


@pytest.mark.parametrize(("levels", "values"), [(1000, [5]), (1001, [None]), (100_000, [None])])
def test_json_beyond_the_depth_limit_is_unreadable(levels, values):
    payload = b'{"v": 5, "text": "[[", "x": %b%b}' % (b"[" * (levels - 1), b"]" * (levels - 1))
    decoder = Decoder(parse_columns(["v"]))
    assert decoder.decode(as_columns([(0, 0, ARRIVAL_MS, b"a", b"", payload)])).values == [values]
    assert ("nested too deeply" in decoder.take_faults()[1]) == (values == [None])
