"""Schedule Python's garbage collector to avoid long pauses with a large fleet, while keeping memory bounded.

A full collection examines every object. With 100,000 sessions it takes a second and finds nothing, because Highway
breaks its own reference cycles, as `tests/server/test_cycles.py` verifies. Libraries and plugins may still leave
cycles, so the schedule is:

    young objects   are collected often, and each is looked at only once or twice
    old objects     are collected if object count or memory exceeds its allowance, and has doubled since the last time;
                    while there are few of them, also whenever memory has grown by a few MiB

Only `highway serve` does this. A program with `highway.Broker` keeps its own settings.

Owner: the event loop.
"""

import asyncio
import gc
import logging
import sys
from collections.abc import Callable
from functools import partial
from time import process_time

from highway.foundations.process import release_free_memory, resident_bytes
from highway.tasks import Regular, Tasks

logger = logging.getLogger("highway.server")

# The number of new objects that triggers a young collection. The default of 700 would trigger one every few messages,
# only to scan lists and tuples without cycles. With 10,000, the first messages of a fleet would cause pauses of up to 7
# ms.
YOUNG_OBJECTS = 2000
# Young collections also run at this interval, because Python's trigger counts allocations minus deallocations. While
# new objects replace old ones, that count stays low, and the young generation would grow to the size of the fleet.
YOUNG_INTERVAL_S = 0.1
# The interval of young collections while the broker uses less than _QUIET_SHARE of a core. Such a broker creates no
# more objects in this interval than a busy broker does in YOUNG_INTERVAL_S, and frequent wake-ups would be a large part
# of its CPU time.
QUIET_INTERVAL_S = 1.0
_QUIET_SHARE = YOUNG_INTERVAL_S / QUIET_INTERVAL_S
# How often all objects are counted, which takes a millisecond for each gigabyte.
COUNT_INTERVAL_S = 5.0
# Objects allowed for each session or connection before a full collection runs. A sensor with its topics and missed
# messages needs about half as many.
OBJECTS_PER_CLIENT = 100
# A fixed allowance of objects in addition, for topic tables and retained messages. This many take 150 MB.
SPARE_OBJECTS = 2_000_000
# Allowances in bytes, because a cycle of a few objects may hold a large buffer, such as that of a bridge's failed TLS
# connection, or the body of an interrupted HTTP request.
BYTES_PER_CLIENT = 16 * 1024
SPARE_BYTES = 256 * 1024 * 1024
# With fewer new objects than this since the start, a full collection takes less than 50 ms. Such a
# broker, typically a gateway, may not have SPARE_BYTES, so it collects whenever it has grown by SMALL_STEP_BYTES.
FEW_OBJECTS = 110_000
SMALL_STEP_BYTES = 4 * 1024 * 1024
# Allowed in addition for each module that is loaded on demand. The HTTP API alone has nearly FEW_OBJECTS.
OBJECTS_PER_MODULE = 500

_MIDDLE_GENERATION = 1
_NEVER = 2**31 - 1


class Collector:
    """The schedule of collections for one run of a broker."""

    _young: Regular  # set by `start`

    def __init__(self, loop: asyncio.AbstractEventLoop, tasks: Tasks, count_clients: Callable[[], int | None]) -> None:
        """`count_clients` returns the number of sessions plus the number of open connections, or None if it is unknown."""
        self._every = partial(tasks.every, loop, "garbage collection", is_aligned=True)
        self._count_clients = count_clients
        # The peak client count sets the allowance, because Python keeps the memory after a fleet has shrunk.
        self._most_clients = 0
        self._objects_at_start = sys.getallocatedblocks()
        self._modules_at_start = len(sys.modules)
        self._bytes_at_start = resident_bytes()
        self._survivors = 0  # objects left after the last full collection
        self._surviving_bytes = 0
        self._cpu_s = 0.0  # the process's CPU time at the last young collection

    def start(self) -> None:
        """Turn the garbage collector on, until the event loop ends."""
        gc.freeze()  # most objects made so far live as long as the process
        gc.set_threshold(YOUNG_OBJECTS, 0, _NEVER)
        gc.enable()
        self._young = self._every(YOUNG_INTERVAL_S, self._collect_young)
        self._young.call_now()
        self._every(COUNT_INTERVAL_S, self._collect_old_if_due).call_now()

    def _collect_young(self) -> None:
        gc.collect(_MIDDLE_GENERATION)
        used_s = process_time() - self._cpu_s
        self._cpu_s += used_s
        is_quiet = used_s < _QUIET_SHARE * self._young.interval_s
        interval_s = QUIET_INTERVAL_S if is_quiet else YOUNG_INTERVAL_S
        if interval_s != self._young.interval_s:
            self._young.interval_s = interval_s
            self._young.call_in(interval_s)

    def _collect_old_if_due(self) -> None:
        clients = self._count_clients()
        if clients is None:
            return  # the sessions of a takeover would look like garbage
        self._most_clients = max(self._most_clients, clients)
        explained = self._objects_at_start + SPARE_OBJECTS + self._most_clients * OBJECTS_PER_CLIENT
        objects = sys.getallocatedblocks()
        if objects > max(explained, 2 * self._survivors) or resident_bytes() > self._allowed_bytes(objects):
            found = gc.collect()
            release_free_memory()  # otherwise the freed memory would count as surviving
            self._survivors = sys.getallocatedblocks()
            self._surviving_bytes = resident_bytes()
            logger.debug("full garbage collection: %d objects freed", found)

    def _allowed_bytes(self, objects: int) -> int:
        """Return the memory above which a full collection is due."""
        of_code = (len(sys.modules) - self._modules_at_start) * OBJECTS_PER_MODULE
        # With PYTHONMALLOC=malloc, Python always counts 0.
        if 0 < objects < self._objects_at_start + of_code + FEW_OBJECTS:
            return max(self._bytes_at_start, self._surviving_bytes) + SMALL_STEP_BYTES
        explained_bytes = self._bytes_at_start + SPARE_BYTES + self._most_clients * BYTES_PER_CLIENT
        return max(explained_bytes, 2 * self._surviving_bytes)
