"""Run SQL over readings with DuckDB (the extra `[query]`).

DuckDB reads the table `readings` as a stream of Arrow batches, so the memory doesn't grow with the logs. Making a column
takes longer than anything that DuckDB does with it, so the table has only the columns that the statement can mean.
"""

import re
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from highway.errors import HighwayError
from highway.storage import FLAG_QOS_MASK, FLAG_RETAIN

from .parquet import ARROW_TYPES, text_or_none
from .readings import (
    BARE_OR_VALUE,
    WHOLE,
    Column,
    Decoder,
    fields_of,
    parse_payload,
    path_of,
    value_at,
)
from .selection import Part
from .values import CONVERTERS, is_long_integer, to_number

TABLE = "readings"
MAX_FOUND_COLUMNS = 500
_ID = re.compile(r"0\d+")  # as a number, it would lose its zeros
_RESULT_ROWS = 2048
# Parts of a parsed statement that use columns without naming them. Statements other than SELECT are an "error".
_ALL_COLUMNS = re.compile(
    rf'"(STAR|POSITIONAL_REFERENCE|NATURAL|SHOW_REF|PIVOT)"|"error":true|"column_name_alias":\["|"column_names":\["{TABLE}"\]'
)


def _texts(items: Sequence[bytes]) -> pa.Array:
    try:
        return pa.array(items, pa.binary()).cast(pa.string())
    except pa.ArrowInvalid:
        return pa.array(list(map(text_or_none, items)), pa.string())


def _times(times_ms: Sequence[int]) -> pa.Array:
    return pa.array(times_ms, pa.int64()).view(pa.timestamp("ms", "UTC")).cast(_TIME)


# Not all functions of DuckDB take milliseconds.
_TIME = pa.timestamp("us", "UTC")
# The columns beside `time` that every message has: the type of each, and how its values are made.
_MESSAGE_COLUMNS: dict[str, tuple[pa.DataType, Callable[[Part], Any]]] = {
    "topic": (pa.string(), lambda part: _texts(part.messages.topics)),
    "payload": (pa.string(), lambda part: _texts(part.messages.payloads)),
    "payload_bytes": (
        pa.binary(),
        lambda part: [payload if text_or_none(payload) is None else None for payload in part.messages.payloads],
    ),
    "commit_time": (_TIME, lambda part: _times(part.messages.times)),
    "log": (pa.string(), lambda part: [part.log] * len(part.messages.offsets)),
    "log_offset": (pa.int64(), lambda part: part.messages.offsets),
    "qos": (pa.int8(), lambda part: [flags & FLAG_QOS_MASK for flags in part.messages.flags]),
    "retain": (pa.bool_(), lambda part: [bool(flags & FLAG_RETAIN) for flags in part.messages.flags]),
}
FIXED_NAMES = ("time", *_MESSAGE_COLUMNS)


class SqlError(HighwayError):
    """A statement is invalid, or has failed."""


def find_columns(chosen: Sequence[Column], payloads: Iterable[bytes]) -> list[Column]:
    """Return the `chosen` columns and one for each other field of some payloads, all with a type."""
    chosen = [
        one._replace(path=BARE_OR_VALUE) if one.name == "value" and one.path == ("value",) else one for one in chosen
    ]
    examples: defaultdict[Column, list[Any]] = defaultdict(list, {column: [] for column in chosen})
    for content in map(parse_payload, payloads):
        for column in chosen:
            examples[column].append(value_at(content, column.path))
        for field, value in fields_of(content):
            name = f"payload_{field}" if field.lower() in FIXED_NAMES else field
            column = Column("value", BARE_OR_VALUE) if field in (WHOLE, "value") else Column(name, path_of(field))
            if column in examples or len(examples) < MAX_FOUND_COLUMNS:
                examples[column].append(value)
    columns: dict[str, Column] = {}  # by name in lower case, because SQL ignores the case
    for column, values in examples.items():
        name = "value" if column.name == WHOLE else column.name
        if name.lower() in FIXED_NAMES:
            raise SqlError(f"column name {name!r} is reserved", f"give the field another name: payload_{name}={name}")
        while name.lower() in columns and columns[name.lower()].path != column.path:
            name += "_"
        is_guessed = column.kind == "json"
        kind = _kind_of(values) if is_guessed else column.kind
        columns.setdefault(name.lower(), Column(name, column.path, kind, is_guessed))
    return list(columns.values())


def _kind_of(examples: list[Any]) -> str:
    """Return the type that most values have. A sensor that sometimes says "unavailable" still has numbers."""
    values = [value for value in examples if value is not None]
    numbers = [number for number in map(to_number, values) if number is not None]
    if 2 * len(numbers) < len(values):
        switches = sum(CONVERTERS["boolean"](value) is not None for value in values)
        return "boolean" if 2 * switches > len(values) else "text"
    if any(isinstance(value, str) and _ID.fullmatch(value) for value in values):
        return "text"
    if any(map(is_long_integer, numbers)):
        return "text" if None in map(CONVERTERS["integer"], numbers) else "integer"
    return "float"  # also for integers: the next reading may have a fraction


