"""A TCP proxy between two programs, with the faults of a bad link: cut, stall, half-open, refuse, slow, distant."""

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import AsyncIterator, Callable
from types import TracebackType
from typing import Self

from tests.harness.timing import PATIENCE_S

__all__ = ["FaultProxy"]

_RESET = struct.pack("ii", 1, 0)
_TURNS_TO_ACCEPT = 10  # of the event loop; more than asyncio needs


class _Link:
    """One proxied connection."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.is_stranded = False


class FaultProxy:
    """Listens on `port` and forwards to `target`. Tests call its methods from their own thread."""

    def __init__(self, target: int) -> None:
        self.port = 0
        self.max_bytes: int | None = None  # a connection ends instead of carrying more in one direction
        self.bytes_forwarded = 0
        self.connections = 0  # accepted so far
        self._target = target
        self._links: set[_Link] = set()
        self._flushing: list[asyncio.WriteTransport] = []  # they stay open until their peer has read the rest
        self._server: asyncio.Server | None = None
        self._is_refusing = False
        self._rate: float | None = None  # bytes per second in each direction
        self._delay_s = 0.0  # in each direction
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._never = asyncio.Event()  # the event loop keeps only tasks that something else refers to
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        server = self._server = asyncio.run_coroutine_threadsafe(
            asyncio.start_server(self._serve, "127.0.0.1", self.port), self._loop
        ).result(10)
        self.port = server.sockets[0].getsockname()[1]
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(PATIENCE_S)
        self._loop.close()

    async def _stop(self) -> None:
        assert self._server is not None
        # asyncio leaks a socket that it has accepted, if the server ends before `_serve` has got it.
        self._loop.remove_reader(self._server.sockets[0].fileno())
        for _ in range(_TURNS_TO_ACCEPT):
            await asyncio.sleep(0)
        self._server.close()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=1.0)
        for transport in self._flushing:
            if transport.get_write_buffer_size():
                transport.abort()
        await asyncio.sleep(0)  # transports close their sockets in the next turn

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        link = _Link()
        link.writers.append(writer)
        self._links.add(link)
        try:
            if self._is_refusing:
                return
            with contextlib.suppress(
                OSError, asyncio.IncompleteReadError, asyncio.CancelledError
            ):  # `_stop` cancels it
                other_reader, other_writer = await asyncio.open_connection("127.0.0.1", self._target)
                link.writers.append(other_writer)
                pumps = [
                    asyncio.ensure_future(self._pump(link, reader, other_writer)),
                    asyncio.ensure_future(self._pump(link, other_reader, writer)),
                ]
                try:
                    await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for pump in pumps:
                        pump.cancel()
                    await asyncio.gather(*pumps, return_exceptions=True)
        finally:
            self._links.discard(link)
            for one in link.writers:
                one.close()
                if one.transport.get_write_buffer_size():
                    self._flushing.append(one.transport)

    async def _pump(self, link: _Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction. Delayed data overlaps with what follows it, as on a long cable."""
        last: asyncio.Task[None] | None = None
        try:
            async for data in self._carried(link, reader):
                if self._delay_s or (last is not None and not last.done()):
                    last = asyncio.ensure_future(self._deliver_later(writer, data, last))
                else:
                    await self._deliver(writer, data)
            if last is not None:
                await last
        finally:
            if last is not None:
                last.cancel()

    async def _deliver_later(
        self, writer: asyncio.StreamWriter, data: bytes, before: asyncio.Task[None] | None
    ) -> None:
        await asyncio.sleep(self._delay_s)
        if before is not None:
            await before
        with contextlib.suppress(OSError):  # the other direction notices it
            await self._deliver(writer, data)

    async def _deliver(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        if writer.is_closing():
            raise ConnectionResetError
        writer.write(data)
        await writer.drain()
        self.bytes_forwarded += len(data)

    async def _carried(self, link: _Link, reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
        carried = 0
        while data := await reader.read(65_536 if self._rate is None else max(1, int(self._rate / 10))):
            carried += len(data)
            if self.max_bytes is not None and carried > self.max_bytes:
                return
            await self._flowing.wait()
            if link.is_stranded:
                await self._never.wait()
            if self._rate is not None:
                await asyncio.sleep(len(data) / self._rate)
            yield data

    def _call(self, function: Callable[[], object]) -> None:
        done = threading.Event()
        self._loop.call_soon_threadsafe(lambda: (function(), done.set()))
        assert done.wait(PATIENCE_S)

    # Faults.

    def cut(self, *, reset: bool = True) -> None:
        """Close all connections, with RST or with FIN."""

        def close() -> None:
            for link in self._links:
                for writer in link.writers:
                    if reset:
                        with contextlib.suppress(OSError):  # the connection is already closed
                            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                        writer.transport.abort()
                    else:
                        writer.close()

        self._call(close)

    def strand(self) -> None:
        """Leave all connections half-open: they stay, and nothing comes through any more. New ones work."""
        self._call(lambda: [setattr(link, "is_stranded", True) for link in self._links])

    def stall(self) -> None:
        """Forward nothing until `flow`."""
        self._call(self._flowing.clear)

    def flow(self) -> None:
        """Forward again, and accept connections."""
        self._is_refusing = False
        self._call(self._flowing.set)

    def refuse(self) -> None:
        """Cut all connections, and accept none until `flow`."""
        self._is_refusing = True
        self.cut()

    def slow_down(self, rate: float | None) -> None:
        """Forward at most `rate` bytes per second in each direction; None for no limit."""
        self._rate = rate

    def delay(self, round_trip_s: float) -> None:
        """Let all data arrive half a round trip later; 0 for no delay."""
        self._delay_s = round_trip_s / 2
