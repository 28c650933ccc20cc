"""Select one sensor's rows with --where, and collect the values by which an operator can tell sensors apart."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from highway.readings.values import to_text

from .table import Advance, Cells, Table, UnusableFileError, quoted
from .time_columns import column_named, missing_column

_LISTED_VALUES = 5


class FirstValues:
    """The first few distinct values of a column."""

    def __init__(self) -> None:
        self.values: list[str] = []
        self.has_more = False

    def add(self, value: str) -> None:
        if self.has_more or value in self.values:
            return
        if len(self.values) < _LISTED_VALUES:
            self.values.append(value)
        else:
            self.has_more = True

    def __str__(self) -> str:
        return ", ".join(map(quoted, self.values)) + (" and others" if self.has_more else "")


class RowFilter:
    """The rows of a table that meet all conditions. A condition is (column, value), and values are compared as text."""

    def __init__(self, table: Table, conditions: Sequence[tuple[str, str]]) -> None:
        self._table = table
        self._conditions = conditions
        self._seen: defaultdict[str, FirstValues] = defaultdict(FirstValues)
        self._columns: dict[str, str] = {}  # maps each name in the conditions to the file's spelling of that column
        self.rejected_rows = 0

    def rows(self, advance: Advance | None = None) -> Iterator[tuple[int, Cells]]:
        """Yield the matching rows with their line numbers. Raises UnusableFileError if all rows are rejected."""
        wanted = [value for _, value in self._conditions]
        has_match = False
        cells: Cells = {}
        for line, cells in self._table.rows(advance):
            if [self._text_in(name, cells) for name, _ in self._conditions] == wanted:
                has_match = True
                yield line, cells
            else:
                self.rejected_rows += 1
        if self.rejected_rows and not has_match:
            raise self._no_match(cells)

    def _text_in(self, name: str, cells: Cells) -> str | None:
        column = self._columns.get(name) or column_named(name, cells)
        if column is None:  # in JSON Lines, a later line may have the key
            return None
        self._columns[name] = column
        text = to_text(self._table.value(column, cells.get(column), is_text=True)) or ""
        self._seen[column].add(text)
        return text.strip()

    def _no_match(self, last_row: Cells) -> UnusableFileError:
        for name, _ in self._conditions:
            if name not in self._columns:
                return missing_column(quoted(name), last_row, "write --where COLUMN=VALUE")
        return UnusableFileError("no row matches --where", self.seen_values)

    @property
    def seen_values(self) -> str:
        """A text that lists the first values of each --where column, to help the operator spot a misspelling."""
        return "; ".join(f"column {quoted(column)} has {values}" for column, values in self._seen.items())
