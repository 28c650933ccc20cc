"""The grammar of durations, for the configuration, the command line, HTTP parameters and replay filters.

A duration is one or more numbers with units, from the largest unit to the smallest: `90s`, `1h30m`, `1.5h`, `7 days`.
A month has 30 days, and a year has 365. Ambiguous forms are refused: `90`, `1M`, `1:30:00`, `1.500s`.

The dashboard parses no durations. It passes the text to the API, which answers in milliseconds.
"""

import re
from fractions import Fraction

# The short spellings, which the JSON Schema offers to editors. `parse_duration` accepts more.
SCHEMA_PATTERN = "([0-9]{1,12}(ms|mo|[smhdwy]))+"

# The units that `format_duration` writes, in milliseconds. The largest must come first, as in 1d12h.
_DURATION_UNITS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
# A month and a year are whole numbers of days, because days are the largest unit that `format_duration` writes.
_MONTH_MS, _YEAR_MS = 30 * 86_400_000, 365 * 86_400_000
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

# The lookahead rejects ambiguous numbers such as 1.500, which means fifteen hundred in many countries.
_NUMBER = r"(?![1-9]\d{0,2}\.\d{3}\D)\d{1,19}(?:\.\d{1,9})?"
# Matches a number and its unit; also used to parse sizes.
AMOUNT = re.compile(rf"({_NUMBER})[ \xa0]*([A-Za-z]+)", re.ASCII)
_DURATION = re.compile(rf"(?:{AMOUNT.pattern} *){{1,6}}", re.ASCII)


def form_error(value: object, form: str) -> ValueError:
    """Return the error "<value> is not <form>". A list or mapping isn't quoted, because it may contain a secret."""
    return ValueError(f"{'this' if isinstance(value, dict | list) else repr(str(value))} is not {form}")


def milliseconds_of(unit: str) -> int:
    """Return a time unit's length in milliseconds, or 0 if it is unknown.

    `M` counts as unknown, because it could mean minutes or months.
    """
    return 0 if unit == "M" else _MILLISECONDS.get(unit.lower(), 0)


def parse_duration(text: object) -> int:
    """Parse a duration such as `1h30m`, and return it in milliseconds. Raises ValueError if the text is invalid."""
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
    """Return whether a valid duration uses months or years, whose fixed lengths only approximate the calendar."""
    return any(milliseconds_of(unit) >= _MONTH_MS for _, unit in AMOUNT.findall(duration))


def format_duration(milliseconds: int) -> str:
    """Format a duration exactly, with units from days down to milliseconds, such as `1d12h`."""
    parts = []
    for unit, size in _DURATION_UNITS.items():
        number, milliseconds = divmod(milliseconds, size)
        if number:
            parts.append(f"{number}{unit}")
    return "".join(parts) or "0s"
