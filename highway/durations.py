"""The grammar of durations, for the configuration, the command line, HTTP parameters and replay filters.

A duration is one or more numbers with units, from the largest unit to the smallest: `90s`, `1h30m`, `1.5h`, `7 days`.
A month has 30 days, and a year has 365. Ambiguous forms are refused: `90`, `1M`, `1:30:00`, `1.500s`.

The dashboard parses no durations. It passes the text to the API, which answers in milliseconds.
"""

import re
from fractions import Fraction

# The short spellings, which the JSON Schema offers to editors. `parse_duration` accepts more.
SCHEMA_PATTERN = "([0-9]{1,12}(ms|mo|[smhdwy]))+"

# From large to small, as in 1d12h.
_DURATION_UNITS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_MONTH_MS, _YEAR_MS = 30 * 86_400_000, 365 * 86_400_000  # whole days, because the output has no larger unit
_TIME_WORDS = {
    1: "ms msec millisecond milliseconds",
    1000: "s sec secs second seconds",
    60_000: "m min mins minute minutes",
    3_600_000: "h hr hrs hour hours",
    86_400_000: "d day days",
    604_800_000: "w week weeks",
    _MONTH_MS: "mo mos mon mons month months",
    _YEAR_MS: "y yr yrs year years",
}
_MILLISECONDS = {word: length for length, words in _TIME_WORDS.items() for word in words.split()}

# In many countries, 1.500 is fifteen hundred.
_NUMBER = r"(?![1-9]\d{0,2}\.\d{3}\D)\d{1,19}(?:\.\d{1,9})?"
AMOUNT = re.compile(rf"({_NUMBER})[ \xa0]*([A-Za-z]+)", re.ASCII)  # a number and its unit; sizes use it too
_DURATION = re.compile(rf"(?:{AMOUNT.pattern} *){{1,6}}", re.ASCII)


def form_error(value: object, form: str) -> ValueError:
    """Return the error for a value that doesn't have a form. A list or section isn't shown: it may hold a secret."""
    return ValueError(f"{'this' if isinstance(value, dict | list) else repr(str(value))} is not {form}")


def milliseconds_of(unit: str) -> int:
    """Return the length of a unit of time, or 0. Other tools read `M` as a month."""
    return 0 if unit == "M" else _MILLISECONDS.get(unit.lower(), 0)


def parse_duration(text: object) -> int:
    """Return a duration in milliseconds. Raises ValueError for other texts."""
    form = "a duration: write a number with ms, s, m (minutes), h, d, mo or y, such as 30s, 1h30m, 7d or 18mo"
    if not _DURATION.fullmatch(str(text)):
        raise form_error(text, form)
    parts = [(Fraction(number), milliseconds_of(unit)) for number, unit in AMOUNT.findall(str(text))]
    lengths = [length for _, length in parts]
    total = sum(number * length for number, length in parts)
    if 0 in lengths or lengths != sorted(set(lengths), reverse=True) or total != int(total):
        raise form_error(text, form)
    return int(total)


def has_months_or_years(duration: str) -> bool:
    """Return whether a valid duration has a unit whose length differs from that in the calendar."""
    return any(milliseconds_of(unit) >= _MONTH_MS for _, unit in AMOUNT.findall(duration))


def format_duration(milliseconds: int) -> str:
    """Return the shortest text that `parse_duration` converts to `milliseconds`."""
    parts = []
    for unit, size in _DURATION_UNITS.items():
        number, milliseconds = divmod(milliseconds, size)
        if number:
            parts.append(f"{number}{unit}")
    return "".join(parts) or "0s"
