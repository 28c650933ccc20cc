"""Yield to the event loop during long computations, so that they don't delay MQTT traffic."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

T = TypeVar("T")

_TURN_S = 0.001


class Turns:
    """Splits a long task into time slices of one millisecond. The task must await `give_way` frequently."""

    def __init__(self) -> None:
        self._end = 0.0

    async def give_way(self) -> None:
        """Yield to the event loop if a millisecond has passed since this method last yielded."""
        if time.monotonic() >= self._end:
            await asyncio.sleep(0)
            self._end = time.monotonic() + _TURN_S


async def in_turns(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over `items`, yielding to the event loop before the first item and then once per millisecond."""
    end = 0.0
    for item in items:
        if time.monotonic() >= end:
            await asyncio.sleep(0)
            end = time.monotonic() + _TURN_S
        yield item
