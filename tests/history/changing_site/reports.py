"""Reports, calculated plainly from true values. A series is a list of (time, value), in which None is a bad value."""

from collections import defaultdict
from itertools import pairwise
from statistics import fmean

type Series = list[tuple[int, float | None]]

PLAIN = {"mean": fmean, "min": min, "max": max, "sum": sum, "count": len, "last": lambda values: values[-1]}


def _good(series: Series) -> Series:
    return [(time_ms, value) for time_ms, value in series if value is not None]


def _parts(start_ms: int, end_ms: int, period: range, step_ms: int) -> list[tuple[int, int]]:
    """Return (step, duration) for the time between two instants that lies in the period."""
    start_ms, end_ms = max(start_ms, period.start), min(end_ms, period.stop)
    steps = range(start_ms - start_ms % step_ms, end_ms, step_ms) if start_ms < end_ms else ()
    return [(step, min(end_ms, step + step_ms) - max(start_ms, step)) for step in steps]


def plain(series: Series, aggregate: str, period: range, step_ms: int) -> dict[int, float]:
    steps = defaultdict(list)
    for time_ms, value in _good(series):
        if time_ms in period:
            steps[time_ms - time_ms % step_ms].append(value)
    return {step: PLAIN[aggregate](values) for step, values in steps.items()}


def increase(series: Series, period: range, step_ms: int) -> dict[int, float]:
    """The growth between two readings goes to the later one's step."""
    good = _good(series)
    growth = [(time_ms, value - before) for (_, before), (time_ms, value) in pairwise(good[:1] + good)]
    return plain(growth, "sum", period, step_ms)


def consumption(series: Series, period: range, step_ms: int) -> dict[int, float]:
    """The growth between two readings is shared in proportion to time."""
    steps = defaultdict(float)
    for (start_ms, before), (end_ms, value) in pairwise(_good(series)):
        for step, duration_ms in _parts(start_ms, end_ms, period, step_ms):
            steps[step] += (value - before) * duration_ms / (end_ms - start_ms)
    return steps


def held(series: Series, aggregate: str, period: range, step_ms: int) -> dict[int, float]:
    """Each value counts until the next reading, and a bad one counts for nothing."""
    steps = defaultdict(list)
    for (start_ms, value), (end_ms, _) in pairwise([*series, (period.stop, None)]):
        if value is not None:
            for step, duration_ms in _parts(start_ms, end_ms, period, step_ms):
                steps[step].append((value, duration_ms))
    if aggregate == "mean":
        return {step: fmean(*zip(*parts, strict=True)) for step, parts in steps.items()}
    return {step: PLAIN[aggregate]([value for value, _ in parts]) for step, parts in steps.items()}
