"""Write the result of a query as CSV or JSON Lines.

`plain` and a format's `encode` define the text of every value. Calling them for each cell would cost several times as
much as the query, so Arrow converts whole columns. Each of the shortcuts below covers only values for which Arrow's
text is known to be the same, and returns NULL for all others, which then go through Python. No rule about a rare value,
such as a formula, an exponent or NaN, is therefore written here.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from .csv_text import EMPTY_LINE, FORMULA_SIGN, NEEDS_QUOTES, encode_cell, encode_rows
from .result_values import as_duckdb_errors, plain, python_values

# Tables are gathered up to either size, because one Arrow call costs as much as converting hundreds of values.
_GATHERED_ROWS = 16_384
_GATHERED_BYTES = 2 * 1024 * 1024
_REPEATED_KEY_BYTES = 8 * 1024 * 1024  # the most in one piece of JSON output
_TEXT = pa.large_string()  # the lines of one table may have more than the 2 GiB of a `pa.string()` array
_NULL = pa.scalar(None, _TEXT)
_FIXED_FROM, _FIXED_BELOW = 1e-4, 1e16  # Python writes floats of other magnitudes with an exponent
_EXACT_DIGITS = 15  # a decimal with so few digits is the shortest text of its nearest float
_DAY_S = 86_400
_TICKS_PER_S = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_LAST_DAY = 2_932_531  # since 1970: the end of the year 9998, up to which Python can hold a time in every zone
_CLOCK_CHARS = len("2026-01-31T12:00:00.000")
# Matches all that `csv_text` may take for a formula: Python counts some control characters and separators as space.
_MAY_BE_FORMULA = rf"^[\p{{Z}}\p{{Cc}}]*{FORMULA_SIGN}"
_NEGATIVE_NUMBER = r"^-\d{1,20}(\.\d{1,20})?$"


class _Format(NamedTuple):
    encode: Callable[[Any], str]  # returns the text of a value from `plain`
    encode_texts: Callable[[pa.Array], pa.Array]  # the shortcut for text columns
    time_quote: str  # what `encode` puts around a time


def csv_lines(names: Sequence[str], tables: Iterable[pa.Table]) -> Iterator[bytes]:
    """Yield a header, and then the rows, with formulas guarded. Raises duckdb.Error."""
    yield encode_rows([names])
    with as_duckdb_errors():
        for columns in _gathered(tables):
            cells = [_cells(column, _CSV) for column in columns]
            if len(cells) == 1:
                cells = [pc.if_else(pc.equal(cells[0], _text("")), _text(EMPTY_LINE), cells[0])]
            cells[-1] = _joined(cells[-1], "\n")
            yield _as_bytes(pc.binary_join_element_wise(*cells, _text(",")))


def json_lines(keys: Sequence[str], tables: Iterable[pa.Table]) -> Iterator[bytes]:
    """Yield the rows as JSON objects. Raises duckdb.Error."""
    labels = [_text((", " if index else "{") + json.dumps(key) + ": ") for index, key in enumerate(keys)]
    # Every line repeats the keys, which can make the text far larger than the table.
    step = max(1, _REPEATED_KEY_BYTES // sum(label.as_buffer().size for label in labels))
    with as_duckdb_errors():
        for columns in _gathered(tables):
            cells = [_cells(column, _JSON) for column in columns]
            for start in range(0, len(cells[0]), step):
                members = zip(labels, (column.slice(start, step) for column in cells), strict=True)
                yield _as_bytes(_joined(*chain.from_iterable(members), "}\n"))


def _gathered(tables: Iterable[pa.Table]) -> Iterator[list[pa.Array]]:
    """Yield the columns of consecutive tables, joined, and never empty."""
    waiting: list[pa.Table] = []
    rows = size = 0
    for table in tables:
        waiting.append(table)
        rows += len(table)
        size += table.get_total_buffer_size()
        # Arrow can't join all kinds of nested columns, and Python converts them anyway.
        is_nested = any(map(pa.types.is_nested, table.schema.types))
        if rows and (is_nested or rows >= _GATHERED_ROWS or size >= _GATHERED_BYTES):
            yield _columns_of(waiting)
            waiting, rows, size = [], 0, 0
    if rows:
        yield _columns_of(waiting)


def _columns_of(tables: list[pa.Table]) -> list[pa.Array]:
    columns = pa.concat_tables([table for table in tables if len(table)]).columns
    return [column.chunk(0) if column.num_chunks == 1 else column.combine_chunks() for column in columns]


def _cells(column: pa.Array, form: _Format) -> pa.Array:
    """Return the text of each value of a column."""
    of_null = _text(form.encode(None))
    if column.null_count == len(column):
        return pa.repeat(of_null, len(column))
    cells = _by_arrow(column, form)
    if cells is None:
        return _by_python(column, form)
    if cells.null_count > column.null_count:
        is_left = pc.and_(cells.is_null(), column.is_valid())
        cells = pc.replace_with_mask(cells, is_left, _by_python(column.filter(is_left), form))
    return cells.fill_null(of_null) if cells.null_count else cells


def _by_python(column: pa.Array, form: _Format) -> pa.Array:
    if pa.types.is_temporal(column.type) or pa.types.is_string(column.type):  # such values tend to repeat
        distinct = column.dictionary_encode(null_encoding="encode")
        return _encoded(distinct.dictionary, form).take(distinct.indices)
    return _encoded(column, form)


def _encoded(column: pa.Array, form: _Format) -> pa.Array:
    return pa.array(map(form.encode, map(plain, python_values(column))), _TEXT, size=len(column))


def _by_arrow(column: pa.Array, form: _Format) -> pa.Array | None:
    """Apply the shortcut for a column's type. Return None if there is none."""
    kind = column.type
    if pa.types.is_integer(kind) or pa.types.is_boolean(kind):
        return column.cast(_TEXT)
    if pa.types.is_floating(kind):
        return _floats(column.cast(pa.float64()))
    if pa.types.is_decimal(kind):
        return _decimals(column)
    if pa.types.is_timestamp(kind):
        return _times(column, form.time_quote)
    if pa.types.is_string(kind):
        return form.encode_texts(column.cast(_TEXT))
    return None


