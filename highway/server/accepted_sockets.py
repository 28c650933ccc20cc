"""Turn an accepted socket into a `ServerConnection`.

Each step is left out where it doesn't apply:

    1. read the PROXY header, and count the connection under the client's address instead of the proxy's
    2. wait, if that address exceeds `connect_rate_per_address`
    3. perform the TLS handshake
    4. attach the TLS, WebSocket and MQTT layers to the socket

Owner: the event loop.
"""

import logging
import ssl
from functools import partial
from typing import TYPE_CHECKING, Protocol

from highway.foundations.log_lines import about

from .connection import Connections, ServerConnection
from .handshakes import Handshake, HandshakeThreads, explain_failure
from .limits import ConnectionSlot
from .poller import Poller
from .proxies import ProxyHeaderError, parse_header
from .tls import TlsTransport
from .transport import SocketTransport

if TYPE_CHECKING:
    from .websocket import WebSocketTransport

logger = logging.getLogger("highway.server")


class Listener(Protocol):
    """What an `AcceptedSocket` needs from its listener. A reload may change these values during the setup."""

    name: str
    tls: tuple[ssl.SSLContext, float] | None
    connections: Connections
    handshakes: HandshakeThreads
    arrivals: "set[AcceptedSocket]"

    def new_connection(self, slot: ConnectionSlot, accepted_at: float) -> "ServerConnection | WebSocketTransport":
        """Create the object that receives the client's decrypted bytes: a `ServerConnection`, or a WebSocket layer."""


class AcceptedSocket:
    """A socket that is still being set up. It receives the socket's data until a `ServerConnection` takes over."""

    __slots__ = ("_accepted_at", "_connections", "_handshake", "_listener", "_slot", "_socket", "_unread")

    def __init__(self, listener: Listener, poller: Poller, fd: int, slot: ConnectionSlot, now: float) -> None:
        """Take over `fd` and `slot`. If this raises OSError, the caller has to free both."""
        self._listener = listener
        self._connections = connections = listener.connections
        self._slot = slot
        self._accepted_at = now
        self._unread = b""  # the start of the PROXY header; later, what followed the header
        self._handshake: Handshake | None = None
        self._socket = SocketTransport(poller, connections.deadlines, fd, self)
        slot.evict = self.abort
        listener.arrivals.add(self)

    def abort(self) -> None:
        """Close the socket without a log line."""
        if self._handshake is not None:
            self._handshake.is_abandoned = True
            self._handshake = None
        self._socket.abort()

    # Called by the socket.

    def data_received(self, data: bytes) -> None:
        if self._handshake is None:
            self._read_header(data)
        else:
            self._continue_handshake(self._handshake, data)

    def eof_received(self) -> None:
        """Do nothing: `connection_lost` follows."""

    def pause_writing(self) -> None:
        """Ignore backpressure, because a TLS handshake writes only a little data."""

    def resume_writing(self) -> None:
        """Do nothing."""

    def connection_lost(self, error: OSError | None) -> None:
        # Log only failed handshakes. An earlier disconnect is often a proxy's health check, which would flood the log.
        if self._handshake is not None:
            self._refuse_handshake(explain_failure(error))
        self._connections.deadlines.cancel(self)
        self._connections.slots.release(self._slot)
        self._listener.arrivals.discard(self)

    # 1. The PROXY header.

    def expect_header(self) -> None:
        """Wait for the PROXY header, and close the socket if it doesn't arrive within the login timeout."""
        timeout_s = self._connections.slots.login_timeout_s
        self._connections.deadlines.set_in(self, timeout_s, partial(self._refuse_header, "no PROXY header in time"))

    def _read_header(self, data: bytes) -> None:
        self._unread += data
        try:
            header = parse_header(self._unread)
        except ProxyHeaderError as error:
            self._refuse_header(str(error))
            return
        if header is None:
            return
        self._unread = self._unread[header.length :]
        if header.client is None or self._connections.slots.move(self._slot, header.client):
            self.admit()
        else:
            self.abort()

    def _refuse_header(self, why: str) -> None:
        logger.warning("closed: %s", why, extra=about(peer=self._slot.peer))
        self.abort()

    # 2. The rate of connections.

    def admit(self) -> None:
        """Delay the socket if its address exceeds `connect_rate_per_address`, then continue with TLS, if any."""
        slots = self._connections.slots
        delay_s = slots.connect_delay_s(self._slot, self._accepted_at)
        if delay_s:
            self._socket.pause_reading()
            self._connections.deadlines.set_in(self, delay_s, self._end_delay)
            slots.set_buffered_bytes(self._slot, len(self._unread))
        else:
            self._secure()

    def _end_delay(self) -> None:
        if not self._socket.is_closing():
            self._socket.resume_reading()
            self._secure()

    # 3. The TLS handshake.

    def _secure(self) -> None:
        tls = self._listener.tls
        if tls is None:
            self._connect(None)
            return
        context, _ = tls
        self._handshake = Handshake(context)
        timeout_s = self._connections.slots.login_timeout_s
        self._connections.deadlines.set_in(self, timeout_s, partial(self._handshake_timed_out, timeout_s))
        if self._unread:
            data, self._unread = self._unread, b""
            self._continue_handshake(self._handshake, data)

    def _continue_handshake(self, handshake: Handshake, data: bytes) -> None:
        self._socket.pause_reading()  # a worker thread uses the handshake until `_after_step`, so accept no more data
        handshake.incoming.write(data)
        self._listener.handshakes.step(handshake, self._after_step)
        self._connections.slots.set_buffered_bytes(self._slot, len(data))

    def _after_step(self) -> None:
        handshake, socket = self._handshake, self._socket
        if handshake is None or socket.is_closing():
            return
        socket.write(handshake.outgoing.read())  # if the handshake failed, this sends the TLS alert
        socket.flush()
        socket.resume_reading()
        if handshake.failure is not None:
            self._refuse_handshake(explain_failure(handshake.failure))
        elif handshake.is_complete:
            self._connect(handshake)

    def _handshake_timed_out(self, timeout_s: float) -> None:
        self._refuse_handshake(f"SSL handshake is taking longer than {timeout_s} seconds")

    def _refuse_handshake(self, why: str) -> None:
        peer = self._slot.peer
        logger.info("TLS handshake failed at listener %s: %s", self._listener.name, why, extra=about(peer=peer))
        self._connections.core.note_refusal("", peer, f"TLS handshake failed: {why}")
        self.abort()

    # 4. The connection.

    def _connect(self, handshake: Handshake | None) -> None:
        connections, socket = self._connections, self._socket
        connection = self._listener.new_connection(self._slot, self._accepted_at)
        connections.deadlines.cancel(self)
        if handshake is None:
            socket.receiver = connection
            connection.connection_made(socket)
        else:
            connections.certificates.note_handshake(handshake.ssl_object)
            socket.receiver = tls = TlsTransport(connections.loop, socket, handshake, connection)
            connection.connection_made(tls)
        self._listener.arrivals.discard(self)
        if handshake is not None or self._unread:
            socket.pass_on(self._unread)
