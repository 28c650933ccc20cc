"""The rows of JSON Lines and Parquet files, whose values have types. A nested value is a column such as `gps.lat`."""

from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from highway.foundations.extras import install_command
from highway.readings.decoding import MAX_LISTED_DEPTH, MAX_LISTED_ITEMS, parse_payload
from highway.readings.values import to_json

from .table import Advance, Cells, UnusableFileError
from .text_file import TextFile

_BATCH_ROWS = 4096
_BUFFER_BYTES = 1024 * 1024  # without a buffer size, Arrow reads a whole row group at once


class _TypedTable:
    def value(self, column: str, cell: Any, *, is_text: bool) -> Any:  # noqa: ARG002  the file has the types
        if isinstance(cell, Decimal):
            return float(cell)
        is_plain = cell is None or isinstance(cell, int | float | str)
        return to_json(cell if is_plain else to_jsonable_python(cell, bytes_mode="base64", fallback=str))


class JsonLinesTable(_TypedTable):
    """A `Table` with a JSON object in each line."""

    def __init__(self, file: TextFile) -> None:
        self._file = file
        self.size = file.size
        self.summary = f"JSON Lines, in {file.encoding}"

    def rows(self, advance: Advance | None = None) -> Iterator[tuple[int, Cells]]:
        for line, text in enumerate(self._file.lines(advance), 1):
            if not text.strip():
                continue
            content = parse_payload(text.encode())
            if not isinstance(content, dict):
                hint = 'write one reading in each line, such as {"time": "2024-03-13T12:00:00Z", "kwh": 2.5}'
                raise UnusableFileError("the line is not a JSON object", hint, line)
            yield line, _flattened(content)


class ParquetTable(_TypedTable):
    """A `Table` in a Parquet file. It needs the extra `parquet`."""

    summary = "Parquet"

    def __init__(self, path: Path) -> None:
        try:
            import pyarrow as pa  # noqa: PLC0415  optional, and slow to import
            from pyarrow import parquet  # noqa: PLC0415
        except ImportError:
            raise UnusableFileError("Parquet files need pyarrow", install_command("parquet")) from None
        self._arrow = pa
        self._open = partial(parquet.ParquetFile, path, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        try:
            with self._open() as file:
                self.size: int = file.metadata.num_rows
        except (pa.ArrowException, OSError) as error:
            raise UnusableFileError(f"the Parquet file can't be read: {error}") from None

    def rows(self, advance: Advance | None = None) -> Iterator[tuple[int, Cells]]:
        number = 0
        try:
            with self._open() as file:
                for batch in file.iter_batches(_BATCH_ROWS, use_threads=False):
                    names = batch.schema.names
                    for cells in zip(*map(self._cells, batch.columns), strict=True):
                        number += 1
                        yield number, _flattened(dict(zip(names, cells, strict=True)))
                    if advance is not None:
                        advance(batch.num_rows)
        except (self._arrow.ArrowException, OSError) as error:
            raise UnusableFileError(f"the Parquet file can't be read: {error}", line=number + 1) from None

    def _cells(self, column: Any) -> list[Any]:
        pa = self._arrow
        if pa.types.is_temporal(column.type):  # read times as text, because `datetime` can't hold nanoseconds
            column = column.cast(pa.string())
        # Convert through text, because a direct cast to float64 turns 21.3 into 21.299999237060547.
        elif pa.types.is_float32(column.type):
            column = column.cast(pa.string()).cast(pa.float64())
        cells: list[Any] = column.to_pylist()
        return cells


def _flattened(members: dict[str, Any], prefix: str = "", depth: int = 1) -> Cells:
    cells: Cells = {}
    for key, value in members.items():
        is_short_list = isinstance(value, list) and len(value) <= MAX_LISTED_ITEMS
        inner = {str(index): item for index, item in enumerate(value)} if is_short_list else value
        if isinstance(inner, dict) and depth < MAX_LISTED_DEPTH:
            cells |= _flattened(inner, f"{prefix}{key}.", depth + 1)
        else:
            cells[prefix + key] = value
    return cells
