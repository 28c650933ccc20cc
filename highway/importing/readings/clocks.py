"""Read the time of day in a timestamp, by the same rules with and without --time-format."""

import re
from contextlib import suppress
from datetime import date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from itertools import product
from typing import NamedTuple

from highway.readings.time_patterns import with_leading_zeros

from .zones import zone_or_abbreviation

# A date and time, and its zone abbreviation, if any. The datetime is aware only if the text has UTC or an offset.
type Timestamp = tuple[datetime, str | None]

CLOCK = re.compile(
    r"(?P<hour>\d\d?)[:.](?P<minute>\d\d)(?:[:.](?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"\s*(?:(?P<half>[ap](?:\.?m\.?)?)(?=[^a-z]|z?$|utc|gmt))?"  # the P of PST doesn't mean PM
    r"\s*(?P<zone>(?:[a-z]{1,5})? ?(?:[+-][\d:]{1,5})?)",
    re.IGNORECASE,
)
_HALF = re.compile(r"[ap]\.m\.?|[ap]m?", re.IGNORECASE)
_WORD = re.compile(r"UTC|GMT|[a-z]+?(?=UTC|GMT|[^a-z]|$)", re.IGNORECASE)
_OFFSET = re.compile(r"(?:(?:UTC|GMT) ?)?[+-][\d:]{1,5}", re.IGNORECASE)
_ISO_HOUR_24 = re.compile(r"(?<=\d[T ])24")
_CODE = re.compile("%.")
_MAX_CANDIDATES = 8  # limits the work for a long cell that is no timestamp
_CACHED = 4096


class TimeOfDay(NamedTuple):
    """A time of day from 00:00 to 24:00, with its zone or zone abbreviation if the text has one."""

    since_midnight: timedelta
    zone: tzinfo | None
    abbreviation: str | None

    def on(self, day: date) -> Timestamp:
        return datetime.combine(day, time(), self.zone) + self.since_midnight, self.abbreviation


@lru_cache(_CACHED)
def read_clock(text: str) -> TimeOfDay:
    """Parse a text that matches `CLOCK`. Raises ValueError."""
    found = CLOCK.fullmatch(text)
    assert found is not None
    second = float(f"{found['second'] or 0}.{found['fraction'] or 0}")
    return _clock(int(found["hour"]), int(found["minute"]), second, found["half"] or "", found["zone"])


def _clock(hour: int, minute: int, second: float, half: str, zone: str) -> TimeOfDay:
    """Combine the parts of a time of day. `half` is a spelling of AM or PM, or empty. Raises ValueError."""
    is_pm = half.lower().startswith("p")
    if half and hour <= 12:
        hour = hour % 12 + (12 if is_pm else 0)
    elif half and hour < 24 and not is_pm:
        raise ValueError("the hour contradicts AM")
    since_midnight = timedelta(hours=hour, minutes=minute, seconds=second)
    if minute >= 60 or second >= 60 or since_midnight > timedelta(days=1):  # meters end a day with 24:00
        raise ValueError("the time of day is out of range")
    return TimeOfDay(since_midnight, *zone_or_abbreviation(zone))


def read_iso(text: str) -> Timestamp:
    """Parse an ISO 8601 timestamp, including 24:00. Raises ValueError."""
    text, replaced = _ISO_HOUR_24.subn("00", text)
    moment = datetime.fromisoformat(text)
    return _completed(moment, 24) if replaced else (moment, None)


def read_with_pattern(text: str, pattern: str) -> Timestamp:
    """Parse a timestamp with a `strptime` pattern. Raises ValueError.

    `strptime` rejects `24:00` and `1:30p`, ignores %p beside %H, and discards %Z. This function therefore replaces
    those codes in the pattern with candidate literals (24, or an AM/PM or zone found in the text) until `strptime`
    succeeds. It then applies the meaning of the literals itself.
    """
    text = with_leading_zeros(text, pattern)
    if "%p" not in pattern and "%Z" not in pattern:
        with suppress(ValueError):  # the search below gives the same result, but takes twice as long
            return datetime.strptime(text, pattern), None  # noqa: DTZ007  `FileZone` adds the zone
    codes = _CODE.findall(pattern)
    halves = _candidates(_HALF, text) if "%p" in codes else [""]
    zones = _candidates(_WORD, text) + _candidates(_OFFSET, text) if "%Z" in codes else [""]
    for is_hour_24, half, zone in product((False, True), halves, zones):
        literal = _with_literals(pattern, "24" if is_hour_24 else "%H", half, zone)
        try:
            moment = datetime.strptime(text, literal)  # noqa: DTZ007  `FileZone` adds the zone
        except ValueError:
            continue
        return _completed(moment, 24 if is_hour_24 else moment.hour, half, zone)
    raise ValueError(text)


def _candidates(part: re.Pattern[str], text: str) -> list[str]:
    """Return the last matches of `part` in reverse order, because AM, PM and zones usually end a timestamp."""
    return part.findall(text)[::-1][:_MAX_CANDIDATES]


@lru_cache(_CACHED)
def _with_literals(pattern: str, hour: str, half: str, zone: str) -> str:
    replacements = {"%H": hour, "%I": hour if half else "%I", "%X": f"{hour}:%M:%S", "%p": half, "%Z": zone}
    return _CODE.sub(lambda code: replacements.get(code[0], code[0]), pattern)


def _completed(moment: datetime, hour: int, half: str = "", zone: str = "") -> Timestamp:
    """Add the parts that the standard library didn't parse to `moment`. An offset in `moment` wins over `zone`."""
    clock = _clock(hour, moment.minute, moment.second + moment.microsecond / 1e6, half, "" if moment.tzinfo else zone)
    return TimeOfDay(clock.since_midnight, moment.tzinfo or clock.zone, clock.abbreviation).on(moment.date())
