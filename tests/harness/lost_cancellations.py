"""The `highway` command, with background tasks that each swallow their first two cancellations."""

import asyncio
import sys
from contextlib import suppress

from highway import tasks
from highway.cli.main import main

PROGRAM = [sys.executable, "-m", "tests.harness.lost_cancellations"]
_LOST = "lost a cancellation: "


def stop_cleanly(broker):
    """Send SIGTERM to a `BrokerProcess` that runs `PROGRAM`. Return the names of the tasks that lost a cancellation."""
    assert broker.stop() == 0
    assert not [line for line in broker.stderr if "Traceback" in line], broker.stderr
    return {line.partition(_LOST)[2] for line in broker.stderr if _LOST in line}


async def _stubborn(name, work):
    inner = asyncio.create_task(work)
    for _ in range(2):  # one from the task's owner, and one from the event loop as it closes
        with suppress(asyncio.CancelledError):
            return await asyncio.shield(inner)
        sys.stderr.write(f"{_LOST}{name}\n")
        if inner.cancelled():  # the closing loop has bypassed the shield
            inner = asyncio.Future()
    return await inner


if __name__ == "__main__":
    start = tasks.Tasks.start
    tasks.Tasks.start = lambda self, name, work, **options: start(self, name, _stubborn(name, work), **options)
    tasks.CLEANUP_S = 0.01
    main()
