"""Apply a field's `scale` and `valid` settings to its raw values, before the values are converted to their type."""

import math
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from highway.descriptions import DescribedField

from .values import to_number


def adjusted(field: DescribedField | None, sent: Sequence[Any]) -> Sequence[Any]:
    """Return a field's raw values with each number multiplied by `scale`, or None if it is then outside `valid`.

    A number in quotes counts as a number. Other values are unchanged, so that a reader can count failed conversions.
    """
    if field is None or not field.is_adjusted:
        return sent
    if set(map(type, sent)) in ({int}, {float}):
        # Adjust each distinct value once. This needs values of one type, because 1, 1.0 and True are equal as dict
        # keys.
        results = {value: _adjust(field, value) for value in set(sent)}
        return list(map(results.__getitem__, sent))
    return [_adjust(field, value) for value in sent]


def unscaled(field: DescribedField | None, charted: Any) -> Any:
    """Invert `scale`: return the raw value that gives `charted`, or the closest float if none gives it exactly."""
    if field is None or field.scale is None or (number := to_number(charted)) is None:
        return charted
    quotient = Decimal(repr(number)) / Decimal(repr(field.scale))
    closest = float(quotient)
    candidates = round(quotient), closest, math.nextafter(closest, math.inf), math.nextafter(closest, -math.inf)
    return next((sent for sent in candidates if _product(sent, field.scale) == number), closest)


def _adjust(field: DescribedField, sent: Any) -> Any:
    number = to_number(sent)
    if number is None:
        return sent
    if field.scale is not None:
        number = sent = _product(number, field.scale)
    if field.valid is not None and not field.valid[0] <= number <= field.valid[1]:
        return None
    return sent


def _product(number: float, scale: float) -> int | float:
    """Multiply in decimal arithmetic. In binary, 3 times 0.1 is 0.30000000000000004."""
    if type(number) is int and type(scale) is int:
        return number * scale
    return float(Decimal(repr(number)) * Decimal(repr(scale))) or 0.0  # `or 0.0` turns -0.0 into 0.0
