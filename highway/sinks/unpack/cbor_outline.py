"""Check the structure of a CBOR payload before cbor2 builds its values.

cbor2 turns a list that is a key into a tuple, and puts it into a dict. A publisher can give thousands of tuples the same
hash, and 128 KiB of those would block the event loop for over a second. cbor2's `strict_hashable_types` prevents that,
but refuses integer keys too, which devices use to save bytes.
"""

from .binary_format import MAX_CONTAINERS, MAX_DEPTH, MAX_VALUES, TOO_DEEP, TOO_MANY_CONTAINERS, TOO_MANY_VALUES
from .json_values import INVALID_KEY
from .readings import UnpackError

# An item's first byte has its major type in three bits. The other five are a number below 24, or say how many bytes of
# a number follow (RFC 8949, section 3).
_BYTES, _TEXT, _LIST, _MAP, _TAG = 2, 3, 4, 5, 6
_NUMBER_BYTES = {24: 1, 25: 2, 26: 4, 27: 8}
_INDEFINITE = 31
_BREAK = 0xFF  # ends an item of indefinite length
_UNTIL_BREAK = -2  # as the number of remaining items: counting down never reaches 0, and it is even before a key


def _scalar_size(first_byte: int) -> int:
    """Return the size of a whole item if it contains no other item and its first byte determines it, or else 0."""
    major_type, number = divmod(first_byte, 32)
    if major_type in (_LIST, _MAP, _TAG) or number == _INDEFINITE:
        return 0
    if major_type in (_BYTES, _TEXT):
        return 1 + number if number < 24 else 0
    return 1 + _NUMBER_BYTES.get(number, 0)


_SCALAR_SIZES = [_scalar_size(first_byte) for first_byte in range(256)]


def check_outline(payload: bytes) -> None:
    """Raise UnpackError if a map or a list is a key, or if the payload is clearly beyond the limits.

    Malformed CBOR is left to cbor2, which stops at or before the place where this function does.
    """
    position, end = 0, len(payload)
    remaining, is_map = 1, False  # of the current container; a map's keys count as items
    outer: list[tuple[int, bool]] = []
    declared_values = containers = 0
    while position < end:
        if not remaining:
            if not outer:
                return
            remaining, is_map = outer.pop()
            continue
        first_byte = payload[position]
        if size := _SCALAR_SIZES[first_byte]:
            position += size
            remaining -= 1
            continue

        position += 1
        major_type, number = first_byte >> 5, first_byte & 31
        is_indefinite = number == _INDEFINITE
        if number in _NUMBER_BYTES:
            start, position = position, position + _NUMBER_BYTES[number]
            number = int.from_bytes(payload[start:position])
        if first_byte == _BREAK:
            remaining = 0
            continue
        if major_type < _LIST and not is_indefinite:  # a long string
            position += number
            remaining -= 1
            continue

        containers += 1
        if containers > MAX_CONTAINERS:
            raise UnpackError(TOO_MANY_CONTAINERS)
        if major_type == _TAG:  # its content follows, and takes its place
            continue
        if major_type >= _LIST and is_map and not remaining % 2:
            raise UnpackError(INVALID_KEY)
        outer.append((remaining - 1, is_map))
        if len(outer) > MAX_DEPTH + 2:  # a decimal fraction is a list, and its mantissa may come in chunks
            raise UnpackError(TOO_DEEP)
        is_map = major_type == _MAP
        if is_indefinite:
            remaining = _UNTIL_BREAK
        else:
            remaining = 2 * number if is_map else number
            declared_values += number
            if declared_values > MAX_VALUES:
                raise UnpackError(TOO_MANY_VALUES)
