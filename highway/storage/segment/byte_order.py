"""Conversion of number arrays between big-endian, as on the disk, and the byte order of the processor."""

import sys
from array import array


def to_big_endian(values: array[int]) -> bytes:
    """Return `values` as big-endian bytes; `values` itself isn't changed."""
    if sys.byteorder == "little":
        values = values[:]
        values.byteswap()
    return values.tobytes()


def from_big_endian(typecode: str, data: bytes) -> array[int]:
    """Return the array of type `typecode` that `to_big_endian` turned into `data`."""
    values = array(typecode, data)
    if sys.byteorder == "little":
        values.byteswap()
    return values
