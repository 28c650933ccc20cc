"""Turn messages into readings: a time and values. History, dashboard, export, queries and sinks all use this module.

A field is a path of keys and list indexes, joined by dots: `gps.lat`, `axles.0`. `.` is the whole payload.
docs/readings.md has the rules for users.

Messages are decoded as columns. While the payloads are plain JSON, no Python function is called for each of them.
"""

import json
import math
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias

from pydantic_core import from_json

from highway.broker.extensions.bridging import original_time_ms
from highway.storage import Columns, Record

FieldPath: TypeAlias = tuple[str, ...]

WHOLE = "."
COMMIT_TIME = "$commit_ms"  # a field that every message has
BARE_OR_VALUE: FieldPath = ("$value",)  # a payload that is a single value, else its field `value`
FIELD_PATTERN = r"\.|[^.]+(\.[^.]+)*"

_MAX_DEPTH = 64  # of a value that is written as JSON; programs that read it have limits too
_MAX_LISTED_DEPTH = 6
_MAX_LISTED_ITEMS = 16  # of a list; a waveform must not hide the fields behind it
_MAX_NUMBER_CHARS = 400
_EXACT_IN_FLOAT = 1 << 53
_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
# What printf and Arduino write for a failed measurement. Strings match too, so that their content stays as it is.
_STRING_OR_NO_NUMBER = re.compile(r'("(?:[^"\\]|\\.)*"?)|-?\b(?:nan|inf|ovf)\b', re.IGNORECASE | re.DOTALL)
_SWITCHES = {"on": True, "true": True, "1": True, "off": False, "false": False, "0": False}

# A time before 2000 is an uptime, or comes from a clock that was never set.
_FIRST_MS = 946_684_800_000
_LAST_MS = 7_258_118_400_000  # 2200; InfluxDB and pandas end in 2262
_YEAR_MS = 365 * 86_400_000
_TIME_NAMES = ("time", "timestamp", "ts")


class Column(NamedTuple):
    """A column with a field of the payload: its name, the keys and list indexes that lead to the value, and its type."""

    name: str
    path: FieldPath
    kind: str = "json"  # a key of CONVERTERS
    is_guessed: bool = False  # the type comes from sample messages, so long integers must not be rounded


def path_of(field: str) -> FieldPath:
    """Return the parts of a field."""
    return () if field == WHOLE else tuple(field.split("."))


# Payloads.


def parse_payload(payload: bytes) -> Any:
    """Return the content of a payload: its JSON value, else its text, else its bytes; None if it is empty."""
    payload = payload.rstrip(b"\0")  # the end of a string in C
    try:
        return from_json(payload)
    except ValueError:
        return _parse_leniently(payload)


def parse_payloads(payloads: Sequence[bytes]) -> list[Any]:
    """Return the content of each payload."""
    try:
        return list(map(from_json, payloads))
    except ValueError:
        return list(map(parse_payload, payloads))


def _parse_leniently(payload: bytes) -> Any:
    content: str | bytes
    try:
        content = text = payload.decode("utf-8-sig").strip()
    except UnicodeDecodeError:
        content, text = payload, payload.decode("latin-1")  # such as a degree sign in a unit
    if text.startswith(("{", "[")):
        text = _STRING_OR_NO_NUMBER.sub(lambda found: found[1] or "NaN", text)
    try:
        return json.loads(text, strict=False)
    except (ValueError, RecursionError):
        return content or None


# Fields.


def value_at(content: Any, path: FieldPath) -> Any:
    """Return the value of a field, or None. A key may have dots itself: `PM2.5` is found if `PM2` has no `5`."""
    if not path:
        return content
    if path == BARE_OR_VALUE:
        return value_at(content, ("value",)) if isinstance(content, (dict, list)) else content
    if isinstance(content, list):
        index = path[0]
        if index.isascii() and index.isdigit() and len(index) < 10 and int(index) < len(content):
            return value_at(content[int(index)], path[1:])
        content = _senml(content)
    if isinstance(content, dict):
        for length in range(1, len(path) + 1):
            key = ".".join(path[:length])
            if key in content and (value := value_at(content[key], path[length:])) is not None:
                return value
    return None


def _senml(pack: list[Any]) -> dict[str, Any]:
    """Return the values of a SenML pack (RFC 8428) by name, with and without the base name; empty for another list.

    If a name has several values, the last one counts. `bt` is the time of the last record, with its base time.
    """
    values: dict[str, Any] = {}
    by_full_name: dict[str, Any] = {}
    base: dict[str, Any] = {}
    seconds = 0.0
    for entry in pack:
        if not isinstance(entry, dict):
            return {}
        base |= {key: entry[key] for key in ("bn", "bt", "bv") if key in entry}
        base_name, name = base.get("bn", ""), entry.get("n", "")
        value = next((entry[key] for key in ("v", "vb", "vs", "vd", "s") if key in entry), None)
        if value is None or not isinstance(base_name, str) or not isinstance(name, str) or not (base_name or name):
            continue
        if (base_value := to_number(base.get("bv"))) and (number := to_number(entry.get("v"))) is not None:
            value = base_value + number
        if base_name + name in by_full_name or name not in values:  # else it is the same name of another device
            values[name or base_name] = value
        by_full_name[base_name + name] = value
        seconds = (_to_float(base.get("bt")) or 0) + (_to_float(entry.get("t")) or 0)
    if seconds:
        values.setdefault("bt", seconds)
    return values | by_full_name


