"""Read numbers as people and spreadsheets write them: `21.5`, `21,5`, `1.234,5` and `1 234.5`."""

import re

from highway.readings.values import to_number

POINT = "."
COMMA = ","

_MINUS_SIGN = "\u2212"
_GROUPING = " '\u2019\u00a0\u2009\u202f"  # thousands separators other than the point and the comma


def _pattern(decimal: str, grouping: str) -> re.Pattern[str]:
    whole = rf"(?:\d*|[1-9]\d{{0,2}}(?:[{grouping}{_GROUPING}]\d{{3}})+)"
    return re.compile(rf"[-+{_MINUS_SIGN}]?{whole}(?:[{decimal}]\d*)?(?:[eE][-+]?\d+)?", re.ASCII)


def _translation(decimal: str, grouping: str) -> dict[int, int | None]:
    return str.maketrans(decimal + _MINUS_SIGN, ".-", grouping + _GROUPING)


_PATTERNS = {POINT: _pattern(POINT, COMMA), COMMA: _pattern(COMMA, POINT)}
_TRANSLATIONS = {POINT: _translation(POINT, COMMA), COMMA: _translation(COMMA, POINT)}


def numbers_in(text: str) -> dict[str, int | float]:
    """Return a text's value for each decimal mark that fits it: `1,234` gives {".": 1234, ",": 1.234}."""
    numbers = {}
    for mark, pattern in _PATTERNS.items():
        if pattern.fullmatch(text) and (number := to_number(text.translate(_TRANSLATIONS[mark]))) is not None:
            numbers[mark] = number
    return numbers
