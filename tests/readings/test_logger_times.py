"""Times without leading zeros, and zones without summer time."""

import re
from datetime import UTC, datetime, timedelta

import pytest

from highway.config.sources import Source
from highway.errors import ConfigError
from highway.importing.readings.clocks import read_with_pattern
from highway.readings.times import to_time_ms, zone_named

DAY = datetime(2024, 4, 29, tzinfo=UTC)  # day 120


def assert_read_as(text, pattern, expected):
    imported, _ = read_with_pattern(text, pattern)
    assert imported.replace(tzinfo=imported.tzinfo or UTC) == expected, text
    assert to_time_ms(text, pattern) == expected.timestamp() * 1000, text


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("separator", " ,;\tT_-/.:")
@pytest.mark.parametrize("codes", ["%H%M", "%H%M%S"])
def test_every_minute_of_a_day_is_read_with_and_without_leading_zeros(codes, separator):
    pattern = separator.join(["%Y", "%j", codes])
    for minute in range(24 * 60 + 1):
        second = minute * 7 % 60 if "%S" in codes else 0
        clock = f"{minute // 60:02}{minute % 60:02}{second:02}"[: len(codes)]
        for written in {clock, str(int(clock))}:
            text = separator.join(["2024", "120", written])
            assert_read_as(text, pattern, DAY + timedelta(minutes=minute, seconds=second))


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("100 29.4.2024", "%H%M %d.%m.%Y"),
        ("29 Apr 2024   100", "%d %b %Y %H%M"),
        ("20240429T100Z", "%Y%m%dT%H%MZ"),
        ("20240429 200+01:00", "%Y%m%d %H%M%z"),
        ("20240429+01:00 200", "%Y%m%d%z %H%M"),
        ("290424,10000.00", "%d%m%y,%H%M%S.%f"),
        ("4/29/24 100 AM", "%m/%d/%y %I%M %p"),
        ("202404290100", "%Y%m%d%H%M"),
    ],
)
def test_the_time_of_day_is_found_anywhere_in_a_timestamp(text, pattern):
    assert_read_as(text, pattern, DAY + timedelta(hours=1))


@pytest.mark.parametrize("clock", ["", "60", "99", "160", "2360", "2401", "2500", "10000", "1:00"])
def test_a_number_that_is_no_time_of_day_is_refused(clock):
    assert to_time_ms(f"2024 120 {clock}", "%Y %j %H%M") is None
    with pytest.raises(ValueError, match=r"2024 120|out of range"):
        read_with_pattern(f"2024 120 {clock}", "%Y %j %H%M")


@pytest.fixture
def stored_zone(tmp_path):
    def load(written):
        path = tmp_path / "c.yaml"
        path.write_text(f"topics:\n  - topic: a\n    time_field: at\n    time_zone: {written}\n", "utf-8")
        return Source(path, environ={}).load().file.topics[0].description().time_zone

    return load


def offsets_in_hours(name):
    months = (datetime(2025, month, 1, tzinfo=zone_named(name)) for month in (1, 7))
    return {month.utcoffset() / timedelta(hours=1) for month in months}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["Europe", "Europe/Atlantis", "__init__/a", "a/" * 2000 + "a"], ids=lambda name: name[:15]
)
def test_a_name_that_neither_the_system_nor_the_library_has_gets_advice(name):
    with pytest.raises(ValueError, match="not a known time zone: write it as Europe/Berlin"):
        zone_named(name)


def test_whole_hours_are_stored_as_a_name_with_that_offset(stored_zone):
    assert stored_zone("+01:00") == "Etc/GMT-1"
    assert stored_zone("GMT+0") == "GMT+0"
    for hours in range(-12, 15):
        assert offsets_in_hours(stored_zone(f"{hours:+03}:00")) == {hours}


@pytest.mark.parametrize(
    ("written", "hours"),
    [
        *[("UTC+1", 1), ("GMT-05:00", -5), ('"+1000"', 10), ("01:00", 1), ("\u221203:00", -3), ("utc +10", 10)],
        *[("-09:30", -9.5), ("+03:30", 3.5), ("+04:30", 4.5), ("UTC+5:30", 5.5), ("+05:45", 5.75), ("+06:30", 6.5)],
        *[("+08:45", 8.75), ("+09:30", 9.5)],
    ],
)
def test_the_advice_for_a_refused_offset_gives_that_offset_all_year(stored_zone, written, hours):
    with pytest.raises(ConfigError, match=r"c\.yaml:4:") as refused:
        stored_zone(written)
    advised = re.search(r"write ([^ ,]+)", str(refused.value))[1]
    assert offsets_in_hours(stored_zone(advised)) == {hours}


@pytest.mark.parametrize(
    ("written", "advice"),
    [("-03:30", "set the device to UTC"), ("+15:00", "no zone has"), ("600", "in quotes"), ("+1", '"+01:00"')],
)
def test_other_offsets_get_advice_without_a_region(stored_zone, written, advice):
    with pytest.raises(ConfigError, match=r"c\.yaml:4:") as refused:
        stored_zone(written)
    assert advice in str(refused.value)
    assert "Berlin" not in str(refused.value)
