"""A proxy between a bridge and its remote broker, which can be cut."""

import asyncio
from contextlib import suppress

HOST = "127.0.0.1"


class Link:
    """While the link or the remote broker is down, new connections wait, so a bridge needs no retries."""

    def __init__(self, remote):
        self.port = None
        self.is_up = asyncio.Event()
        self._remote = remote
        self._bytes_until_cut = None
        self._server = None
        self._transports = set()
        self._tasks = set()

    async def open(self, port):
        self.port = port
        self._server = await asyncio.start_server(self._serve, HOST, port)

    async def close(self):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def mend(self):
        self._bytes_until_cut = None
        self.is_up.set()

    def cut_after(self, byte_count):
        self._bytes_until_cut = byte_count
        if not byte_count:
            self.cut()

    def cut_if_due(self):
        """Cut a link that was to be cut, even if it hasn't carried enough bytes."""
        if self._bytes_until_cut is not None:
            self.cut()

    def cut(self):
        self._bytes_until_cut = None
        self.is_up.clear()
        for transport in self._transports:
            transport.abort()

    async def _serve(self, reader, writer):
        task = asyncio.current_task()
        self._tasks.add(task)
        transports = {writer.transport}
        try:
            with suppress(OSError, asyncio.CancelledError):
                while not (self.is_up.is_set() and self._remote.is_running.is_set()):
                    await self.is_up.wait()
                    await self._remote.is_running.wait()
                remote_reader, remote_writer = await asyncio.open_connection(HOST, self._remote.port)
                transports.add(remote_writer.transport)
                self._transports |= transports
                await asyncio.gather(self._copy(reader, remote_writer), self._copy(remote_reader, writer))
        finally:
            self._tasks.remove(task)
            self._transports -= transports
            for transport in transports:
                transport.abort()

    async def _copy(self, reader, writer):
        with suppress(OSError):
            while (data := await reader.read(1 << 16)) and self.is_up.is_set() and not writer.is_closing():
                if self._bytes_until_cut is None:
                    writer.write(data)
                    continue
                writer.write(data[: self._bytes_until_cut])
                self._bytes_until_cut -= len(data)
                if self._bytes_until_cut <= 0:
                    self.cut()
        writer.close()
