"""Write CSV (RFC 4180, with line feeds) so that a spreadsheet doesn't run a device's text as a formula.

The `csv` module isn't used, because it has no option to also quote cells with semicolons or tabs.
"""

import re
from collections.abc import Iterable, Sequence
from types import NoneType
from typing import Any

from highway.readings.values import to_number, to_text

_NUMBERS = (int, float)
FORMULA_SIGN = r"[=+\-@]"
_FORMULA = re.compile(rf"\s*{FORMULA_SIGN}")
NEEDS_QUOTES = re.compile(r'[",;\t\r\n]')  # some spreadsheets also split at semicolons and tabs
EMPTY_LINE = '""'  # stands for a row of one empty cell, because CSV readers skip empty lines


def encode_rows(rows: Iterable[Iterable[Any]], *, verbatim: bool = False) -> bytes:
    """Return lines of CSV. Unless `verbatim`, text that looks like a formula gets an apostrophe in front."""
    return _as_lines([encode_cell(value, verbatim=verbatim) for value in row] for row in rows)


def encode_columns(columns: Iterable[Sequence[Any]], *, verbatim: bool = False) -> bytes:
    """Return what `encode_rows` returns for the rows of these columns, but faster."""
    return _as_lines(zip(*(_cells_of(column, verbatim=verbatim) for column in columns), strict=True))


def _cells_of(column: Sequence[Any], *, verbatim: bool) -> Iterable[str]:
    kinds = set(map(type, column))
    if kinds.issubset(_NUMBERS):
        return map(str, column)
    if kinds <= {str, bool, NoneType}:  # such values tend to repeat, and no two that differ are equal, unlike 1 and 1.0
        cells = {value: encode_cell(value, verbatim=verbatim) for value in set(column)}
        return map(cells.__getitem__, column)
    return [encode_cell(value, verbatim=verbatim) for value in column]


def _as_lines(rows: Iterable[Iterable[str]]) -> bytes:
    return "".join([(line or EMPTY_LINE) + "\n" for line in map(",".join, rows)]).encode()


def unguarded(cell: str) -> str:
    """Return a text without the apostrophe that `encode_rows` puts in front of a formula."""
    return cell[1:] if cell.startswith("'") and _FORMULA.match(cell, 1) else cell


def encode_cell(value: Any, *, verbatim: bool = False) -> str:
    """Return the text of one cell, as in `encode_rows`."""
    if value is None:
        return ""
    if type(value) in _NUMBERS:
        return str(value)
    text = ("true" if value else "false") if type(value) is bool else to_text(value) or ""
    if not verbatim and _FORMULA.match(text) and to_number(text) is None:
        text = "'" + text
    return '"' + text.replace('"', '""') + '"' if NEEDS_QUOTES.search(text) else text
