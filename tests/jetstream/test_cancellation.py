"""A task that is cancelled inside nats-py ends. Otherwise, a stopping node would wait for that task forever."""

import asyncio
import signal
import time
from contextlib import suppress

import pytest

from highway.jetstream.errors import UnavailableError
from highway.jetstream.link import Link

TURNS = 40  # more event loop iterations than one operation takes


async def ask(links, _url):
    await links[0].request("INFO")


async def ask_nobody(links, _url):
    with suppress(UnavailableError):
        await links[0].ask("nobody", b"", 10)


async def connect(links, url):
    links.append(await Link.open([url]))


@pytest.mark.sampled
@pytest.mark.parametrize("operation", [ask, ask_nobody, connect])
def test_a_task_can_be_cancelled_at_any_moment(server, operation):
    links = []

    async def survives(turns):
        async def repeat():
            while not task.cancelling():
                await operation(links, server.url)

        task = asyncio.create_task(repeat())
        for _ in range(turns):
            time.sleep(0.001)  # noqa: ASYNC251  the server answers before the next iteration
            await asyncio.sleep(0)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        return not task.cancelled()

    async def run():
        await connect(links, server.url)
        try:
            assert [turns for turns in range(TURNS) if await survives(turns)] == []
        finally:
            for link in links:
                await link.close()

    asyncio.run(run())


def test_a_request_times_out_while_the_send_buffer_is_full(server):
    async def fill_the_buffer(link):
        async with link.connection.request("fill", 0.5) as client:
            while not asyncio.current_task().cancelling():
                await client.publish("nobody", bytes(500_000))

    async def run():
        link = await Link.open([server.url])
        server.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(UnavailableError, match="TimeoutError"):
                await fill_the_buffer(link)
        finally:
            server.send_signal(signal.SIGCONT)
            await link.close()

    asyncio.run(run())