def _floats(numbers: pa.Array) -> pa.Array:
    magnitudes = pc.abs(numbers)
    is_negative_zero = pc.equal(numbers.view(pa.uint64()), pa.scalar(1 << 63, pa.uint64()))
    is_whole = pc.and_(pc.equal(pc.floor(numbers), numbers), pc.less(magnitudes, _FIXED_BELOW))
    wholes = pc.if_else(pc.and_not(is_whole, is_negative_zero), numbers, None).cast(pa.int64(), safe=False)
    is_fraction = pc.and_(pc.not_equal(pc.floor(numbers), numbers), pc.greater_equal(magnitudes, _FIXED_FROM))
    fractions = pc.if_else(is_fraction, numbers, None).cast(_TEXT)
    fractions = _without(fractions, pc.match_substring(fractions, "e"))
    return pc.coalesce(fractions, _joined(wholes.cast(_TEXT), ".0"))


def _decimals(numbers: pa.Array) -> pa.Array:
    texts = numbers.cast(_TEXT)
    texts = _without(texts, pc.match_substring(texts, "E"))
    if not numbers.type.scale:
        return texts
    texts = pc.ascii_rtrim(pc.ascii_rtrim(texts, "0"), ".")
    is_tiny = pc.starts_with(pc.ascii_ltrim(texts, "-"), "0.0000")
    return _without(texts, pc.or_(is_tiny, pc.greater(pc.binary_length(texts), _EXACT_DIGITS)))


def _times(times: pa.Array, quote: str) -> pa.Array:
    """Format timestamps. Python finds each day's offset from UTC, because Arrow has other time zone data."""
    zone = times.type.tz
    ticks = times.view(pa.int64())
    ticks = pc.if_else(pc.less(ticks, 0), None, ticks)  # Arrow rounds towards zero, which is wrong before 1970
    times_ms = ticks.view(times.type).cast(pa.timestamp("ms", zone), safe=False).view(pa.int64())
    days = pc.divide(ticks, _DAY_S * _TICKS_PER_S[times.type.unit]).dictionary_encode()
    zones = [_zone_on(day, zone) for day in days.dictionary.to_pylist()]
    offsets_ms = pa.array([offset_ms for offset_ms, _ in zones], pa.int64()).take(days.indices)
    suffixes = pa.array([suffix for _, suffix in zones], _TEXT).take(days.indices)
    clocks = pc.add(times_ms, offsets_ms).view(pa.timestamp("ms")).cast(_TEXT)
    date_chars = len("2026-01-31")
    clocks = pc.binary_replace_slice(clocks, date_chars, date_chars + 1, "T")
    return _joined(quote, clocks, suffixes, quote)


@lru_cache(maxsize=8192)
def _zone_on(day: int, zone: str | None) -> tuple[int | None, str | None]:
    """Return a zone's offset in ms during a UTC day, and the text that ends its times. None if the offset changes."""
    if day > _LAST_DAY:
        return None, None
    first, last = pa.array([day * _DAY_S, (day + 1) * _DAY_S], pa.timestamp("s", zone)).to_pylist()
    if first.utcoffset() != last.utcoffset():
        return None, None
    offset = first.utcoffset() or timedelta()
    return offset // timedelta(milliseconds=1), plain(first)[_CLOCK_CHARS:]


def _csv_texts(texts: pa.Array) -> pa.Array:
    may_be_formula = pc.match_substring_regex(texts, _MAY_BE_FORMULA)
    if may_be_formula.true_count:
        texts = _without(texts, pc.and_not(may_be_formula, pc.match_substring_regex(texts, _NEGATIVE_NUMBER)))
    needs_quotes = pc.match_substring_regex(texts, NEEDS_QUOTES.pattern)
    if not needs_quotes.true_count:
        return texts
    return pc.if_else(needs_quotes, _joined('"', pc.replace_substring(texts, '"', '""'), '"'), texts)


def _json_texts(texts: pa.Array) -> pa.Array:
    texts = _without(texts, pc.invert(pc.ascii_is_printable(texts)))
    for special in '\\"':
        texts = pc.replace_substring(texts, special, "\\" + special)
    return _joined('"', texts, '"')


def _without(texts: pa.Array, is_left_out: pa.Array) -> pa.Array:
    return pc.if_else(is_left_out, _NULL, texts) if is_left_out.true_count else texts


def _text(text: str) -> pa.Scalar:
    return pa.scalar(text, _TEXT)


def _joined(*parts: pa.Array | pa.Scalar | str) -> pa.Array:
    """Concatenate texts row by row. The result is NULL where any part is."""
    return pc.binary_join_element_wise(*(_text(part) if isinstance(part, str) else part for part in parts), _text(""))


def _as_bytes(lines: pa.Array) -> bytes:
    as_one_list = pa.LargeListArray.from_arrays([0, len(lines)], lines)
    data: bytes = pc.binary_join(as_one_list, _text(""))[0].as_buffer().to_pybytes()
    return data


_CSV = _Format(encode_cell, _csv_texts, time_quote="")
_JSON = _Format(json.dumps, _json_texts, time_quote='"')
