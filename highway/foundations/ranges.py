"""Arithmetic on half-open ranges of offsets."""

from collections.abc import Iterable, Sequence
from typing import Any


def subtract(ranges: Iterable[tuple[int, int]], holes: Iterable[Sequence[Any]]) -> list[tuple[int, int]]:
    """Return the parts of `ranges` that no hole covers.

    The first two items of each hole are its start and end offsets.
    """
    ordered = sorted((hole[0], hole[1]) for hole in holes)
    left = []
    for start, end in ranges:
        position = start
        for from_offset, to_offset in ordered:
            if from_offset >= end:
                break
            if position < from_offset:
                left.append((position, from_offset))
            position = max(position, to_offset)
        if position < end:
            left.append((position, end))
    return sorted(dict.fromkeys(left))
