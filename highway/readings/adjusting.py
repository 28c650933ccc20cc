"""Apply a field's `bits`, `scale`, `add` and `valid` to its raw values, before they are converted to their type."""

import math
import sys
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from highway.descriptions import NOTHING_VALID, Bits, DescribedField

from .values import to_number


def adjusted(field: DescribedField | None, sent: Sequence[Any]) -> Sequence[Any]:
    """Return a field's raw values after `bits`, `scale` and `add`, with None for each result outside `valid`.

    A number in quotes counts as a number. Other values are unchanged, so that a reader can count failed conversions.
    With `bits`, they become None instead, because the word `true` would otherwise set every boolean field.
    """
    if field is None or not field.is_adjusted:
        return sent
    if field.valid == NOTHING_VALID:
        return [None] * len(sent)
    if set(map(type, sent)) in ({int}, {float}):
        # Adjust each distinct value once. This needs values of one type, because 1, 1.0 and True are equal as dict
        # keys.
        results = {value: _adjust(field, value) for value in set(sent)}
        return list(map(results.__getitem__, sent))
    return [_adjust(field, value) for value in sent]


def uncorrected(field: DescribedField | None, charted: Any) -> Any:
    """Invert `scale` and `add`: return the raw value that gives `charted`, or the closest float if none does."""
    if field is None or not field.is_corrected or (number := to_number(charted)) is None:
        return charted
    exact = (Decimal(repr(number)) - Decimal(repr(field.add or 0))) / Decimal(repr(field.scale or 1))
    closest = float(exact)
    candidates = [round(exact), closest, math.nextafter(closest, math.inf), math.nextafter(closest, -math.inf)]
    if field.add is not None:
        # The sum is rounded, so many raw values give it. Prefer 45.1 °F to 45.10000000000004.
        candidates.insert(1, float(f"{closest:.10g}"))
    return next((sent for sent in candidates if _corrected(sent, field.scale, field.add) == number), closest)


def without_add(field: DescribedField, value: float) -> float:
    """Return an adjusted value as it was after `scale`, but before `add`."""
    return value if field.add is None else _corrected(value, None, -field.add)


def _adjust(field: DescribedField, sent: Any) -> Any:
    if field.bits is not None:
        sent = _extract(field.bits, sent)
    number = to_number(sent)
    if number is None:
        return sent
    if field.is_corrected:
        number = sent = _corrected(number, field.scale, field.add)
    if field.valid is not None and not field.valid[0] <= number <= field.valid[1]:
        return None
    return sent


def _extract(bits: Bits, sent: Any) -> int | None:
    """Return the number in some bits of a word, or None if the word isn't a whole number."""
    word = to_number(sent)
    if word is None or word % 1:
        return None
    width = bits.highest - bits.lowest + 1
    mask = (1 << width) - 1
    unsigned = (int(word) >> bits.lowest) & mask  # Python treats a negative word as two's complement
    is_negative = bits.is_signed and unsigned >> (width - 1)
    return unsigned - (1 << width) if is_negative else unsigned


def _corrected(number: float, scale: float | None, add: float | None) -> int | float:
    """Multiply and add in decimal arithmetic. In binary, 3 times 0.1 is 0.30000000000000004."""
    factor = scale or 1
    term = add or 0
    if type(number) is int and type(factor) is int and type(term) is int:
        return number * factor + term
    result = Decimal(repr(number)) * Decimal(repr(factor))
    if term and result.is_finite():
        result = _rounded_sum(result, Decimal(repr(term)))
    return float(result) or 0.0  # `or 0.0` turns -0.0 into 0.0


def _rounded_sum(one: Decimal, other: Decimal) -> Decimal:
    """Add, and keep only the digits that a float has of the larger term. Otherwise 32 °F would be -8e-16 °C."""
    magnitude = max(abs(one), abs(other)).adjusted()
    return round(one + other, sys.float_info.dig - 1 - magnitude)
