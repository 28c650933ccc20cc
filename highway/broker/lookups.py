"""Run long work in turns, as coroutines, so that it holds up no client.

`Lookups` runs requests to the logs that may take long, such as the start of a replay, `$fetch` and `$range`. A lookup
is an `async def` that awaits its reads with `answer_to`, and `let_others_run` during long computations. Each client has one
active lookup, and its other lookups wait. Clients take turns after each read. So a search through a whole log
delays the lookups of other clients only by single reads. The search ends when its client disconnects.
"""

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Generator, Hashable, Iterable
from dataclasses import dataclass
from functools import partial
from types import coroutine
from typing import Any

from highway.clock import Clock
from highway.errors import StorageError
from highway.foundations.coroutines import wait_for

from .turns import TURN_S, Scheduler

STEP_ITEMS = 200  # a lookup handles this many cheap items, such as positions, without a pause


async def for_each_in_turns[T](
    scheduler: Scheduler, clock: Clock, items: Iterable[T], call: Callable[[T], object]
) -> None:
    """`Core.for_each`, for work that is no lookup."""
    turn_ends = clock.monotonic() + TURN_S
    for item in items:
        call(item)
        if clock.monotonic() >= turn_ends:
            await wait_for(scheduler.call_soon)
            turn_ends = clock.monotonic() + TURN_S


@coroutine
def let_others_run() -> Generator[None, object]:
    """Give the other lookups a turn. Only a lookup may await this."""
    yield


async def for_each_in_lookup[T](items: Iterable[T], call: Callable[[T], object]) -> None:
    """Call `call` with each item, and `let_others_run` after every STEP_ITEMS."""
    for number, item in enumerate(items, 1):
        call(item)
        if not number % STEP_ITEMS:
            await let_others_run()


class Cancellable:
    """A coroutine that can be started before it is awaited, and cancelled at any time.

    A native coroutine allows neither: it can't be awaited once started, and Python warns if it is never started.
    """

    __slots__ = ("steps",)

    def __init__(self, create: Callable[[], Awaitable[Any]]) -> None:
        self.steps = self._run(create)

    @staticmethod
    def _run(create: Callable[[], Awaitable[Any]]) -> Generator[Any, Any, Any]:
        return (yield from create().__await__())

    def __await__(self) -> Generator[Any, Any, Any]:
        return self.steps

    def start(self) -> bool:
        """Run the coroutine up to its first `await`, which must be `let_others_run`. Return True if it has ended."""
        try:
            awaited = next(self.steps)
        except StopIteration:
            return True
        assert awaited is None
        return False

    def cancel(self) -> None:
        """End the coroutine. Code that awaits it gets None."""
        self.steps.close()


# Maximum number of concurrent disk reads for all lookups. The storage engine has two read threads, which also write.
MAX_LOOKUP_READS = 2


@dataclass(slots=True, eq=False)
class _Lookup:
    """One lookup, which answers `size` requests."""

    task: Cancellable
    done: Callable[[Any], None]
    is_wanted: Callable[[], bool]
    size: int


class Lookups:
    """The lookups of all clients."""

    def __init__(self, scheduler: Scheduler, clock: Clock) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._queues: dict[Hashable, deque[_Lookup]] = {}  # by client; the first lookup of each is active
        self._requests: dict[Hashable, int] = {}  # the sum of `size` in each queue
        # Clients whose active lookup can continue, in turn order, each with the result that the lookup was awaiting.
        self._ready: OrderedDict[Hashable, object] = OrderedDict()
        self._free = MAX_LOOKUP_READS
        self._is_due = False

    def run[T](
        self,
        client: Hashable,
        create: Callable[[], Awaitable[T]],
        done: Callable[[T | Exception | None], None],
        is_wanted: Callable[[], bool] = lambda: True,
        size: int = 1,
    ) -> None:
        """Queue the lookup that `create` returns. It starts in a later turn, after the client's earlier lookups.

        `size` is the number of requests that the lookup answers. `done` gets the result or the exception, or None if
        the lookup was cancelled or `is_wanted` returned False.
        """
        queue = self._queues.setdefault(client, deque())
        queue.append(_Lookup(Cancellable(create), done, is_wanted, size))
        self._requests[client] = self.waiting(client) + size
        if len(queue) == 1:
            self._ready[client] = None
            self._wake()

    def waiting(self, client: Hashable) -> int:
        """Return the number of requests of a client that are not answered yet."""
        return self._requests.get(client, 0)

    def cancel(self, client: Hashable) -> None:
        """Cancel all lookups of a client that has disconnected."""
        if client not in self._queues:
            return
        self._ready.pop(client, None)
        del self._requests[client]
        for lookup in self._queues.pop(client):
            lookup.task.cancel()
            lookup.done(None)

    def _wake(self) -> None:
        if self._ready and self._free and not self._is_due:
            self._is_due = True
            self._scheduler.call_soon(self._take_turns)

    def _take_turns(self) -> None:
        self._is_due = False
        end = self._clock.monotonic() + TURN_S
        try:
            while self._ready and self._free:
                self._step(*self._ready.popitem(last=False))
                if self._clock.monotonic() >= end:
                    break
        finally:
            self._wake()

    def _step(self, client: Hashable, result: object) -> None:
        """Run the client's active lookup up to its next `await`."""
        queue = self._queues[client]
        lookup = queue[0]
        outcome: Any = None
        try:
            if lookup.is_wanted():
                read = lookup.task.steps.send(result)
                if read is None:
                    self._ready[client] = None
                else:
                    read(partial(self._have_read, client, lookup))
                    self._free -= 1
                return
            lookup.task.cancel()
        except StopIteration as end:
            outcome = end.value
        except StorageError as error:
            # Drop the traceback to break a reference cycle: its frames hold the error in a local variable. Don't clear
            # the frames, because other tasks may have received the same error.
            outcome = error.with_traceback(None)
        except Exception as error:  # noqa: BLE001  passed to `done`
            outcome = error
        queue.popleft()
        if queue:
            self._requests[client] -= lookup.size
            self._ready[client] = None
        else:
            del self._queues[client], self._requests[client]
        lookup.done(outcome)

    def _have_read(self, client: Hashable, lookup: _Lookup, result: object = None) -> None:
        self._free += 1
        queue = self._queues.get(client)
        if queue is not None and queue[0] is lookup:  # the lookup may have been cancelled during the read
            self._ready[client] = result
        self._wake()
