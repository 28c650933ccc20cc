"""Find the steps of a report that have only a part of their time, so that a short bar isn't taken for a low value.

A step is partial if the range starts or ends within it, or if it isn't over. For a total of readings, a step is also
partial if the sensor's readings start or end within it, or if an outage takes some of them away.
"""

from typing import NamedTuple

from .counters import Consumption, Increase
from .outages import Outage
from .reducers import CONSUMPTION, INCREASE, Steps
from .selection import NO_END, Period
from .series import Series

_TOTALS = ("sum", INCREASE, CONSUMPTION)
_DUE_INTERVALS = 2  # a reading is missing after this many of the sensor's mean intervals, which allows for jitter


class Ends(NamedTuple):
    """The range of a request. A counted end is an offset or a number of messages, and so may lie within any step."""

    period: Period
    now_ms: int
    is_start_counted: bool
    is_end_counted: bool


class _Reach(NamedTuple):
    """The time that a series has readings for, and how much more on each side is no sign of missing readings."""

    first_ms: int
    last_ms: int
    slack_before_ms: int
    slack_after_ms: int
    awaited_ms: int = 0  # for so long, a later reading may still complete the total; the last step lacks it meanwhile


def partial_of(series: Series, aggregate: str, steps: Steps, ends: Ends) -> tuple[list[int], Period | None]:
    """Return the starts of the partial steps, and the time that a total covers if that is less than the range.

    `steps` must have a length. A returned step may have no point.
    """
    from_ms, until_ms = _range_of(series, ends)
    edges_ms = [from_ms, until_ms] if from_ms else [until_ms]
    partial = {steps.start_of(edge_ms) for edge_ms in edges_ms if steps.start_of(edge_ms) != edge_ms}
    reach = _reach_of(series, steps, ends) if aggregate in _TOTALS else None
    if reach is None:
        return sorted(partial), None

    first_step_ms = steps.start_of(reach.first_ms)
    latest_start_ms = reach.first_ms - reach.slack_before_ms
    if max(first_step_ms, from_ms) < latest_start_ms:
        partial.add(first_step_ms)
    last_step_ms = steps.start_of(reach.last_ms)
    next_due_ms = reach.last_ms + reach.slack_after_ms
    if next_due_ms < until_ms and steps.start_of(next_due_ms) == last_step_ms:
        partial.add(last_step_ms)

    ends_early = next_due_ms + reach.awaited_ms < until_ms
    starts_late = 0 < from_ms < latest_start_ms
    has_times = bool(ends.period.from_ms) or ends.period.until_ms != NO_END  # otherwise, the readings are the range
    lacks_readings = has_times and (starts_late or ends_early)
    return sorted(partial), Period(reach.first_ms, reach.last_ms) if lacks_readings else None


def steps_with_outages(outages: list[Outage], aggregate: str, steps: Steps) -> set[int]:
    """Return the starts of the steps whose total lacks something because of an outage, but may have a point."""
    partial = set()
    for before_ms, after_ms, interval_ms in outages:
        # A reading that is due at midnight belongs to the new day, even if the sensor is a little early.
        jitter_ms = interval_ms // 10
        first_step_ms = steps.start_of(before_ms + interval_ms + jitter_ms)
        last_step_ms = steps.start_of(after_ms - interval_ms + jitter_ms)
        if aggregate != INCREASE:
            partial |= {first_step_ms, last_step_ms}
        elif first_step_ms != steps.start_of(after_ms):  # the growth has gone to a later step
            partial.add(first_step_ms)
    return partial


def _range_of(series: Series, ends: Ends) -> Period:
    """Return the range in Unix ms, up to now. Its start is 0 if it begins with the earliest reading."""
    from_ms, until_ms = ends.period
    if series.last is not None and ends.is_start_counted:
        from_ms = series.oldest_ms
    if series.last is not None and ends.is_end_counted:
        until_ms = series.last[1] + 1
    return Period(from_ms, min(until_ms, ends.now_ms))


def _reach_of(series: Series, steps: Steps, ends: Ends) -> _Reach | None:
    """Return the reach of a total, or None if it has no readings."""
    assert steps.length_ms is not None
    intervals = series.messages - series.missing - series.unconverted - 1
    due_ms = steps.length_ms
    if series.last is not None and intervals > 0:
        due_ms = _DUE_INTERVALS * (series.last[1] - series.oldest_ms) // intervals
    reducer = series.reduced
    if isinstance(reducer, Consumption):
        covered = reducer.covered
        is_current = ends.period.until_ms >= ends.now_ms
        return _Reach(covered.start, covered.stop, 0, 0, due_ms if is_current else 0) if covered else None
    if series.last is None:
        return None
    if isinstance(reducer, Increase):  # the growth before a counter's first reading is unknown
        first_ms = ends.period.from_ms if reducer.has_earlier_reading else series.oldest_ms
        return _Reach(first_ms, series.last[1], 0, due_ms)
    return _Reach(series.oldest_ms, series.last[1], due_ms, due_ms)
