"""Find the separator and the header of a CSV file, which may have a title, and rows with units below the header.

`csv.Sniffer` isn't used, because titles and decimal commas mislead it. Instead, this module looks for a row of names
that is soon followed by a row in which one whole cell is a timestamp.
"""

import csv
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from .day_rows import refuse_day_rows
from .numbers import numbers_in
from .table import UnusableFileError
from .time_columns import is_time_name
from .timestamps import has_date, is_clock

SEPARATORS = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "bars", " ": "spaces"}
SEARCHED_LINES = 200
ROWS_OF_UNITS = 3  # the maximum number of unit rows below a header; Campbell loggers write two


class Header(NamedTuple):
    """The row that names the columns."""

    separator: str
    line: int
    cells: list[str]

    def columns(self) -> list[str]:
        """Return a distinct name for each column."""
        names: dict[str, None] = {}
        for number, cell in enumerate(self.cells, 1):
            name = " ".join(cell.lstrip("#").split()) or f"column_{number}"
            while name in names:
                name += f"_{number}"
            names[name] = None
        return list(names)


class _Likelihood(NamedTuple):
    """The sort key of a candidate header row. The highest key wins."""

    is_above_dates: bool
    names_time: bool
    # The number of non-empty cells, or 0 if both flags are true. The earliest such row then wins, so that no readings
    # are skipped as a title.
    width: int


def split_rows(
    lines: Iterable[str], separator: str, first_line: int = 1, *, strict: bool = True
) -> Iterator[tuple[int, list[str]]]:
    """Yield (number of its first line, cells) for each non-empty row."""
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=strict)
    line = first_line
    try:
        for row in reader:
            cells = list(map(str.strip, row))
            if any(cells):
                yield line, cells
            line = first_line + reader.line_num
    except csv.Error as error:
        raise UnusableFileError(f"the row is not valid CSV: {error}", "check its quotation marks", line) from None


def find_header(lines: list[str], time_names: Iterable[str]) -> Header:
    """Return the header among the first lines. `time_names` are names of time columns besides the usual ones."""
    names = {name.casefold() for name in time_names}
    found: list[tuple[_Likelihood, Header]] = []
    for separator in SEPARATORS:
        if separator != " ":
            refuse_day_rows(_lenient_rows(lines, separator))
            found += _candidates(lines, separator, names)
    if not any(likelihood.is_above_dates or likelihood.names_time for likelihood, _ in found):
        found += [one for one in _candidates(lines, " ", names) if one[0].is_above_dates and one[0].names_time]
    if not found:
        hint = "put a line with the names of the columns, such as time,temp, above the readings"
        raise UnusableFileError("the file has no header with at least two columns", hint)
    return max(found, key=lambda one: one[0])[1]


def _lenient_rows(lines: list[str], separator: str) -> list[tuple[int, list[str]]]:
    rows: list[tuple[int, list[str]]] = []
    with suppress(UnusableFileError):  # if this separator is chosen, `CsvTable.rows` reports the error later
        rows.extend(split_rows(lines, separator, strict=False))
    return rows


def _candidates(lines: list[str], separator: str, time_names: set[str]) -> Iterator[tuple[_Likelihood, Header]]:
    rows = _lenient_rows(lines, separator)
    for index, (line, cells) in enumerate(rows):
        if len(cells) < 2 or any(has_date(cell) or is_clock(cell) for cell in cells):
            continue
        named = [number for number, cell in enumerate(cells) if is_time_name(cell) or cell.casefold() in time_names]
        if not named and any(map(numbers_in, cells)):
            continue
        header = Header(separator, line, cells)
        is_above_dates = _is_above_dates(header, named, rows[index + 1 : index + 2 + ROWS_OF_UNITS])
        if not named and not is_above_dates and not _is_valid_row(lines[line - 1 :], separator):
            continue  # the wrong separator cuts a reading such as "01/09/2024";"0,15" into cells that look like names
        width = 0 if is_above_dates and named else sum(map(bool, cells))
        yield _Likelihood(is_above_dates, bool(named), width), header


def _is_valid_row(lines: list[str], separator: str) -> bool:
    """Return whether the first row of `lines` is valid CSV."""
    try:
        next(split_rows(lines, separator))
    except UnusableFileError:
        return False
    return True


def _is_above_dates(header: Header, time_columns: list[int], below: list[tuple[int, list[str]]]) -> bool:
    are_readings = [_is_reading(row, len(header.cells), time_columns) for _, row in below]
    if time_columns or True not in are_readings:
        return True in are_readings
    # No cell is named like a time column, so this row may be a title above `Exported,2024-04-01` or above the real
    # header. Accept it only if its unit rows follow directly, and no other row of names follows the first reading.
    units = are_readings.index(True)
    are_units_adjacent = not units or below[units - 1][0] == header.line + units
    return are_units_adjacent and not any(_may_be_names(row) for _, row in below[units:] if row != header.cells)


def _may_be_names(cells: list[str]) -> bool:
    return sum(map(bool, cells)) > 1 and not any(has_date(cell) or numbers_in(cell) for cell in cells)


def _is_reading(row: list[str], width: int, time_columns: list[int]) -> bool:
    if len(row) < 2 or any(row[width:]):
        return False
    return any(has_date(cell) for number, cell in enumerate(row) if number in time_columns or not time_columns)
