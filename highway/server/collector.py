"""Runs Python's garbage collector so that it doesn't pause a large fleet, and memory stays bounded all the same.

A full collection looks at every object. With 100,000 sessions it takes a second and finds nothing, because Highway
breaks its reference cycles itself: `tests/server/test_cycles.py` holds that. Libraries and plugins may leave some. So:

    young objects   are collected often, and each is looked at only once or twice
    old objects     are collected only when their number has doubled, and new clients don't explain that

Only `highway serve` does this. A program with `highway.Broker` keeps its own settings.

Owner: the event loop.
"""

import asyncio
import gc
import logging
import sys
from collections.abc import Callable

logger = logging.getLogger("highway.server")

# New objects that start a young collection. The default of 700 would start one for every few messages, over lists and
# tuples without cycles. With 50,000 one would take ten milliseconds.
YOUNG_OBJECTS = 10_000
# Python subtracts freed objects from the new ones. While clients replace old objects by new ones, the count stays low
# and the young generation grows to the size of the fleet. So young collections also run at this interval.
YOUNG_INTERVAL_S = 0.1
# How often all objects are counted, which takes a millisecond for each gigabyte.
COUNT_INTERVAL_S = 5.0
# The most objects that a new session or connection explains. One with a few subscriptions has less than half.
OBJECTS_PER_CLIENT = 200
GROWTH_FACTOR = 2

_MIDDLE_GENERATION = 1
_NEVER = 2**31 - 1


class Growth:
    """Tells garbage from growth: how many objects the process is known to need. That number never falls."""

    def __init__(self, objects: int, clients: int) -> None:
        self._needed = objects
        self._most_clients = clients

    def is_unexplained(self, objects: int, clients: int) -> bool:
        """Take the current numbers, and return whether so many objects may be garbage that a full collection is due."""
        newcomers = max(0, clients - self._most_clients)
        self._most_clients += newcomers
        self.confirm(min(objects, self._needed + newcomers * OBJECTS_PER_CLIENT))
        return objects > GROWTH_FACTOR * self._needed

    def confirm(self, objects: int) -> None:
        """Note that so many objects are no garbage."""
        self._needed = max(self._needed, objects)


class Collector:
    """The schedule of collections for one run of a broker."""

    def __init__(self, loop: asyncio.AbstractEventLoop, count_clients: Callable[[], int]) -> None:
        """`count_clients` returns the number of sessions plus that of connections."""
        self._loop = loop
        self._count_clients = count_clients
        self._growth = Growth(sys.getallocatedblocks(), count_clients())

    def start(self) -> None:
        """Turn the garbage collector on, until the event loop ends."""
        gc.freeze()  # most objects made so far live as long as the process
        gc.set_threshold(YOUNG_OBJECTS, 0, _NEVER)
        gc.enable()
        self._collect_young()
        self._collect_old_if_due()

    def _collect_young(self) -> None:
        self._loop.call_later(YOUNG_INTERVAL_S, self._collect_young)
        gc.collect(_MIDDLE_GENERATION)

    def _collect_old_if_due(self) -> None:
        self._loop.call_later(COUNT_INTERVAL_S, self._collect_old_if_due)
        if self._growth.is_unexplained(sys.getallocatedblocks(), self._count_clients()):
            found = gc.collect()
            self._growth.confirm(sys.getallocatedblocks())
            logger.debug("full garbage collection: %d objects freed", found)
