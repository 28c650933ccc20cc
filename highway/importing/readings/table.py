"""The interface and the error class that the readers of all file formats share."""

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from highway.errors import HighwayError

type Cells = dict[str, Any]  # one row, keyed by column name
type Advance = Callable[[int], None]  # moves a progress bar

_QUOTED_CHARS = 60


class UnusableFileError(HighwayError):
    """A file can't be imported. `line` is the line number (for Parquet, the row), which a caller may fill in later."""

    def __init__(self, detail: str, hint: str = "", line: int | None = None) -> None:
        super().__init__(detail, hint)
        self.line = line


class Table(Protocol):
    """The rows of a file. The methods raise UnusableFileError."""

    size: int  # the total for the progress bar: the sum of all amounts that `rows` passes to `advance`
    summary: str  # how the file is read, for the preview

    def rows(self, advance: Advance | None = None) -> Iterator[tuple[int, Cells]]:
        """Yield (line number, cells) for each non-empty row. Each call starts at the top of the file."""

    def value(self, column: str, cell: Any, *, is_text: bool) -> Any:
        """Return the JSON value of a cell; None for a missing one. With `is_text`, digits stay as they are written."""


def quoted(cell: Any) -> str:
    """Return a cell's text, quoted and shortened for a message to the operator."""
    text = str(cell)
    return repr(text if len(text) <= _QUOTED_CHARS else text[:_QUOTED_CHARS] + "...")
