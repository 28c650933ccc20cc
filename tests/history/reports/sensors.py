"""Random sensors that know the truth behind their readings.

The broker sees only the readings, so it can't know better in these cases. The sensors avoid them:

- fast counter: a dropout during or just before which the counter grows by over 1% looks like a reset;
- quick refill: a slow counter that restarts, and is back within 1% at its next change, looks like a dropout;
- shallow reset: a restart at 90% of the old value or more looks like a correction;
- unread usage: what a counter counts between its last reading and its restart is in no reading;
- unknown pace: dropouts before a meter's first change look like resets, unless that change is a small step;
- open dropout: a dropout that begins or ends a series has no value to return to.

A series may begin with the 0 of a boot. The jump from it must count, and be reported as a reset.
"""

from itertools import pairwise
from typing import NamedTuple

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
# The amounts by which a daily counter can grow, and how often it does so in a day at most.
DAILY_COUNTERS = [
    ([0] * 20 + [0.25], 8),  # a rain gauge
    ([0, 500, 500, 502], 1),  # a machine that books one batch a day
    ([250], 1),  # a feeder that gives the same dose every day
    ([1, 1, 1, 300], 8),  # a line whose count often grows by under 1% before it restarts
]


class Count(NamedTuple):
    """A reading of a counter."""

    time_ms: int
    sent: float
    used: float  # the true usage since the first reading
    is_reset: bool = False
    is_dropout: bool = False


def reading_times(rng, span):
    """Yield the times of a periodic sensor with outages. Without jitter, readings fall on the edges of steps."""
    interval_ms = rng.choice([1, 1, 2, 3, 6, 24]) * HOUR_MS
    jitter_ms = rng.choice([1, MINUTE_MS])
    time_ms = span.start
    while time_ms < span.stop:
        yield time_ms + rng.randrange(jitter_ms)
        time_ms += interval_ms * (rng.randrange(2, 60) if rng.random() < 0.01 else 1)


def lifetime_meter(rng, span):
    """Return the readings of a meter that idles, corrects itself and is replaced, and whose reader has dropouts."""
    unit = rng.choice([1, 0.125])
    shown, used, is_idle = rng.choice([3000, 24_000, 10**9]), 0, False
    counts = []
    for time_ms in reading_times(rng, span):
        is_idle ^= rng.random() < 0.03
        growth = 0 if is_idle or not counts else unit * rng.choice([0, 1, 1, 2, 3])
        if counts and shown > 100 and rng.random() < 0.01:
            growth = -unit
        is_reset = bool(counts) and shown > 100 and growth >= 0 and rng.random() < 0.002
        shown = growth if is_reset else shown + growth
        used += growth
        counts.append(Count(time_ms, shown, used, is_reset))
    counts = _with_known_pace(counts, _with_dropouts(rng, counts.copy()))
    change = next((later for earlier, later in pairwise(counts) if _is_visible_change(earlier, later)), None)
    has_boot = change is not None and not change.is_reset and rng.random() < 0.5
    boot = Count(counts[0].time_ms - 10_000, 0, -counts[0].sent)
    return [boot, counts[0]._replace(is_reset=True), *counts[1:]] if has_boot else counts


def _is_visible_change(earlier, later):
    return earlier.sent != later.sent and not (earlier.is_dropout or later.is_dropout)


def _with_known_pace(true_counts, counts):
    """Undo the dropouts before a meter's first visible change, if that is a reset or never comes."""
    for row, (earlier, later) in enumerate(pairwise(counts), 1):
        if _is_visible_change(earlier, later):
            return true_counts[:row] + counts[row:] if later.is_reset else counts
    return true_counts


