"""Call libraries that block for as long as a server is silent."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future


async def in_own_thread[T](name: str, work: Callable[[], T]) -> T:
    """Run `work` in a new daemon thread, so that a hung server blocks neither a thread pool nor the broker's exit."""
    # A future keeps its error, so no frame in the error's traceback may keep the future: that would be a cycle.
    return await asyncio.wrap_future(_start(name, work))


def _start[T](name: str, work: Callable[[], T]) -> Future[T]:
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()
    threading.Thread(target=_run, args=(work, result), name=name, daemon=True).start()
    return result


def _run[T](work: Callable[[], T], result: Future[T]) -> None:
    try:
        result.set_result(work())
    except Exception as error:  # noqa: BLE001  the caller gets it
        result.set_exception(error)
        del result  # this frame is in the traceback
