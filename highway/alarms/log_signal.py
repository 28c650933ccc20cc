"""Wake a task that follows some logs when there is something new, so that it needn't poll. Owner: the event loop."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from highway.broker import Broker
from highway.broker.logs.feed import Feed


@contextmanager
def waking(broker: Broker, feeds: Collection[Feed], wake: Callable[[], None]) -> Iterator[None]:
    """Within the block, call `wake` when one of the logs has new messages, or the set of all logs changes.

    Each call of `wake` slows down publishing, so leave the block after the first call.
    """
    broker.logs.watchers.add(wake)
    for feed in feeds:
        feed.watch(wake)
    try:
        yield
    finally:
        broker.logs.watchers.discard(wake)
        for feed in feeds:
            feed.unwatch(wake)