def _with_dropouts(rng, counts):
    chance = rng.choice([0.01, 0.05, 0.3])
    last_change = 1
    row = 1
    while row < len(counts):
        before = counts[row - 1].sent
        end = row + rng.choice([1, 1, 1, 2, 5, 60])
        if rng.random() < chance and end < len(counts) and _is_slow(last_change, before, counts[row : end + 1]):
            low = rng.choice([0, 0, 0, -1, before // 2])
            counts[row:end] = [count._replace(sent=low, is_dropout=True) for count in counts[row:end]]
            row = end
        else:
            last_change = counts[row].sent - before or last_change
        row += 1
    return counts


def _is_slow(last_change, before, counts):
    """Return whether a meter changes so little that the broker can recognise a dropout of all but the last reading."""
    growth = counts[-1].sent - before
    has_reset = any(count.is_reset for count in counts)
    return before >= 100 and not has_reset and growth >= 0 and max(abs(last_change), growth) <= before / 100


def daily_counter(rng, span):
    """Return the readings of a counter that really restarts every day, and often reaches the same value again."""
    amounts, most_per_day = rng.choice(DAILY_COUNTERS)
    only_changes = rng.random() < 0.5
    first = rng.choice(amounts) if most_per_day == 1 else 0  # the series may begin when the counter is full
    counts = [Count(span.start, first, 0)]
    for day_ms in range(span.start + DAY_MS, span.stop - DAY_MS, DAY_MS):
        counts.append(Count(day_ms, 0, counts[-1].used, is_reset=counts[-1].sent > 0))
        for number, hour in enumerate(range(2, 24, 3)):
            amount = rng.choice(amounts) if number < most_per_day else 0
            if most_per_day > 1 and not counts[-1].sent:
                amount = min(amount, 1)  # no quick refill
            if amount or not only_changes:
                counts.append(Count(day_ms + hour * HOUR_MS, counts[-1].sent + amount, counts[-1].used + amount))
    return counts


def oven(rng, span):
    """Return (time, temperature) for each change of an oven, which may keep a temperature for many days."""
    changes = []
    time_ms = span.start + rng.randrange(48) * HOUR_MS
    while time_ms < span.stop:
        changes.append((time_ms, rng.choice([0, 0, 30, 80, 180.5, 220])))
        time_ms += rng.choice([1, 30, 60, 60, 180, 600, 1440, 9000]) * MINUTE_MS
    return changes


def road(rng, span):
    """Return (time, speed) for each reading of a periodic sensor."""
    times = [time_ms + minute * MINUTE_MS for time_ms in reading_times(rng, span) for minute in (0, 20)]
    return [(time_ms, rng.randrange(200) / 2) for time_ms in times]


class Uploads(NamedTuple):
    """What a sensor has measured, as (time, value), and what it has sent, as (time of arrival, payload)."""

    readings: list
    messages: list


def _list_of(readings):
    return {"data": [{"ts": time_ms, "v": value} for time_ms, value in readings]}


def rain_gauge(rng, span):
    """Return a gauge that uploads lists, and sends some again: alone, or together with its next readings."""
    readings, messages, unconfirmed = [], [], []
    for time_ms in range(span.start, span.stop, 6 * HOUR_MS):
        taken = [(time_ms - rng.randrange(1, 4) * HOUR_MS, rng.choice([1, 1, 2.5])) for _ in range(rng.randrange(1, 5))]
        readings += taken
        messages.append((time_ms, _list_of(unconfirmed + taken)))
        # A list of one timestamp that comes again after the history was written looks like new events.
        is_recognisable = len(dict(taken)) > 1
        unconfirmed = taken if is_recognisable and rng.random() < 0.1 else []
        delays = rng.choices([0, 1, 5, 30], k=rng.choice([0, 0, 0, 1, 2]) if is_recognisable else 0)
        messages += [(time_ms + hours * HOUR_MS, _list_of(taken)) for hours in delays]
    return Uploads(readings, messages)


def gate(rng, span):
    """Return a gate that sends each passage without a list. Some passages have the same second."""
    times = [time_ms for time_ms in range(span.start, span.stop, 17 * HOUR_MS) for _ in range(rng.randrange(1, 4))]
    return Uploads([(time_ms, 1) for time_ms in times], [(time_ms + 500, {"ts": time_ms, "v": 1}) for time_ms in times])


def turnstile(rng, span):
    """Return a turnstile that uploads its passages in lists. The last second of one list is often the next one's first."""
    readings, messages = [], []
    for first_ms, last_ms in pairwise(range(span.start, span.stop, 11 * HOUR_MS)):
        passages = [(first_ms, 1)] * rng.randrange(3) + [(last_ms - HOUR_MS, 1)] + [(last_ms, 1)] * rng.randrange(3)
        readings += passages
        messages.append((last_ms + 500, _list_of(passages)))
    return Uploads(readings, messages)


def tariff(rng, span):
    """Return a service that publishes each week's prices hours or weeks before that week."""
    readings, messages = [], []
    for week_ms in range(span.start, span.stop, 7 * DAY_MS):
        prices = [(week_ms + hour * HOUR_MS, rng.randrange(50)) for hour in range(0, 168, 4)]
        readings += prices
        messages.append((week_ms - rng.choice([1, 48, 500]) * HOUR_MS, _list_of(prices)))
    return Uploads(readings, messages)
