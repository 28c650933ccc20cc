"""Find the columns with the time of a reading, from the names and the cells of the first row."""

import re
from collections.abc import Iterable, Sequence

from highway.descriptions import Description

from .table import Cells, UnusableFileError, quoted
from .timestamps import has_date, is_calendar_date, is_clock, is_day, is_midnight

# Matches the common names of time columns, with an optional suffix as in `Date Time, GMT+01:00` and `time [s]`.
_TIME_NAME = re.compile(
    r"[#_ ]*(date|(date\W?_?)?time|time ?stamp|ts|hour|datum|(datum\W?)?(uhr)?zeit|zeitstempel)([_ ](utc|local|ms))?"
    r"( ?[(\[].*[)\]]|, (GMT|UTC)[-+:\d ]*)?",
    re.IGNORECASE,
)
_START_OF_CLOCK = re.compile(r"\d\d?[:h]\d\d ?([-\u2013]|$)")  # as in `12h00` and `12:00 - 12:15`
_LISTED_COLUMNS = 20


def is_time_name(name: str) -> bool:
    """Return whether a column has a usual name for a date or a time."""
    return _TIME_NAME.fullmatch(name) is not None


def time_names_of(description: Description) -> list[str]:
    """Return the names that a column with the entry's `time_field` may have."""
    if description.time_field is None:
        return []
    field = description.field(description.time_field)
    return [description.time_field, *(field.paths if field else ())]


def column_named(name: str, columns: Iterable[str]) -> str | None:
    """Return the column called `name`, or else one whose name differs only in case and spacing, or else None."""
    alike = [column for column in columns if column.casefold().split() == name.casefold().split()]
    return name if name in alike else next(iter(alike), None)


def missing_column(name: str, columns: Iterable[str], hint: str) -> UnusableFileError:
    """Return the error for a column that the file lacks."""
    listed = ", ".join(map(quoted, list(columns)[:_LISTED_COLUMNS]))
    return UnusableFileError(f"there is no column {name}, only {listed}", hint)


def find_time_columns(first_row: Cells, chosen: Sequence[str], preferred: Sequence[str]) -> list[str]:
    """Return the columns whose cells, joined by spaces, are the timestamp. Raises UnusableFileError."""
    texts = {column: str(cell) for column, cell in first_row.items()}
    if chosen:
        return [_chosen_column(name, texts) for name in chosen]
    texts |= _dotted_clocks(texts)
    main = next(filter(None, (column_named(name, texts) for name in preferred)), None) or _main_column(texts)
    others = {column: text for column, text in texts.items() if column != main}
    if is_clock(texts[main]):
        return [*_only_one([column for column, text in others.items() if is_day(text)]), main]
    if is_day(texts[main]):
        # Include a column with a name such as `Time` even if its cell can't be parsed. Ignoring the column would
        # silently put all readings at midnight.
        undated = {column: text for column, text in others.items() if not has_date(text)}
        clocks = [
            column
            for column, text in undated.items()
            if is_clock(text) or _START_OF_CLOCK.match(text) or is_time_name(column)
        ]
        return [main, *_only_one(clocks)]
    if is_midnight(texts[main]):
        # A timestamp at midnight may be just a date, with the real time of day in another column.
        clocks = [column for column, text in others.items() if is_time_name(column) and is_clock(text)]
        if clocks:
            raise _unclear_column([main, *clocks])
    return [main]


def _dotted_clocks(texts: dict[str, str]) -> dict[str, str]:
    """Return the time-of-day cells with their dots replaced by colons, if the row also has a date column.

    For example, `18.00.00` looks like a date, but in a column `Time` beside `Date` it means 18:00:00.
    """
    named = {column: text for column, text in texts.items() if is_time_name(column)}
    dates = [column for column, text in named.items() if "dat" in column.lower() and is_day(text)]
    with_colons = {column: text.replace(".", ":", 2) for column, text in named.items() if column not in dates}
    return {column: text for column, text in with_colons.items() if dates and is_clock(text)}


def _chosen_column(name: str, columns: Iterable[str]) -> str:
    column = column_named(name, columns)
    if column is None:
        raise missing_column(quoted(name), columns, "write one --time-column for each column")
    return column


def _main_column(texts: dict[str, str]) -> str:
    named = [column for column in texts if is_time_name(column)]
    dated = [column for column in named if has_date(texts[column])]
    complete = [column for column in dated if not is_day(texts[column])]
    candidates = complete or dated or [column for column, text in texts.items() if is_calendar_date(text)] or named
    if not candidates:
        raise missing_column("with a date", texts, "name it with --time-column")
    return _only_one(candidates)[0]


def _only_one(columns: list[str]) -> list[str]:
    """Narrow `columns` to at most one, preferring common time names. Raises UnusableFileError if several remain."""
    best = [column for column in columns if is_time_name(column)] or columns
    if len(best) > 1:
        raise _unclear_column(best)
    return best


def _unclear_column(columns: list[str]) -> UnusableFileError:
    what = f"the time may be in column {' or '.join(map(quoted, columns[:_LISTED_COLUMNS]))}"
    return UnusableFileError(what, "choose with --time-column; repeat it for a date and a time in two columns")
