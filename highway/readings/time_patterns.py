"""Read timestamps with `strptime` patterns, in the forms that data loggers write.

A logger may store the time of day as a number, so 01:00 is `100`. With `%H%M`, `strptime` would take that for 10:00.
"""

import re
from datetime import UTC, datetime, time, timedelta
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

_COMPACT_CLOCK = re.compile("%[HI]%M(%S)?")
_NUMBER = re.compile("[0-9]+")
_ANY_TIME = datetime(2031, 11, 23, tzinfo=UTC)


class _ClockPlace(NamedTuple):
    """Which of the numbers in a timestamp is the time of day."""

    number: int  # an index; if negative, it counts from the end
    digits: int  # including the leading zeros


def read_time(text: str, pattern: str) -> datetime:
    """Parse like `strptime`, but accept omitted leading zeros, and 24:00 for the end of a day. Raises ValueError."""
    text = with_leading_zeros(text, pattern)
    try:
        return datetime.strptime(text, pattern)  # noqa: DTZ007  the caller adds the zone
    except ValueError:
        day = datetime.strptime(text, pattern.replace("%H", "24"))  # noqa: DTZ007  as above
        if day.time() != time.min:
            raise
        return day + timedelta(days=1)


def has_compact_clock(pattern: str) -> bool:
    """Return whether a pattern has the time of day as a number of its own, as in `%Y %j %H%M`."""
    return _clock_place(pattern) is not None


def with_leading_zeros(text: str, pattern: str) -> str:
    """Return a timestamp in which the number for `%H%M` or `%H%M%S` has all its digits."""
    place = _clock_place(pattern)
    if place is None:
        return text
    # A code has at most three numbers, so the limit affects only a long text that can't match the pattern.
    numbers = list(islice(_NUMBER.finditer(text), 3 * len(pattern)))
    if not -len(numbers) <= place.number < len(numbers):
        return text
    clock = numbers[place.number]
    return text[: clock.start()] + clock[0].zfill(place.digits) + text[clock.end() :]


@lru_cache(256)
def _clock_place(pattern: str) -> _ClockPlace | None:
    clock = _COMPACT_CLOCK.search(pattern)
    if clock is None:
        return None
    codes_before = pattern[: clock.start()]
    before = _ANY_TIME.strftime(codes_before)
    after = _ANY_TIME.strftime(pattern[clock.end() :])
    if before[-1:].isdigit() or after[:1].isdigit():
        return None  # without a separator, nothing shows which digits belong to the time of day
    digits = len(_ANY_TIME.strftime(clock[0]))
    if "%z" in codes_before.lower():  # a zone has no number in `Z`, but two in `+01:00`
        return _ClockPlace(-1 - len(_NUMBER.findall(after)), digits)
    return _ClockPlace(len(_NUMBER.findall(before)), digits)
