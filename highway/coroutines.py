"""Work in several steps is an `async def` that waits for callbacks, and runs without asyncio.

An asyncio task continues one turn of the event loop after its answer, which would change the order of packets. Besides,
commands and tests have no event loop. These coroutines continue inside the callback that they wait for:

    batch = await answer_to(partial(log.load, offset))

`run` drives such a coroutine. The broker has two more drivers: `Inbox.run` pauses a connection meanwhile, and `Lookups`
lets clients take turns.
"""

from collections.abc import Callable, Collection, Coroutine, Generator
from functools import partial
from types import coroutine
from typing import Any, TypeVar

from highway.errors import StorageError

T = TypeVar("T")


@coroutine
def answer_to(ask: Callable[[Callable[[T], None]], object]) -> Generator[Callable[..., object], T, T]:
    """Call `ask` with a callback, wait until it is called, and return its argument."""
    return (yield ask)


@coroutine
def wait_for(ask: Callable[[Callable[[], None]], object]) -> Generator[Callable[..., object], object, None]:
    """Call `ask` with a callback that takes no argument, and wait until it is called."""
    yield ask


async def wait_for_all(asks: Collection[Callable[[Callable[[], None]], object]]) -> None:
    """Call each of `asks` with a callback, and wait until all callbacks are called."""
    left = len(asks)

    def ask_all(done: Callable[[None], None]) -> None:
        def answered() -> None:
            nonlocal left
            left -= 1
            if not left:
                done(None)

        for ask in asks:
            ask(answered)

    if asks:
        await answer_to(ask_all)


def run(
    task: Coroutine[Callable[..., object], Any, T], done: Callable[[T | StorageError], object] | None = None
) -> None:
    """Run a coroutine, which continues with each answer, and call `done` with its result or the StorageError it raises."""
    _resume(task, done)


def _resume(
    task: Coroutine[Callable[..., object], Any, T],
    done: Callable[[T | StorageError], object] | None,
    answer: object = None,
) -> None:
    # A nested function that passes itself on would be a cycle, and keep each loaded batch until a garbage collection.
    result: T | StorageError
    try:
        ask = task.send(answer)
    except StopIteration as end:
        result = end.value
    except StorageError as error:
        if done is None:
            raise
        result = error.with_traceback(None)  # which refers to this frame, and to those of the caller
    else:
        ask(partial(_resume, task, done))
        return
    if done is not None:
        done(result)
