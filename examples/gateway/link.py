"""A link between the gateway and the central broker that fails: each Enter cuts it, and the next one restores it."""

import asyncio
import signal
import sys

LISTEN, TARGET = 1885, 1884
connections = set()
is_up = True


async def copy(reader, writer):
    """Forward in one direction until the connection ends."""
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()


async def connect(reader, writer):
    """Forward one connection in both directions."""
    if not is_up:
        writer.close()
        return
    other_reader, other_writer = await asyncio.open_connection("127.0.0.1", TARGET)
    pair = {writer, other_writer}
    connections.update(pair)
    try:
        tasks = [asyncio.create_task(copy(reader, other_writer)), asyncio.create_task(copy(other_reader, writer))]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for one in pair:
            one.close()
        connections.difference_update(pair)


async def main():
    global is_up
    async with await asyncio.start_server(connect, "127.0.0.1", LISTEN):
        while True:
            print(f"the link is {'up' if is_up else 'down'}; press Enter to change that", flush=True)
            if not await asyncio.to_thread(sys.stdin.readline):
                return
            is_up = not is_up
            if not is_up:
                for writer in list(connections):
                    writer.close()


if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # a background job keeps ignoring Ctrl-C
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C prints no traceback
asyncio.run(main())
