"""Coroutines of the storage engine, which run without an event loop."""

import asyncio
import gc
import weakref

import pytest

from highway.foundations.coroutines import answer_to, run


def test_the_receiver_of_a_result_is_freed_without_a_garbage_collection():
    """It may hold a batch of a megabyte, and large messages make too few objects to start the collector."""

    async def task():
        return await answer_to(lambda answer: answer("batch"))

    receiver = set()
    alive = weakref.ref(receiver)
    gc.disable()
    try:
        run(task(), receiver.add)
        assert receiver == {"batch"}
        del receiver
        assert alive() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("awaitable", [asyncio.Future, lambda: asyncio.sleep(0)])
def test_awaiting_asyncio_names_the_coroutine_and_what_it_may_await(awaitable):
    async def mistaken():
        await awaitable()

    async def start():
        run(mistaken())

    with pytest.raises(TypeError, match=r"mistaken .* awaited asyncio .* only `answer_to` and `wait_for`"):
        asyncio.run(start())
