"""Round a sensor's value for display, by the same rule as `rounded` in the dashboard's `format.js`."""

from collections.abc import Sequence
from decimal import ROUND_HALF_UP, Decimal

_TEMPERATURES = ("°C", "°F")
_SIGNIFICANT_DIGITS = 6  # the precision of a 32-bit float


def rounded(value: float, unit: str | None, thresholds: Sequence[float]) -> float:
    """Round to two decimals for a temperature or from 10,000 on, and otherwise to six significant digits.

    More digits remain if the value would otherwise reach or cross a threshold. The value must be finite.
    """
    exact = Decimal(repr(value))
    has_two_decimals = abs(value) < 1e15 and (abs(value) >= 1e4 or unit in _TEMPERATURES)
    decimals = 2 if has_two_decimals else _SIGNIFICANT_DIGITS - 1 - exact.adjusted()
    while True:  # ends at the latest when all digits remain
        shown = float(exact.quantize(Decimal(1).scaleb(-decimals), ROUND_HALF_UP))
        if all(_side(shown, threshold) == _side(value, threshold) for threshold in thresholds):
            return shown or 0.0  # not -0.0
        decimals += 1


def _side(value: float, threshold: float) -> int:
    return (value > threshold) - (value < threshold)
