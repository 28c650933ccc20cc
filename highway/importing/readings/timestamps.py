"""Read the timestamps of a file. Ambiguous dates are refused, and missing parts are never filled in from today's date.

A general date parser decides for each value alone, so it reads 12/03 and 13/03 of one file in different orders. Here a
file has one order of day, month and year: the only one in which all its dates exist and aren't in the future. Dates
with dots have their own rule; see `_orders_with_dots`.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, timedelta
from functools import lru_cache
from itertools import pairwise

from highway.foundations.log_lines import moment_at
from highway.readings.time_patterns import has_compact_clock
from highway.readings.times import ISO_8601, UNITS_PER_S, to_time_ms

from .clocks import CLOCK, Timestamp, read_clock, read_iso, read_with_pattern
from .table import UnusableFileError, quoted

_WEEKDAY = r"(?:(?P<weekday>(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*),? )?"
_DAY = r"(?:\d{1,4}|[a-z]{3,9})(?:[-./] ?| )(?:\d\d?|[a-z]{3,9})(?:[-./,] ?| )(?:\d{4}|\d\d?)"
# Spreadsheets and databases append this time of day to a plain date.
_MIDNIGHT = r"(?:[ T](?:00?:00(?::00)?|12:00(?::00)? AM))"
_DATE_AND_CLOCK = re.compile(
    rf"{_WEEKDAY}(?P<day>{_DAY})(?:{_MIDNIGHT}?(?:,?\s+|[T_])(?P<clock>{CLOCK.pattern}))?", re.IGNORECASE
)
_COMPACT = re.compile(r"((?:19|20)\d\d[01]\d[0-3]\d)(?:[T _]?(\d\d:?\d\d(?::?\d\d)?(?:Z|[+-][\d:]+)?))?")
_ISO = re.compile(r"\d{4}-\d\d-\d\d[T ](?!24)\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?")
# A spreadsheet's day number. It can't be imported, because the file doesn't say whether it counts from 1900 or 1904.
_SERIAL_DAY = re.compile(r"[34]\d{4}([.,]\d+)?")
_PARTS = re.compile(r"[^-./, ]+")

# Patterns for the three parts of a date. Those in _CERTAIN are unambiguous, but an all-numeric date may fit several
# _ORDERS.
_CERTAIN = ("%Y %m %d", "%Y %b %d", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%d %b %y", "%b %d %y")
_DAY_FIRST = "day first"
_ORDERS = {_DAY_FIRST: ("%d %m %Y", "%d %m %y"), "month first": ("%m %d %Y", "%m %d %y"), "year first": ("%y %m %d",)}
_LOGGING_INTERVAL = timedelta(hours=6)  # rows at most this far apart count as consecutive readings of a logger
_CACHED = 4096


def has_date(text: str) -> bool:
    """Return whether a text looks like a date or a timestamp."""
    return is_calendar_date(text) or to_time_ms(text) is not None


def is_calendar_date(text: str) -> bool:
    """Like `has_date`, but False for Unix times, which look like any large number."""
    return bool(_DATE_AND_CLOCK.fullmatch(text) or _COMPACT.fullmatch(text))


def is_day(text: str) -> bool:
    """Return whether a text looks like a date without a time of day."""
    if found := _DATE_AND_CLOCK.fullmatch(text):
        return found["clock"] is None
    return is_calendar_date(text) and len(text) == len("YYYYMMDD")


def is_midnight(text: str) -> bool:
    """Return whether a text looks like a date with the time 00:00 and no zone."""
    return re.fullmatch(_DAY + _MIDNIGHT, text, re.IGNORECASE) is not None


def is_clock(text: str) -> bool:
    """Return whether a text looks like a time of day without a date."""
    return ":" in text and CLOCK.fullmatch(text) is not None


class Timestamps:
    """Reads the timestamps in one file."""

    def __init__(
        self, chosen_format: str | None, entry_format: str | None, all_texts: Callable[[], Iterable[str]], today: date
    ) -> None:
        """If `chosen_format` (--time-format) is set, no other format is tried.

        Otherwise, the topic entry's `entry_format` is tried after the usual formats, because it describes the device's
        messages and not the file. A format with `%H%M` is tried first, because ISO 8601 would take its `10` for 10:00.
        """
        self._chosen_format = chosen_format
        self._entry_format = entry_format
        self._all_texts = all_texts
        self._last_day = today + timedelta(days=1)  # in zones ahead of UTC, it may already be tomorrow
        self._day = lru_cache(_CACHED)(self._read_day)
        self.order: str | None = None  # a key of _ORDERS, determined at the first date that needs it

    def read(self, text: str) -> Timestamp:
        """Parse the timestamp of a row. Raises UnusableFileError."""
        if not text:
            raise UnusableFileError("the row has no time", "add it, or delete the row")
        if not self._chosen_format and self._entry_format and has_compact_clock(self._entry_format):
            with suppress(ValueError, OverflowError):
                return read_with_pattern(text, self._entry_format)
        with suppress(ValueError, OverflowError):
            return _in_format(text, self._chosen_format) if self._chosen_format else self._in_usual_format(text)
        if self._chosen_format:
            what = f"the time {quoted(text)} doesn't fit --time-format {self._chosen_format!r}"
            raise UnusableFileError(what, "correct the format or the row")
        if self._entry_format and self.order is None:
            with suppress(ValueError, OverflowError):
                return _in_format(text, self._entry_format)
        if _SERIAL_DAY.fullmatch(text):
            what = f"{quoted(text)} is no date, but may be a spreadsheet's number for one"
            raise UnusableFileError(what, "format the column as date and time, and save the file again")
        like_others = f" with the {self.order}, like the others" if self.order else ""
        hint = "correct or delete the row, or describe the times, as in --time-format '%d.%m.%Y %H:%M'"
        raise UnusableFileError(f"{quoted(text)} can't be read as a date{like_others}", hint)

    def _in_usual_format(self, text: str) -> Timestamp:
        if _ISO.fullmatch(text):  # a fast path; the next branch would give the same result
            return datetime.fromisoformat(text), None
        if found := _DATE_AND_CLOCK.fullmatch(text):
            if self.order is None and not _certain_day(found["day"]):
                self.order = self._find_order(text, found["day"])
            return read_clock(found["clock"] or "0:00").on(self._day(found["day"]))
        if found := _COMPACT.fullmatch(text):
            return read_iso(f"{found[1]}T{found[2] or '00'}")
        number = text.replace(",", ".")
        # Accept only plain digits as a Unix time. `float` would also accept 1.71E+12, which a spreadsheet has rounded.
        return _unix_time(number, None) if number.replace(".", "", 1).isdigit() else read_iso(text)

    def _read_day(self, text: str) -> date:
        day = _certain_day(text) or _day_in(text, _ORDERS[self.order or _DAY_FIRST])
        if day is None:
            raise ValueError(text)
        return day

    def _find_order(self, first_text: str, first_day: str) -> str:
        """Return the order of day, month and year that the file's dates allow.

        Raises ValueError if the first date fits no order, and UnusableFileError if several orders fit.
        """
        timestamps = filter(None, map(_DATE_AND_CLOCK.fullmatch, self._all_texts()))
        possible = _orders_with_dots(timestamps) if "." in first_day else self._fitting_orders(first_day, timestamps)
        orders = [order for order in possible if _day_in(first_day, _ORDERS[order])]
        if not orders:
            raise ValueError(first_text)
        if len(orders) == 1:
            return orders[0]
        flags = " or ".join(f"--time-format '{_format_of(first_text, order)}'" for order in orders)
        what = f"the date {quoted(first_text)} is ambiguous: it may have the {' or the '.join(orders)}"
        raise UnusableFileError(what, f"add {flags}")

    def _fitting_orders(self, first_day: str, timestamps: Iterable[re.Match[str]]) -> list[str]:
        """Return the orders of day, month and year that fit the dates, reading ahead until only one order is left."""
        orders = [order for order, patterns in _ORDERS.items() if _day_in(first_day, patterns)]
        for found in timestamps:
            # A date that fits no order is reported when its row is read.
            orders = [order for order in orders if self._fits(found["day"], order)] or orders
            if len(orders) <= 1:
                break
        return orders

    def _fits(self, text: str, order: str) -> bool:
        day = _day_in(text, _ORDERS[order])
        return day is not None and day <= self._last_day


def _orders_with_dots(timestamps: Iterable[re.Match[str]]) -> list[str]:
    """Return the possible orders of day, month and year for dates that are written with dots.

    Such dates normally have the day first, but some loggers differ: `21.04.08 23:45` is followed by `21.04.09 00:00`.
    So the two rows around the first change of date are compared. If day first doesn't put them within
    `_LOGGING_INTERVAL` of each other, the orders that do are returned in addition to day first.
    """
    for before, after in pairwise(timestamps):
        if before["day"] != after["day"]:
            close = [order for order in _ORDERS if _are_close(before, after, order)]
            return [_DAY_FIRST] if _DAY_FIRST in close else [_DAY_FIRST, *close]
    return [_DAY_FIRST]


def _are_close(before: re.Match[str], after: re.Match[str], order: str) -> bool:
    day, next_day = (_day_in(found["day"], _ORDERS[order]) for found in (before, after))
    if day is None or next_day is None:
        return False
    try:
        clock, next_clock = (read_clock(found["clock"] or "0:00").since_midnight for found in (before, after))
    except ValueError:  # an invalid time of day is reported when its row is read
        return False
    return abs(next_day - day + next_clock - clock) <= _LOGGING_INTERVAL


def _in_format(text: str, form: str) -> Timestamp:
    if form in UNITS_PER_S:
        return _unix_time(text, form)
    return read_iso(text) if form == ISO_8601 else read_with_pattern(text, form)


def _unix_time(text: str, unit: str | None) -> Timestamp:
    time_ms = to_time_ms(text, unit)
    if time_ms is None:
        raise ValueError(text)
    return moment_at(time_ms), None


def _certain_day(text: str) -> date | None:
    return _day_in(text, _CERTAIN)


@lru_cache(_CACHED)
def _day_in(text: str, patterns: tuple[str, ...]) -> date | None:
    parts = " ".join(_PARTS.findall(text))
    for pattern in patterns:
        with suppress(ValueError):
            return datetime.strptime(parts, pattern).date()  # noqa: DTZ007  a day has no zone
    return None


def _format_of(text: str, order: str) -> str:
    """Return the --time-format pattern that reads `text` with this order of day, month and year."""
    found = _DATE_AND_CLOCK.fullmatch(text)
    assert found is not None
    codes = iter(next(one for one in _ORDERS[order] if _day_in(found["day"], (one,))).split())
    replacements = {
        "weekday": "%a" if len(found["weekday"] or "") == len("Mon") else "%A",
        "day": _PARTS.sub(lambda _: next(codes), found["day"]),
        "hour": "%I" if found["half"] else "%H",
        "minute": "%M",
        "second": "%S",
        "fraction": "%f",
        "half": "%p",
        "zone": "%z" if re.fullmatch(r"Z|[+-]\d\d:?\d\d", found["zone"] or "") else "%Z",
    }
    for group, code in reversed(replacements.items()):
        if found[group]:
            text = text[: found.start(group)] + code + text[found.end(group) :]
    return text
