"""Limit the history writer's share of the event loop.

    no message has arrived for a second          turns of 1 to 10 ms, without pauses
    clients are active                           short turns with a pause after each, so that few messages are delayed
    the writer would fall behind the publishers  each turn is as long as the loop's other work took (1 to 10 ms)

Without the last rule, a broker that is always busy would never write its history, and retention would wait for ever.
"""

import asyncio
import time
from collections.abc import Callable, Iterable

from highway.broker.sys_topics import Counters

_TURN_S = 0.001
_SHORT_TURN_S = 0.0001
_LONGEST_TURN_S = 0.01
_PAUSE_S = 0.001  # the shortest wait of the event loop
_ACTIVE_S = 1.0


class Pace:
    """Divides the writer's work on one span into turns of the event loop."""

    def __init__(self, counters: Counters, must_hurry: Callable[[], bool]) -> None:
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
        fair_turn_s = min(max(_TURN_S, now - left_at), _LONGEST_TURN_S)
        self._turn_ends = now + (_SHORT_TURN_S if is_gentle else fair_turn_s)
