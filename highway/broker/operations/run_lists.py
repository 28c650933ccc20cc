"""Lists of the periods ("runs") in which the broker could receive messages, for `broker_uptime`.

A list is sorted, and ends with the current run. Each function may understate the uptime since some time, which delays
an alarm. None overstates it, which could cause a false alarm.
"""

from collections.abc import Iterable

type Runs = list[tuple[int, int]]  # (start, end) in milliseconds

MAX_RUNS = 100
_EXACT_RUNS = 10  # the newest runs are never merged, because their readings may be evaluated again after a crash
# The stored start of the current run may be this much earlier than the computed one, due to rounding.
_ROUNDING_MS = 500


def ending_with(current: tuple[int, int], others: Iterable[tuple[int, int]]) -> Runs:
    """Return the union of `others` up to the start of the current run, followed by that run."""
    began_ms, _ = current
    runs: Runs = []
    for start_ms, end_ms in sorted(others):
        if began_ms - start_ms < _ROUNDING_MS:
            break
        until_ms = min(end_ms, began_ms)
        if runs and start_ms <= runs[-1][1]:
            runs[-1] = runs[-1][0], max(runs[-1][1], until_ms)
        else:
            runs.append((start_ms, until_ms))
    return [*runs, current]


def thinned(runs: Runs) -> Runs:
    """Return at most `MAX_RUNS` runs with the same total duration.

    Two neighbours are merged by moving the later run back to the end of the earlier one. A timer that began within them
    loses at most their duration. So the pair is chosen whose duration is the smallest share of the uptime after it, and
    the error stays a small share of any timer, however many runs the timer spans.
    """
    runs = list(runs)
    while len(runs) > MAX_RUNS:
        durations_ms = [end_ms - start_ms for start_ms, end_ms in runs]
        later_ms = sum(durations_ms[-_EXACT_RUNS:])
        shares = {}
        for at in reversed(range(1, len(runs) - _EXACT_RUNS)):
            shares[at] = (durations_ms[at - 1] + durations_ms[at]) / max(1, later_ms)
            later_ms += durations_ms[at]
        at = min(shares, key=shares.__getitem__)
        start_ms, end_ms = runs[at - 1]
        runs[at - 1 : at + 1] = [(start_ms, end_ms + durations_ms[at])]
    return runs
