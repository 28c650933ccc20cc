"""Convert the values that cbor2 and msgpack return to JSON's types."""

import json
import re
import struct
from base64 import b64encode
from typing import Any

from .binary_format import MAX_DEPTH, MAX_VALUES, TOO_DEEP, TOO_MANY_VALUES
from .floats import shortest
from .readings import UnpackError

INVALID_KEY = "the payload has a key that JSON can't represent, such as a list"

_UNCHANGED = frozenset((str, int, bool, type(None)))
_unpack_float32 = struct.Struct(">f").unpack


def float32_pattern(marker: bytes) -> re.Pattern[bytes]:
    """Return the pattern for a format's 32-bit floats, which are big-endian and follow the byte `marker`.

    Both libraries return 64-bit floats, without saying which were sent with 32 bits. The pattern also matches bytes
    inside other values. That is harmless: such a match only shortens a 64-bit float that has exactly the same value.
    """
    return re.compile(re.escape(marker) + b"(?=(....))", re.DOTALL)  # looks ahead, so a false match hides no real one


def as_json_values(content: Any, payload: bytes, float32: re.Pattern[bytes]) -> Any:
    """Convert the decoded content of `payload` in place, and return it. Raises UnpackError."""
    # Almost any short text is a valid scalar: `0`, a common Last Will, is -17 in CBOR and 48 in MessagePack.
    if type(content) is not dict and type(content) is not list:
        raise UnpackError("the payload is a single value, not a map or a list")
    count = 0
    floats: list[tuple[Any, Any, float]] = []  # shortening is slow, so it waits until the limits are checked
    containers: list[tuple[Any, int]] = [(content, 1)]  # with levels; the loop appends, which is faster than recursion
    for container, level in containers:
        count += len(container)
        if count > MAX_VALUES:
            raise UnpackError(TOO_MANY_VALUES)
        if level > MAX_DEPTH:
            raise UnpackError(TOO_DEEP)
        items: Any = _with_text_keys(container).items() if type(container) is dict else enumerate(container)
        for key, value in items:
            kind = type(value)
            if kind in _UNCHANGED:
                continue
            if kind is float:
                floats.append((container, key, value))
            elif kind is dict or kind is list:
                containers.append((value, level + 1))
            else:  # None stands for CBOR's `undefined` and its unassigned simple values
                container[key] = as_base64(value) if kind is bytes else None
    if floats:
        sent_as_float32 = set(map(_unpack_float32, float32.findall(payload)))
        for container, key, value in floats:
            if (value,) in sent_as_float32:
                container[key] = shortest(value)
    return content


def _with_text_keys(container: dict[Any, Any]) -> dict[str, Any]:
    """Convert a map's keys in place, and return the map."""
    for key in container:
        if type(key) is not str:
            break
    else:
        return container
    converted = {as_key(key): value for key, value in container.items()}
    container.clear()
    container.update(converted)
    return container


def as_key(key: object) -> str:
    """Return the text for a key of a map. Raises UnpackError."""
    if type(key) is int or type(key) is str:
        return str(key)
    if type(key) is bytes:
        return as_base64(key)
    if key is None or type(key) in (bool, float):
        return json.dumps(key)
    raise UnpackError(INVALID_KEY)


def as_base64(data: bytes) -> str:
    """Return the text for a byte string."""
    return b64encode(data).decode()
