"""Encode readings as a history block. The module `blocks` decodes it.

The history writer runs in the event loop, so the encoder is a generator that yields after each short piece of work.
"""

import json
import sys
from array import array
from collections.abc import Generator, Iterator, Sequence
from itertools import chain, compress, islice, repeat
from operator import contains, gt, itemgetter, le, mul, sub, truediv
from typing import Any, NamedTuple

import zstandard
from pydantic_core import from_json

from highway.foundations.compression import compressor

from .blocks import BINARY, DECIMALS, HEAD, JSON, TYPECODES, VERSION, Keys
from .values import EXACT_IN_FLOAT

type Steps[T] = Generator[None, None, T]  # a generator that yields where it may be paused, and returns a T

# An object or list that would exceed one of the next four limits is stored whole, as JSON. This bounds the number of
# columns, even if every payload has new keys.
_MAX_PARTS = 256  # the total number of keys and list indexes in one block
_MAX_LIST_ITEMS = 64
_MAX_KEY_CHARS = 200  # limited because the block's column directory repeats a key for each column nested in it
_MAX_DEPTH = 6
_MAX_DIGITS = 9
_SAMPLE = 15  # the number of values used to guess a column's decimal places and its typical increment
_LEAST_STEP = 100  # smaller typical increments are treated as noise; only timestamps and counters advance steadily
_STEP_VALUES = 512  # the number of values processed between two pauses, which takes about 0.1 ms
# The depth at which a value is cut off if it is too deeply nested to be parsed again; no reader looks that deep.
_MAX_JSON_DEPTH = 100

_to_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class _Part(NamedTuple):
    """The values at one payload path (`keys`), for the readings that have that path."""

    keys: Keys
    rows: Sequence[int]  # the ascending indexes of these readings in the block
    values: Sequence[Any]

    def where(self, wanted: Sequence[bool]) -> _Part:
        return _Part(self.keys, list(compress(self.rows, wanted)), list(compress(self.values, wanted)))


def encode_block(times: Sequence[int], contents: Sequence[Any], undated: Sequence[int] = ()) -> bytes:
    """Encode a block in one call, by running `block_in_steps` to its end."""
    steps = block_in_steps(times, contents, undated)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return bytes(end.value)


def block_in_steps(times: Sequence[int], contents: Sequence[Any], undated: Sequence[int] = ()) -> Steps[bytes]:
    """Return the block for 1 to MAX_READINGS parsed payloads, which are in the order of their messages.

    `undated` has the indexes of the readings without a valid time in the time field.
    """
    count = len(times)
    if not all(map(le, times, islice(times, 1, None))):
        order = sorted(range(count), key=times.__getitem__)
        yield
        times, contents = itemgetter(*order)(times), itemgetter(*order)(contents)
        undated = list(compress(range(count), map(set(undated).__contains__, order)))
    yield
    dated = _presence(sorted(set(range(count)).difference(undated)), count) if 0 < len(undated) < count else b""
    form, data = yield from _differences(times, digits=0)
    directory, sections = [[(), int(bool(dated)), len(data), *form]], [dated + data]
    for part in (yield from _Splitter().columns(_Part((), range(count), contents))):
        presence = _presence(part.rows, count)
        form, data = yield from _encoded(part.values)
        directory.append([part.keys, int(bool(presence)), len(data), *form])
        sections.append(presence + data)
    body = yield from _compressed([_to_json(directory).encode() + b"\n", *sections])
    return HEAD.pack(VERSION, count, len(undated), times[0], times[-1]) + body


def _presence(rows: Sequence[int], count: int) -> bytes:
    if len(rows) == count:
        return b""
    presence = bytearray(count)
    for row in rows:
        presence[row] = 1
    return bytes(presence)


def _compressed(sections: list[bytes]) -> Steps[bytes]:
    # All code in this thread shares the compressor, so don't yield until the frame is complete.
    stream = compressor().compressobj(sum(map(len, sections)))
    # Flush after each column, so that zstd builds a separate code table for it.
    parts = [stream.compress(section) + stream.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK) for section in sections]
    parts.append(stream.flush())
    yield
    return b"".join(parts)


# From payloads to columns.


class _Splitter:
    """Splits the payloads of one block into columns."""

    def __init__(self) -> None:
        self._parts_left = _MAX_PARTS

    def columns(self, part: _Part) -> Steps[list[_Part]]:
        """Split a part recursively into columns. The columns of a list are in the order of its items."""
        kinds = set(map(type, part.values))
        yield
        if kinds.isdisjoint((dict, list, bytes)) or len(part.keys) >= _MAX_DEPTH:
            return [part]
        columns = []
        for same in _by_kind(part, kinds):
            inner_keys = self._take_keys(same.values)
            yield
            if not inner_keys:
                columns.append(same)
            for key in inner_keys:
                columns += yield from self.columns(_inner_part(same, key))
        return columns

    def _take_keys(self, values: Sequence[Any]) -> Sequence[str | int]:
        """Return the keys or list indexes by which to split the values, and deduct their count from `_parts_left`.

        The result is empty if the values must be stored whole.
        """
        if not isinstance(values[0], dict | list) or not values[0]:
            return ()
        longest = max(map(len, values))
        if longest > self._parts_left or (isinstance(values[0], list) and longest > _MAX_LIST_ITEMS):
            return ()
        keys = range(longest) if isinstance(values[0], list) else _keys_in(values)
        if len(keys) > self._parts_left or any(len(str(key)) > _MAX_KEY_CHARS for key in keys):
            return ()
        self._parts_left -= len(keys)
        return keys


