"""Convert payload values to a type. Each `to_...` function returns None for a value that doesn't convert."""

import json
import math
import re
import sys
from collections.abc import Callable
from typing import Any

EXACT_IN_FLOAT = 1 << 53
_MAX_DEPTH = 64  # the maximum nesting of JSON output, because the programs that read it have limits too
_MAX_NUMBER_CHARS = 400
_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
_NO_NUMBER = re.compile(r"\s*[+-]?(nan|inf|infinity|ovf)\s*", re.IGNORECASE)
_SWITCHES = {"on": True, "true": True, "1": True, "off": False, "false": False, "0": False}


def is_nan(value: Any) -> bool:
    """Return whether a value marks a failed measurement: a non-finite float, or text such as `nan`, `inf` or `ovf`."""
    if type(value) is str:
        return _NO_NUMBER.fullmatch(value) is not None
    return type(value) is float and not math.isfinite(value)


def is_missing(value: Any) -> bool:
    """Return whether a value is null, empty or NaN. Such a value says nothing about the type of its field."""
    return value is None or value == "" or is_nan(value)


def to_number(value: Any) -> int | float | None:
    """Return a number or numeric string as a finite number, else None. An integer keeps all its digits."""
    if type(value) is str:
        text = value.strip()
        if len(text) > _MAX_NUMBER_CHARS or not _NUMBER.fullmatch(text):
            return None
        value = int(text) if text.lstrip("+-").isdigit() else float(text)
    # The comparison is false for NaN, infinity, and integers that are too large for a float.
    return value if type(value) in (int, float) and abs(value) <= sys.float_info.max else None


def is_long_integer(value: Any) -> bool:
    """Return whether a value is an integer, or an integer string, too large for a float's exact range (2**53)."""
    number = to_number(value)
    return type(number) is int and abs(number) > EXACT_IN_FLOAT


def to_level(value: Any) -> int | float | None:
    """Return a value as a number for a chart. Booleans and texts such as `on` and `off` become 1 and 0."""
    number = to_number(value)
    if number is not None:
        return number
    is_on = _to_boolean(value)
    return None if is_on is None else int(is_on)


def to_float(value: Any) -> float | None:
    """Return a finite number as a float."""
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
    if type(value) is int or (type(value) is float and math.isfinite(value)):
        return repr(value)  # the same result as `json.dumps`, but much faster
    valid = to_json(value)
    return None if valid is None else json.dumps(valid)


CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "float": to_float,
    "integer": _to_integer,
    "boolean": _to_boolean,
    "text": to_text,
    "json": to_json,
}
