"""Recognise a table with a day in each row and a column for each time of day, as many electricity meters export.

Such a file can't be imported, because a row has to be one reading. Recognising it lets the error name the layout.
"""

import re
from collections.abc import Iterable
from itertools import pairwise

from .numbers import numbers_in
from .table import UnusableFileError, quoted
from .timestamps import has_date, is_calendar_date

_TIME_OF_DAY = re.compile(r"(?P<hour>\d\d?)[:h](?P<minute>\d\d)(?!\d)")  # the start of `00:15` or `00:00 - 00:15`
# Columns that are further apart, such as `06:00 - 22:00` and `22:00 - 06:00`, are fields: the day's totals by tariff.
_MAX_STEP_MINUTES = 60


def refuse_day_rows(rows: Iterable[tuple[int, list[str]]]) -> None:
    """Raise UnusableFileError if one of the (line number, cells) names times of day, above a day's numbers."""
    for (line, names), (_, below) in pairwise(rows):
        columns = _time_columns(names)
        if not columns or any(map(is_calendar_date, names)) or not any(map(has_date, below)):
            continue
        values = [below[column] for column in columns if column < len(below)]
        if any(map(numbers_in, values)):
            example = quoted(names[columns[0]])
            what = f"the file has a day in each row, and a column for each time of day, such as {example}"
            hint = "export or unpivot it to one reading per row, with columns such as date,time,kwh"
            raise UnusableFileError(what, hint, line)


def _time_columns(names: list[str]) -> list[int]:
    """Return the indexes of the names that begin with a time of day, or [] unless the first two are close in time."""
    minutes = {
        column: int(found["hour"]) * 60 + int(found["minute"])
        for column, name in enumerate(names)
        if (found := _TIME_OF_DAY.match(name))
    }
    if len(minutes) < 2:
        return []
    first, second, *_ = minutes.values()
    return list(minutes) if 0 < second - first <= _MAX_STEP_MINUTES else []
