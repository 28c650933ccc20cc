"""Divide the work of the check into turns of the event loop. Owner: the event loop."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import TypeVar

from highway.alarms.duty import STEP_ALARMS
from highway.broker.turns import TURN_S
from highway.clock import Clock

T = TypeVar("T")

# The check may run twice as long as the clients' last turn. Evaluating a reading takes longer than storing it, so with
# a smaller share a busy broker's alarms would fall ever further behind.
_SHARE_OF_TURN = 2
_MAX_TURN_S = 0.025


class Steps:
    """The check's share of the event loop. The longer the clients' turns take, the more time the check gets."""

    def __init__(self, clock: Clock) -> None:
        self._monotonic = clock.monotonic
        self._turn_ends = 0.0

    async def of(self, items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
        """Yield the items in parts, with turns for the clients between them."""
        for start in range(0, len(items), STEP_ALARMS):
            if (paused_at := self._monotonic()) >= self._turn_ends:
                await asyncio.sleep(0)
                now = self._monotonic()
                self._turn_ends = now + min(max(TURN_S, _SHARE_OF_TURN * (now - paused_at)), _MAX_TURN_S)
            yield items[start : start + STEP_ALARMS]
