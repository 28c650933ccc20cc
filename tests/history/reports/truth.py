"""The right answers, by step. They come from the true usage and values, not from the broker's rules for drops."""

from bisect import bisect_left
from collections import defaultdict
from itertools import pairwise
from statistics import fmean

from tests.history.reports.sensors import DAY_MS, HOUR_MS

PLAIN = {"mean": fmean, "min": min, "max": max}
TOTALS = {"sum": sum, "count": len}


def consumption(counts, question):
    good = [count for count in counts if not count.is_dropout]
    parts = question.parts(good[0].time_ms, good[-1].time_ms)
    return {step_ms: _used_at(good, end_ms) - _used_at(good, start_ms) for step_ms, start_ms, end_ms in parts}


def _used_at(counts, time_ms):
    row = max(1, bisect_left(counts, time_ms, key=lambda count: count.time_ms))
    earlier, later = counts[row - 1 : row + 1]
    return earlier.used + (later.used - earlier.used) * (time_ms - earlier.time_ms) / (later.time_ms - earlier.time_ms)


def is_deep_in_dropout(counts, question):
    """Return whether all readings in and near a range are one dropout, which then looks like an idle counter.

    A reading is near if it is within a day, or is the nearest one. `increase` looks for that within a day or a step,
    and further only if it has found no earlier reading.
    """
    margin_ms = max(DAY_MS, question.step_ms)
    if any(0 < question.from_ms - count.time_ms <= margin_ms for count in counts):
        counts = [one for one in counts if question.from_ms - margin_ms <= one.time_ms <= question.until_ms + margin_ms]
    times = [count.time_ms for count in counts]
    first = min(bisect_left(times, question.from_ms - DAY_MS), bisect_left(times, question.from_ms) - 1)
    end = max(bisect_left(times, question.until_ms + DAY_MS), bisect_left(times, question.until_ms) + 1)
    return {count.is_dropout for count in counts[max(0, first) : end]} == {True}


def increase(counts, question):
    """Return the usage by step, and the number of resets."""
    good = [one for one in counts if not one.is_dropout]
    used, resets = defaultdict(int), 0
    for earlier, later in pairwise(good[:1] + good):
        if question.from_ms <= later.time_ms < question.until_ms:
            used[question.step_of(later.time_ms)] += later.used - earlier.used
            resets += later.is_reset and later is not earlier
    return dict(used), resets


def held(changes, question, aggregate, now_ms):
    """Aggregate a value that stays the same between its changes."""
    durations = defaultdict(list)
    for (time_ms, value), (next_ms, _) in pairwise([*changes, (now_ms, None)]):
        for step_ms, start_ms, end_ms in question.parts(time_ms, next_ms):
            durations[step_ms].append((value, end_ms - start_ms))
    return {step_ms: _weighted(aggregate, *zip(*pairs, strict=True)) for step_ms, pairs in durations.items()}


def _weighted(aggregate, values, durations_ms):
    if aggregate == "hours":
        return sum(ms for value, ms in zip(values, durations_ms, strict=True) if value) / HOUR_MS
    return fmean(values, durations_ms) if aggregate == "mean" else PLAIN[aggregate](values)


def plain(readings, question, aggregate):
    values = defaultdict(list)
    for time_ms, value in readings:
        if question.from_ms <= time_ms < question.until_ms:
            values[question.step_of(time_ms)].append(value)
    return {step_ms: (PLAIN | TOTALS)[aggregate](found) for step_ms, found in values.items()}
