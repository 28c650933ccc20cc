"""Read the names for `highway users generate`: one on each line, or a column of a table in CSV form.

The table may be the output of that command. So errors here never quote a cell, which may be a secret.
"""

import csv
import re
from collections.abc import Container, Iterator
from typing import NamedTuple

from highway.cli.exits import CommandError, Exit
from highway.config.text_files import numbered_lines

_DELIMITERS = "\t;,"  # a cell rather has one of the later ones, such as a decimal comma
_QUOTED = re.compile(r'"[^"]*"')
_DECLARED = re.compile(r'"?sep=(.)"?')  # a first line that Excel understands
_COMMENT = re.compile(r"\s*($|#(?!\w*[\t;,]))")  # or an empty line; the first cell of a table may be `#` or `#7`
_SECRETS = re.compile(r"secrets?|passwords?", re.IGNORECASE)
_DIGIT = re.compile(r"\d")
_TOTAL = re.compile(r"(grand )?totals?|sum", re.IGNORECASE)
# Headings of the column with the names. The first kind decides if a table has both.
_HEADINGS = (
    re.compile(r"users?|user[ _-]?names?", re.IGNORECASE),
    re.compile(r"names?|devices?|(device|sensor|client)[ _-]?(name|id)s?", re.IGNORECASE),
)


class Row(NamedTuple):
    """The cells of a line, without the spaces around them."""

    place: str
    cells: list[str]


class NameList(NamedTuple):
    """The content of a list."""

    names: list[tuple[str, str]]  # each after its place
    heading: str  # of their column; "" if there is none


def read_names(text: str, source: str) -> NameList:
    """Return the names in a list, without empty lines and comments. Raises CommandError if it isn't clear which they are."""
    rows = list(_rows(text, source))
    is_table = any(any(row.cells[1:]) for row in rows)
    column = _column_of(rows[0]) if is_table or len(rows) > 1 else None
    if column is None:
        if is_table:
            place = next(row.place for row in rows if any(row.cells[1:]))
            remedy = "begin the table with a line of headings, and call the column of the names `user`"
            raise _error(place, f"several columns; {remedy}, or put a name that has , or ; in double quotes")
        if len(rows) > 1 and _SECRETS.fullmatch(rows[0].cells[0]):
            raise _error(rows[0].place, "this is the column of the secrets; pass that of the names")
        return NameList([(row.place, row.cells[0]) for row in rows], "")
    if is_table and len(rows) > 1 and _is_title(*rows[:2]):
        raise _error(rows[0].place, "this looks like a title above the headings; remove the line")
    head, names = rows[0].cells, []
    for place, cells in rows[1:]:
        if cells == head:  # several outputs in one file
            continue
        if is_table and (len(cells) < len(head) or any(cells[len(head) :])):
            raise _error(place, f"the headings have {len(head)} columns, and this line has {len(cells)}")
        if not cells[column]:
            raise _error(place, f"no name in the column {head[column]!r}; add one, or remove the line")
        if is_table and _TOTAL.fullmatch(cells[column]):
            raise _error(place, "this looks like a line of totals; remove it, or pass this name as an argument")
        names.append((place, cells[column]))
    return NameList(names, head[column])


def find_title(found: NameList, users: Container[str]) -> tuple[str, str] | None:
    """Return the first (place, name) if it looks like a title or a heading. The name of one of the `users` never does."""
    first, *others = (name for _, name in found.names)
    if first in users or not others or found.heading == "user":
        return None
    if found.heading:  # that may have been a title
        is_doubtful = _is_heading(first)
    else:
        is_above_heading = _is_heading(others[0]) and others[0] not in users
        has_only_space = " " in first and not any(" " in name for name in others)
        lacks_number = not _DIGIT.search(first) and all(_DIGIT.search(name) or name in users for name in others)
        is_doubtful = is_above_heading or has_only_space or lacks_number
    return found.names[0] if is_doubtful else None


def _is_title(first: Row, second: Row) -> bool:
    """Return whether a row is a title in the plural, such as `Devices`, above a row of headings."""
    titles, headings = ([cell for cell in row.cells if cell] for row in (first, second))
    return len(titles) == 1 < len(headings) and titles[0].lower().endswith("s") and any(map(_is_heading, headings))


def _is_heading(text: str) -> bool:
    return any(heading.fullmatch(text) for heading in _HEADINGS)


def _rows(text: str, source: str) -> Iterator[Row]:
    lines = [(number, line) for number, line in numbered_lines(text) if not _COMMENT.match(line)]
    if lines and (declared := _DECLARED.fullmatch(lines[0][1])):
        delimiter, lines = declared[1], lines[1:]
    else:
        unquoted = (_QUOTED.sub("", line.strip()) for _, line in lines)
        delimiter = next((one for line in unquoted for one in _DELIMITERS if one in line), ",")
    reader = csv.reader((line + "\n" for _, line in lines), delimiter=delimiter, skipinitialspace=True)
    start = 0  # a quoted cell may have several lines
    try:
        for cells in reader:
            if any(cell.strip() for cell in cells):
                yield Row(f"{source}:{lines[start][0]}", [cell.strip() for cell in cells])
            start = reader.line_num
    except csv.Error as error:
        raise _error(f"{source}:{lines[start][0]}", f"this is not CSV: {error}") from error
    if text.count('"') % 2 and lines and cells[-1].endswith("\n"):
        raise _error(source, 'a double quote is not closed; within a cell, write it as ""')


def _column_of(head: Row) -> int | None:
    """Return the index of the heading above the names, or None if this row has none."""
    for heading in _HEADINGS:
        found = [index for index, cell in enumerate(head.cells) if heading.fullmatch(cell)]
        if len(found) > 1:
            raise _error(head.place, "several columns could have the names; call only the right one `user`")
        if found:
            return found[0]
    return None


def _error(place: str, text: str) -> CommandError:
    return CommandError(f"{place}: {text}", Exit.USAGE)
