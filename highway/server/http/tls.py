"""Performs the TLS handshakes of the HTTP port, each with the certificate that is in force at that moment.

The first byte of a connection says whether it uses TLS. A connection without TLS is served too, but `authorisation.py`
lets it reach only the health checks. Otherwise `http.tls` would make a load balancer take every node out of service.

aiohttp needs asyncio's transports, so these handshakes run on the event loop, unlike those of the listeners.

Owner: the event loop.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial

from highway.config.files.units import format_address
from highway.server.network.handshakes import explain_failure, log_failure
from highway.server.network.limits import max_http_connections
from highway.tasks import Tasks, stop_tasks

# The time limit for a connection's first byte, and again for its handshake.
HANDSHAKE_S = 20.0
_HANDSHAKE_RECORD = b"\x16"  # the first byte of TLS (RFC 8446, 5.1); no HTTP method begins with it


class TlsArrivals(asyncio.Protocol):
    """The protocol of all new connections, until their handshakes are complete."""

    def __init__(
        self, tasks: Tasks, context: Callable[[], ssl.SSLContext], new_protocol: Callable[[], asyncio.Protocol]
    ) -> None:
        """`context` returns the TLS context in force, and `new_protocol` the HTTP protocol for one connection."""
        self._tasks = tasks
        self._context = context
        self._new_protocol = new_protocol
        self._arriving: dict[asyncio.Task[None], None] = {}  # the oldest first

    def __call__(self) -> TlsArrivals:
        """Act as the server's protocol factory."""
        return self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the socket from its transport, which has read nothing yet, and can't look at a byte without using it."""
        try:
            accepted = transport.get_extra_info("socket").dup()
        except OSError:  # no file descriptor is left
            return
        finally:
            transport.close()
        if len(self._arriving) >= max_http_connections():  # silent peers must not use up the files of MQTT clients
            oldest = next(iter(self._arriving))
            del self._arriving[oldest]
            oldest.cancel()
        task = self._tasks.start("HTTPS handshake", self._connect(accepted))
        self._arriving[task] = None
        task.add_done_callback(partial(self._ended, accepted))

    async def close(self) -> None:
        """Close the connections that haven't completed their handshakes."""
        await stop_tasks(*self._arriving)

    def _ended(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        self._arriving.pop(task, None)
        if task.cancelled():  # possibly before it has started
            accepted.close()

    async def _connect(self, accepted: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            peer = format_address(*accepted.getpeername()[:2])
            if await _first_byte(accepted) != _HANDSHAKE_RECORD:
                await loop.connect_accepted_socket(self._new_protocol, accepted)
                return
        except OSError:  # not logged, because port checks and browsers' spare connections end like this
            accepted.close()
            return
        try:
            context = self._context()
            await loop.connect_accepted_socket(
                self._new_protocol, accepted, ssl=context, ssl_handshake_timeout=HANDSHAKE_S
            )
        except OSError as error:
            log_failure("the HTTP port", explain_failure(error), peer)
            accepted.close()


async def _first_byte(accepted: socket.socket) -> bytes:
    """Return the first byte, and leave it in the socket; b"" if the peer has closed. Raises OSError or TimeoutError."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(accepted, is_readable.set)
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await is_readable.wait()
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK)