class _Table:
    """The readings as DuckDB takes them. Each use of the table in a statement reads the logs anew."""

    def __init__(self, read: Callable[[], Iterator[Part]], columns: Sequence[Column], names: Sequence[str]) -> None:
        self._read = read
        self._columns = [column for column in columns if column.name in names]
        self._fixed = [name for name in _MESSAGE_COLUMNS if name in names]
        self._schema = pa.schema(
            [
                ("time", _TIME),
                *((name, _MESSAGE_COLUMNS[name][0]) for name in self._fixed),
                *((column.name, ARROW_TYPES[column.kind]) for column in self._columns),
            ]
        )
        self._decoder = Decoder()  # of the last use
        self.error: BaseException | None = None  # DuckDB passes on only its text

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(self._schema, self._batches()).__arrow_c_stream__(requested_schema)

    def take_faults(self) -> tuple[int, str]:
        return self._decoder.take_faults()

    def _batches(self) -> Iterator[pa.RecordBatch]:
        decoder = self._decoder = Decoder(self._columns)
        try:
            for part in self._read():
                decoder.description = part.description
                times, values = decoder.decode(part.messages)
                fixed = [_MESSAGE_COLUMNS[name][1](part) for name in self._fixed]
                yield pa.record_batch([_times(times), *fixed, *values], schema=self._schema)
        except (HighwayError, OSError, KeyboardInterrupt) as error:
            self.error = error
            raise


class Result(NamedTuple):
    """The result of a statement."""

    names: list[str]
    batches: Iterator[list[tuple[Any, ...]]]  # of rows; intervals are seconds
    take_faults: Callable[[], tuple[int, str]]  # as in `Decoder`, after the last batch


@contextmanager
def run_query(
    statement: str, read: Callable[[], Iterator[Part]], columns: Sequence[Column], memory_bytes: int
) -> Iterator[Result]:
    """Run a statement over the messages that `read` yields. Raises SqlError, also while the result is read."""
    names = [*FIXED_NAMES, *(column.name for column in columns)]
    with tempfile.TemporaryDirectory(prefix="highway-query-") as spill:
        settings: dict[str, Any] = {
            "memory_limit": f"{memory_bytes}B",
            "temp_directory": spill,
            "threads": 1,  # Python reads the logs no faster, and a broker beside it needs a core
            "autoinstall_known_extensions": False,
            "python_enable_replacements": False,
        }
        with duckdb.connect(config=settings) as connection:
            table = _Table(read, columns, _used_names(connection, statement, names))
            try:
                connection.execute("set TimeZone = 'UTC'; set enable_progress_bar = false")
                connection.register(TABLE, table)
                relation: Any = connection.sql(statement)
                if relation is None:  # such as COPY
                    yield Result([], iter(()), table.take_faults)
                else:
                    with relation.to_arrow_reader(_RESULT_ROWS) as reader:
                        yield Result(relation.columns, _rows(reader), table.take_faults)
            except duckdb.BinderException as error:
                hint = f"\nThe columns are: {', '.join(names)}. --field adds another field of the payloads."
                if not columns:
                    hint += "\nNo message with a field was found; check --topic and --log."
                raise SqlError(str(error) + hint) from error
            except duckdb.CatalogException as error:
                raise SqlError(f"{error}\nThe messages of all logs are in the table {TABLE}.") from error
            except duckdb.Error as error:
                raise table.error or SqlError(str(error)) from error


def _used_names(connection: duckdb.DuckDBPyConnection, statement: str, names: list[str]) -> list[str]:
    """Return the columns that a statement may use."""
    ((parsed,),) = connection.execute("select json_serialize_sql(?::varchar)", [statement]).fetchall()
    # An alias of the table stands for a whole row.
    aliases = re.findall(r'"type":"BASE_TABLE","alias":("[^"]+")', parsed)
    if _ALL_COLUMNS.search(parsed) or any(f'"column_names":[{alias}]' in parsed for alias in aliases):
        return names
    quoted = {name: re.escape(name.replace('"', '""')) for name in names}
    return [name for name in names if re.search(rf"(?<!\w){quoted[name]}(?!\w)", statement, re.IGNORECASE)]


def _rows(reader: pa.RecordBatchReader) -> Iterator[list[tuple[Any, ...]]]:
    try:
        for batch in reader:
            yield list(zip(*map(_values, batch.columns), strict=True))
    except (OSError, OverflowError, pa.ArrowException) as error:  # errors of DuckDB come through Arrow as these
        raise duckdb.Error(str(error)) from error


def _values(array: pa.Array) -> list[Any]:
    values: list[Any] = array.to_pylist()
    if array.type == pa.month_day_nano_interval():
        return [span and (span.months * 30 + span.days) * 86_400 + span.nanoseconds / 1e9 for span in values]
    return values
