"""Convert the values of a query's result, which DuckDB hands over as Arrow arrays, to Python and to JSON."""

import base64
import math
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from decimal import Decimal
from typing import Any

import duckdb
import pyarrow as pa


@contextmanager
def as_duckdb_errors() -> Iterator[None]:
    """Raise duckdb.Error for whatever goes wrong while a result is read or converted."""
    try:
        yield
    # Arrow's reader wraps DuckDB's errors in these types. The last two also mean that Python can't hold a value.
    except (OSError, pa.ArrowException, OverflowError, ValueError) as error:
        raise duckdb.Error(str(error)) from error


def _without_nanoseconds(kind: pa.DataType) -> pa.DataType:
    """Return the type with microseconds instead of nanoseconds, which Python's `datetime` and `time` can't hold."""
    if pa.types.is_timestamp(kind) and kind.unit == "ns":
        return pa.timestamp("us", kind.tz)
    if pa.types.is_time64(kind):
        return pa.time64("us")
    if pa.types.is_map(kind):
        return pa.map_(_without_nanoseconds(kind.key_type), _without_nanoseconds(kind.item_type))
    if pa.types.is_list(kind):
        return pa.list_(_without_nanoseconds(kind.value_type))
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(_without_nanoseconds(kind.value_type), kind.list_size)
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_without_nanoseconds(field.type)) for field in kind])
    return kind


def python_values(array: pa.Array) -> list[Any]:
    """Return an array's values, with SQL intervals converted to seconds."""
    if "[ns" in str(array.type):  # at any depth; leave other types alone, because Arrow can't cast all of them
        array = array.cast(_without_nanoseconds(array.type), safe=False)
    values: list[Any] = array.to_pylist()
    if array.type == pa.month_day_nano_interval():
        return [span and (span.months * 30 + span.days) * 86_400 + span.nanoseconds / 1e9 for span in values]
    return values


def plain(value: Any) -> Any:
    """Convert a DuckDB value to a JSON-compatible value."""
    match value:
        case None | str() | int():
            return value
        case float():
            return value if math.isfinite(value) else None
        case datetime():
            return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        case Decimal():
            return int(value) if value == int(value) else float(value)
        case bytes():
            return base64.b64encode(value).decode()
        case list() | tuple():
            return list(map(plain, value))
        case dict():
            return {str(key): plain(item) for key, item in value.items()}
    return str(value)
