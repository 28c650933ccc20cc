import pytest
from hypothesis import given, strategies as st

from highway.config.files.units import (
    format_byte_rate,
    format_duration,
    format_rate,
    format_size,
    parse_byte_rate,
    parse_duration,
    parse_rate,
    parse_size,
)


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [
        ("0s", 0),
        ("1ms", 1),
        ("100ms", 100),
        ("30s", 30_000),
        ("15m", 900_000),
        ("2h", 7_200_000),
        ("7d", 604_800_000),
        ("7 days", 604_800_000),
        ("7D", 604_800_000),
        ("1 Week", 604_800_000),
        ("1.5h", 5_400_000),
        ("1 hour 30 min", 5_400_000),
        ("1h30m", 5_400_000),
        ("1d12h30m15s250ms", 131_415_250),
    ],
)
def test_durations_are_parsed(text, milliseconds):
    assert parse_duration(text) == milliseconds


@pytest.mark.parametrize(
    ("texts", "output"),
    [
        (["10y", "10 years", "10Y", "10 yrs"], "3650d"),
        (["18mo", "18 months", "18 Months"], "540d"),
        (["1y6mo", "1 year 6 months"], "545d"),
        (["1.5 years"], "547d12h"),
        (["18m"], "18m"),
    ],
)
def test_months_and_years_are_written_as_days(texts, output):
    assert {format_duration(parse_duration(text)) for text in texts} == {output}


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0B", 0),
        ("512B", 512),
        ("64KiB", 65_536),
        ("64MiB", 67_108_864),
        ("10GB", 10**10),
        ("1.5GB", 1_500_000_000),
        ("0.125 GiB", 2**27),
        ("64mb", 64_000_000),
        ("1 kB", 1000),
        ("1TiB", 2**40),
    ],
)
def test_sizes_are_parsed(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize(
    "value",
    [
        7,
        "1_000",
        "1.5",
        -1,
        "-1s",
        "1:30:00",
        ".inf",
        "1e6",
        "1M",
        "6mo1y",
        "1,5h",
        "1.500s",
        "0.5ms",
        "30m1h",
        "1h1h",
        "",
        True,
        None,
        [],
    ],
)
def test_an_invalid_duration_is_refused(value):
    with pytest.raises(ValueError, match=r"is not a duration: write a number with ms, s, m \(minutes\), h, d, mo or y"):
        parse_duration(value)


@pytest.mark.parametrize("value", [1024, "1_000", "1e6", "64M", "64Mb", "64XB", -5, "1.500GB", "1,5GB", "GiB", False])
def test_an_invalid_size_is_refused(value):
    with pytest.raises(ValueError, match=r"is not a size: write a number with B, KiB"):
        parse_size(value)


@pytest.mark.slow
@given(st.integers(0, 10**12))
def test_formatted_durations_can_be_parsed(milliseconds):
    assert parse_duration(format_duration(milliseconds)) == milliseconds


@pytest.mark.slow
@given(st.integers(0, 2**50))
def test_formatted_sizes_can_be_parsed(size):
    assert parse_size(format_size(size)) == size


@pytest.mark.slow
@given(st.text(max_size=20) | st.integers() | st.booleans() | st.none())
def test_any_value_is_a_number_or_raises_a_value_error(value):
    for parse in (parse_duration, parse_size):
        try:
            number = parse(value)
        except ValueError:
            continue
        assert number >= 0


def test_the_shortest_form_is_used():
    assert format_duration(0) == "0s"
    assert format_duration(90_000) == "1m30s"
    assert format_size(64 * 2**20) == "64MiB"
    assert format_size(1000) == "1000B"
    assert format_size(0) == "0B"


@pytest.mark.parametrize("text", ["1000/s", "300/m", "1/h"])
def test_rates_are_parsed(text):
    assert format_rate(parse_rate(text)) == text


@pytest.mark.parametrize(("text", "amount"), [("64KiB/s", 65_536), ("1GiB/h", 2**30)])
def test_rates_of_bytes_are_parsed(text, amount):
    assert parse_byte_rate(text).amount == amount
    assert format_byte_rate(parse_byte_rate(text)) == text


@pytest.mark.parametrize("text", [1000, "1000/d", "1e3/s", "-1/s", None])
def test_an_invalid_rate_is_refused(text):
    with pytest.raises(ValueError, match="is not a rate: write a number for each s, m or h"):
        parse_rate(text)


def test_a_rate_of_bytes_needs_its_unit():
    with pytest.raises(ValueError, match="'1000' is not a size"):
        parse_byte_rate("1000/s")
