"""Helpers for value and silence alarms: choose the cluster node that sends them, and time their work."""

import asyncio
from contextlib import suppress
from math import inf, isinf

from highway.broker.core import Core
from highway.foundations.turns import STEP_ITEMS

_TASK = "=alarms"  # the name of the cluster's lock; no bridge or sink can have this name
STEP_ALARMS = STEP_ITEMS  # alarms handled per turn of the event loop
_AFTER_CRASH_S = 2.0


def first_store_at(core: Core) -> float:
    """Return the monotonic time by which to store what is being recovered from the logs; infinite without a crash.

    A gateway that is switched off at the mains may never run for the usual interval between two writes. Each start would
    then read more messages again, until retention deletes them.
    """
    report = core.storage.report
    return inf if report.clean or report.new else core.clock.monotonic() + _AFTER_CRASH_S


async def is_in_charge(core: Core) -> bool:
    """Try to become the node that sends all alarms. On success, this node has caught up with the others' writes."""
    cluster = core.storage.cluster
    return cluster is None or await cluster.try_lock(_TASK)


async def sleep_until(event: asyncio.Event, *, at_most_s: float) -> None:
    """Wait until an event is set, or for a time, which may be infinite."""
    with suppress(TimeoutError):
        async with asyncio.timeout(None if isinf(at_most_s) else at_most_s):
            await event.wait()