def fields_of(content: Any, path: FieldPath = ()) -> Iterator[tuple[str, Any]]:
    """Yield (field, value) for the single values in a payload, in their order, to offer them to a user."""
    if isinstance(content, list):
        content = _senml(content) or {str(index): item for index, item in enumerate(content[:_MAX_LISTED_ITEMS])}
    if not isinstance(content, dict):
        yield ".".join(path) or WHOLE, content
    elif len(path) < _MAX_LISTED_DEPTH:
        for key, value in content.items():
            if key and key.isprintable():
                yield from fields_of(value, (*path, key))


def main_field(content: Any, stored_ms: int) -> str | None:
    """Return the field to chart if the user names none: the first number that isn't a time, else the first switch.

    Numbers at the top come before nested ones, and those before numbers in quotes, which often are ids.
    """
    candidates: list[tuple[tuple[bool, ...], int, str]] = []
    for field, value in fields_of(content):
        if to_level(value) is None or field.rpartition(".")[2].lower() in _TIME_NAMES:
            continue
        time_ms = None if field == WHOLE else to_time_ms(value)
        if time_ms is None or abs(time_ms - stored_ms) > _YEAR_MS:
            rank = to_number(value) is None, isinstance(value, str), "." in field
            candidates.append((rank, len(candidates), field))
    return min(candidates)[-1] if candidates else None


# Values. Each function returns None for a value that doesn't convert.


def to_number(value: Any) -> int | float | None:
    """Return a finite number, also for one in quotes. An integer keeps all its digits."""
    if type(value) is str:
        text = value.strip()
        if len(text) > _MAX_NUMBER_CHARS or not _NUMBER.fullmatch(text):
            return None
        value = int(text) if text.lstrip("+-").isdigit() else float(text)
    # The comparison is false for NaN, infinity, and integers that are too large for a float.
    return value if type(value) in (int, float) and abs(value) <= sys.float_info.max else None


def is_long_integer(value: Any) -> bool:
    """Return whether a value is an integer, also in quotes, with more digits than a float keeps."""
    number = to_number(value)
    return type(number) is int and abs(number) > _EXACT_IN_FLOAT


def to_level(value: Any) -> int | float | None:
    """Return the number for a chart, in which a switch is 1 or 0."""
    number = to_number(value)
    if number is not None:
        return number
    is_on = _to_boolean(value)
    return None if is_on is None else int(is_on)


def _to_float(value: Any) -> float | None:
    number = to_number(value)
    return None if number is None else float(number)


def _to_integer(value: Any) -> int | None:
    number = to_number(value)
    if type(number) is float and number.is_integer():
        number = int(number)  # JavaScript doesn't distinguish 5 and 5.0
    return number if type(number) is int and -(1 << 63) <= number < 1 << 63 else None


def _to_boolean(value: Any) -> bool | None:
    if isinstance(value, str):
        return _SWITCHES.get(value.strip().lower())
    return bool(value) if value in (0, 1) else None


def to_json(value: Any) -> Any:
    """Return a value as it is if JSON can express it. Within lists and objects, NaN and infinity become null."""
    try:
        return _finite(value, _MAX_DEPTH)
    except RecursionError:
        return None


def _finite(value: Any, depth_left: int) -> Any:
    if not depth_left:
        raise RecursionError
    if isinstance(value, dict):
        return {key: _finite(item, depth_left - 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_finite(item, depth_left - 1) for item in value]
    is_invalid = isinstance(value, bytes) or (isinstance(value, float) and not math.isfinite(value))
    return None if is_invalid else value


def to_text(value: Any) -> str | None:
    """Return strings unchanged, and other values as JSON."""
    if isinstance(value, str):
        return value.encode(errors="replace").decode()  # JSON allows single surrogates, UTF-8 doesn't
    valid = to_json(value)
    return None if valid is None else json.dumps(valid)


def to_time_ms(value: Any) -> int | None:
    """Return Unix milliseconds for ISO 8601 (UTC without a zone), or for Unix time in s, ms, µs or ns."""
    number = to_number(value)
    candidates: Sequence[float] = ()
    if number is not None:
        candidates = number * 1000, number, number // 1000, number // 1_000_000  # at most one of them is plausible
    elif isinstance(value, str):
        with suppress(ValueError):
            moment = datetime.fromisoformat(value.strip().upper())
            candidates = [moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000]
    for time_ms in candidates:
        if _FIRST_MS <= time_ms < _LAST_MS:
            return round(time_ms)
    return None


CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "float": _to_float,
    "integer": _to_integer,
    "boolean": _to_boolean,
    "text": to_text,
    "json": to_json,
}