def _keys_in(objects: Sequence[dict[str, Any]]) -> list[str]:
    """Return the keys of some objects, in the order in which they first appear."""
    if len(set().union(*objects)) == len(objects[0]):
        return list(objects[0])
    return list(dict.fromkeys(chain.from_iterable(objects)))


def _by_kind(part: _Part, kinds: set[type]) -> Iterator[_Part]:
    """Split a part by type: objects, lists, binary payloads and the rest. Empty objects and lists go with the rest."""
    if len(kinds) == 1 and all(part.values):
        yield part
        return
    found = [type(value) if value and isinstance(value, dict | list | bytes) else None for value in part.values]
    for kind in dict.fromkeys(found):
        yield part.where([one is kind for one in found])


def _inner_part(part: _Part, key: str | int) -> _Part:
    try:
        return _Part((*part.keys, key), part.rows, list(map(itemgetter(key), part.values)))
    except KeyError:
        has_key = list(map(contains, part.values, repeat(key)))
    except IndexError:
        has_key = list(map(gt, map(len, part.values), repeat(key)))
    return _inner_part(part.where(has_key), key)


# From a column to bytes.


def _encoded(values: Sequence[Any]) -> Steps[tuple[list[Any], bytes]]:
    """Return a column's encoding (DECIMALS, JSON or BINARY, with its parameters) and its encoded data."""
    kinds = set(map(type, values))
    if kinds == {bytes}:
        return [BINARY], b""
    if kinds == {int} and min(values) > -EXACT_IN_FLOAT and max(values) < EXACT_IN_FLOAT:
        yield
        return (yield from _differences(values, digits=0))
    if float in kinds and kinds <= {int, float}:
        for digits in range(1, _MAX_DIGITS + 1):
            if (integers := (yield from _scaled(values, 10**digits))) is not None:
                return (yield from _differences(integers, digits))
    texts = []
    for start in range(0, len(values), _STEP_VALUES // 4):
        texts.append(
            _json_items(values[start : start + _STEP_VALUES // 4], is_nested=not kinds.isdisjoint((dict, list)))
        )
        yield
    return [JSON], f"[{','.join(texts)}]".encode()


def _scaled(values: Sequence[float], divisor: int) -> Steps[list[int] | None]:
    """Return the values times `divisor` as integers, or None if the integers wouldn't restore every value exactly."""
    integers: list[int] = []
    while len(integers) < len(values):
        # Test a small sample first, because most divisors fail on the first few values.
        some = list(values[len(integers) : len(integers) + (_STEP_VALUES if integers else _SAMPLE)])
        try:
            rounded = list(map(float.__round__, map(mul, some, repeat(float(divisor)))))
        except OverflowError, ValueError:  # infinite, or NaN
            return None
        if list(map(truediv, rounded, repeat(divisor))) != some:
            return None
        integers += rounded
        if len(integers) > _SAMPLE:
            yield
    return integers if min(integers) > -EXACT_IN_FLOAT and max(integers) < EXACT_IN_FLOAT else None


def _differences(integers: Sequence[int], digits: int) -> Steps[tuple[list[Any], bytes]]:
    changes = list(map(sub, islice(integers, 1, None), integers))
    sample = sorted(changes[:_SAMPLE])
    median = sample[len(sample) // 2] if sample else 0
    step = median if abs(median) > _LEAST_STEP else 0
    if step:
        yield
        changes = list(map(sub, changes, repeat(step)))
    yield
    differences = _narrowest(changes)
    if sys.byteorder == "big":
        differences.byteswap()
    return [DECIMALS, digits, differences.itemsize, integers[0], step], differences.tobytes()


def _narrowest(integers: list[int]) -> array[int]:
    *narrow, widest = TYPECODES.values()
    for typecode in narrow:
        try:
            return array(typecode, integers)
        except OverflowError:
            continue
    return array(widest, integers)


def _json_items(values: Sequence[Any], *, is_nested: bool) -> str:
    """Encode values as a JSON list without its enclosing brackets."""
    try:
        text = _to_json(values)
        if is_nested:
            from_json(text)  # raises ValueError if the nesting is too deep to be read back
    except RecursionError, ValueError:
        text = _to_json(_cut(list(values), _MAX_JSON_DEPTH))
    return text[1:-1]


def _cut(value: Any, depth_left: int) -> Any:
    """Return a copy of `value` in which objects and lists nested more than `depth_left` levels deep are None."""
    if not isinstance(value, dict | list):
        return value
    if not depth_left:
        return None
    if isinstance(value, list):
        return [_cut(item, depth_left - 1) for item in value]
    return {key: _cut(item, depth_left - 1) for key, item in value.items()}
