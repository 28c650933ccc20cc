"""Yield to the event loop during long computations, so that they don't delay MQTT traffic.

    use           for                                                     it yields
    in_turns      a loop over many items; the usual choice                first, and then every millisecond
    Turns         work that spans several loops or functions              first, and then every millisecond
    parts_of      a method of `Turns`, for items cheaper than a clock     before a part, every millisecond
    in_steps      cheap items, if a short loop must not be interrupted    after every `STEP_ITEMS` items
    GrowingTurns  work that must keep up with the publishers (alarms)     after 2 to 25 ms: later if clients are busy
    GentleTurns   work that can wait (history)                            after 0.1 to 10 ms, and pauses for clients

All of them need an asyncio task. `highway.broker` runs without asyncio, and has `Core.for_each`, and in lookups
`for_each_in_lookup` and `let_others_run`.
"""

import asyncio
import heapq
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Protocol

from highway.clock import Clock

_TURN_S = 0.001
STEP_ITEMS = 200  # suits items that take about 20 us each, such as alarms
_SORTED_AT_ONCE = 500  # rows; that takes about a millisecond

# `GrowingTurns` may run twice as long as the clients' last turn. Evaluating a reading takes longer than storing it, so
# with a smaller share a busy broker's alarms would fall ever further behind.
_GROWING_SHARE = 2
_GROWING_MIN_S = 0.002  # as long as a turn of the broker's deliveries
_GROWING_MAX_S = 0.025

_GENTLE_MIN_S = 0.0001
_GENTLE_MAX_S = 0.01
_PAUSE_S = 0.001  # the shortest wait of the event loop
_ACTIVE_S = 1.0  # clients count as active for this long after a packet


class Turns:
    """Splits a long task into time slices of one millisecond. The task must await `give_way` frequently."""

    def __init__(self) -> None:
        self._end = 0.0

    async def give_way(self) -> None:
        """Yield to the event loop if a millisecond has passed since this method last yielded."""
        if time.monotonic() >= self._end:
            await asyncio.sleep(0)
            self._end = time.monotonic() + _TURN_S

    async def parts_of[T](self, items: Iterable[T]) -> AsyncIterator[list[T]]:
        """Yield a copy of `items` in short lists. Use it where an item takes less time than a look at the clock."""
        copied = list(items)
        for start in range(0, len(copied), STEP_ITEMS):
            await self.give_way()
            yield copied[start : start + STEP_ITEMS]


async def in_turns[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over `items`, yielding to the event loop before the first item and then once per millisecond."""
    end = 0.0
    for item in items:
        if time.monotonic() >= end:
            await asyncio.sleep(0)
            end = time.monotonic() + _TURN_S
        yield item


async def in_steps[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run after every `STEP_ITEMS`. Don't modify `items` meanwhile."""
    for number, item in enumerate(items, 1):
        yield item
        if not number % STEP_ITEMS:
            await asyncio.sleep(0)


async def first_in_order[T](rows: Sequence[T], key: Callable[[T], Any], count: int, *, is_reversed: bool) -> list[T]:
    """Return the first `count` rows in the order of `key`, yielding to the event loop while sorting."""
    count = min(count, len(rows))  # a count from a request may be too large for `islice` on a 32-bit system
    parts = []
    async for at in in_turns(range(0, len(rows), _SORTED_AT_ONCE)):
        part = rows[at : at + _SORTED_AT_ONCE]
        parts.append(sorted(zip(map(key, part), part, strict=True), key=itemgetter(0), reverse=is_reversed)[:count])
    merged = heapq.merge(*parts, key=itemgetter(0), reverse=is_reversed)
    return [row async for _, row in in_turns(islice(merged, count))]


class GrowingTurns:
    """A task's share of the event loop. The longer the clients' turns take, the more time the task gets."""

    def __init__(self, clock: Clock) -> None:
        self._monotonic = clock.monotonic
        self._turn_ends = 0.0

    async def of[T](self, items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
        """Yield the items in parts, with turns for the clients between them."""
        for start in range(0, len(items), STEP_ITEMS):
            if (paused_at := self._monotonic()) >= self._turn_ends:
                await asyncio.sleep(0)
                now = self._monotonic()
                self._turn_ends = now + min(max(_GROWING_MIN_S, _GROWING_SHARE * (now - paused_at)), _GROWING_MAX_S)
            yield items[start : start + STEP_ITEMS]


class _PacketCounter(Protocol):
    messages_received: int


class GentleTurns:
    """Limits a task's share of the event loop while clients are active.

        no message has arrived for a second  turns of 1 to 10 ms, without pauses
        clients are active                   short turns with a pause after each, so that few messages are delayed
        `must_hurry` returns True            each turn is as long as the loop's other work took (1 to 10 ms)

    Without the last rule, a broker that is always busy would never write its history, and retention would wait for
    ever.
    """

    def __init__(self, counters: _PacketCounter, must_hurry: Callable[[], bool]) -> None:
        self._counters = counters
        self._must_hurry = must_hurry
        self._packets = counters.messages_received
        self._active_until = 0.0
        self._turn_ends = 0.0

    @property
    def is_turn_over(self) -> bool:
        return time.monotonic() >= self._turn_ends

    async def run(self, steps: Iterable[None]) -> None:
        """Run a generator to its end, and yield to the event loop whenever the turn is over."""
        for _ in steps:
            if self.is_turn_over:
                await self.give_way()

    async def give_way(self) -> None:
        """Let the event loop do its other work, and begin the next turn."""
        left_at = time.monotonic()
        if self._packets != self._counters.messages_received:
            self._packets = self._counters.messages_received
            self._active_until = left_at + _ACTIVE_S
        is_gentle = left_at < self._active_until and not self._must_hurry()
        await asyncio.sleep(_PAUSE_S if is_gentle else 0)
        now = time.monotonic()
        fair_turn_s = min(max(_TURN_S, now - left_at), _GENTLE_MAX_S)
        self._turn_ends = now + (_GENTLE_MIN_S if is_gentle else fair_turn_s)