# Messages.


def as_columns(records: Sequence[Record]) -> Columns:
    """Return records as columns."""
    return Columns(*zip(*records, strict=True)) if records else Columns((), (), (), (), (), ())


class Readings(NamedTuple):
    """The readings of some messages, with one item for each message in each sequence."""

    times: Sequence[int]  # Unix time in ms
    values: list[Sequence[Any]]  # a sequence for each column; None for a missing value


class Decoder:
    """Makes readings with the same columns, and counts what doesn't convert. One thread at a time may use it."""

    def __init__(self, columns: Sequence[Column] = (), time_field: str | None = None) -> None:
        self.columns = columns
        self.time_field = time_field
        self.unconverted: Counter[str] = Counter()  # values by column; "time" for the time field
        self.empty = 0  # messages that have none of the fields
        self._too_narrow: set[Column] = set()  # they were taken for floats, but have long integers

    @property
    def has_time_in_payload(self) -> bool:
        return self.time_field not in (None, COMMIT_TIME)

    def decode(self, messages: Columns) -> Readings:
        """Return the readings of messages whose commit times are those of the wall clock."""
        contents = parse_payloads(messages.payloads) if self.columns or self.has_time_in_payload else []
        found = [
            messages.times if column.path == (COMMIT_TIME,) else _values_at(contents, column.path)
            for column in self.columns
        ]
        in_payload = [values for values in found if values is not messages.times]
        if all(None in values for values in in_payload):
            self.empty += sum(row.count(None) == len(row) for row in zip(*in_payload, strict=True))
        return Readings(self._times(messages, contents), list(map(self._convert, self.columns, found)))

    def _convert(self, column: Column, found: Sequence[Any]) -> Sequence[Any]:
        kinds = set(map(type, found))
        if (column.kind == "float" and kinds <= {int, float}) or (column.kind == "json" and kinds == {float}):
            with suppress(OverflowError):
                numbers = list(map(float, found))
                limit = _EXACT_IN_FLOAT if column.is_guessed and int in kinds else math.inf
                if math.hypot(*numbers) < limit:  # at least as large as each number, and NaN if one is
                    return numbers
        values = list(map(CONVERTERS[column.kind], found))
        if column.kind == "float" and column.is_guessed:
            for index, number in enumerate(values):
                if number and abs(number) >= _EXACT_IN_FLOAT and is_long_integer(found[index]):
                    values[index] = None
                    self._too_narrow.add(column)
        if failed := values.count(None) - found.count(None):
            self.unconverted[column.name] += failed
        return values

    def _times(self, messages: Columns, contents: list[Any]) -> Sequence[int]:
        """Return the time in the chosen field, else the time at the gateway, else the commit time."""
        times = messages.times
        if self.time_field == COMMIT_TIME:
            return times
        if any(messages.properties):
            times = _preferring(list(map(original_time_ms, messages.flags, messages.properties)), times)
        if self.time_field is not None:
            chosen = list(map(to_time_ms, _values_at(contents, path_of(self.time_field))))
            if failed := chosen.count(None):
                self.unconverted["time"] += failed
            times = _preferring(chosen, times)
        return times

    def take_faults(self) -> tuple[int, str]:
        """Return the number of faults since the last call, and a sentence about them."""
        parts = []
        if self.unconverted:
            counts = ", ".join(f"{count:,} of {name}" for name, count in self.unconverted.items())
            parts.append(f"values that don't convert: {counts}")
        for column in sorted(self._too_narrow):
            field = column.name if column.path == BARE_OR_VALUE else ".".join(column.path) or WHOLE
            option = field if field == column.name else f"{column.name}={field}"
            parts.append(f"{column.name} has integers too long for a float: use --field {option}:integer, or :text")
        self._too_narrow.clear()
        if self.empty:
            parts.append(f"messages with none of the fields: {self.empty:,}")
        total = self.unconverted.total() + self.empty
        self.unconverted, self.empty = Counter(), 0
        return total, "; ".join(parts)


def _values_at(contents: list[Any], path: FieldPath) -> list[Any]:
    """Return the value of a field in each payload. Mostly all of them are objects with these keys."""
    try:
        values = contents
        for key in path:
            values = [value[key] for value in values]
    except (KeyError, TypeError):
        return [value_at(content, path) for content in contents]
    return values


def _preferring(times: Sequence[int | None], others: Sequence[int]) -> list[int]:
    return [time_ms or other_ms for time_ms, other_ms in zip(times, others, strict=True)]
