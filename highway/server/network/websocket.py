"""MQTT over WebSocket: a layer between the TCP or TLS transport and the `ServerConnection`.

To the transport it is a `Receiver`; to the `ServerConnection` it is a `Transport` that carries only MQTT bytes. The
payload of all frames in one read goes to the `ServerConnection` as one read. Each control packet that the
`ServerConnection` writes gets a frame of its own: some clients (Paho C, ohmqtt) read one packet from a frame and then
wait for the next frame.

Only MQTT packets have a size limit. A frame's payload is passed on as it arrives, so this layer buffers next to nothing.

The sans-I/O core of the `websockets` library handles the handshake and parses the frames, in 3 microseconds per frame.
A web framework would instead need a task for each connection and an await for each frame.

Owner: the event loop.
"""

import re
from http import HTTPStatus

from websockets.exceptions import (
    InvalidHeader,
    NegotiationError,
    PayloadTooBig,
    ProtocolError as FrameError,
    SecurityError,
)
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol
from websockets.utils import accept_key

from highway.config.files.units import is_loopback
from highway.config.schema import ANY_PATH, ORIGIN_PATTERN, ListenerSection
from highway.foundations.log_lines import hide_credentials
from highway.mqtt.packet_groups import group_packets

from .connection import Connections, ServerConnection
from .proxies import ProxyHeaderError, forwarded_client
from .request_headers import HEADER_TOO_LARGE, HandshakeFilter
from .transport import Transport
from .websocket_frames import MAX_FRAME_BYTES, FrameCutter

# An Origin is logged only if it has this form.
_SITE = re.compile(r"null|[a-z][a-z\d+.-]{0,40}://[\w.:\[\]-]{0,260}/?", re.IGNORECASE)
_DEFAULT_PORTS = {"http": ":80", "https": ":443", "ws": ":80", "wss": ":443"}

_KEY, _ACCEPT = "Sec-WebSocket-Key", "Sec-WebSocket-Accept"
_STANDARD_KEY = "AAAAAAAAAAAAAAAAAAAAAA=="  # 16 bytes

# [MQTT-6.0.0-3] A client must offer one of these. [MQTT-6.0.0-4] The broker selects `mqtt` if it is offered. Some MQTT
# 3.1 clients offer only `mqttv3.1`.
SUBPROTOCOLS = [Subprotocol("mqtt"), Subprotocol("mqttv3.1")]
# Bytes that may arrive in addition to a CONNECT of maximum size: the HTTP handshake and the frame headers.
HANDSHAKE_BYTES = 64 * 1024


class WebSocketTransport:
    """One WebSocket connection: the `Receiver` of the TCP or TLS transport, and the `Transport` of `connection`."""

    def __init__(
        self, connection: ServerConnection, shared: Connections, listener: ListenerSection, *, anonymous: bool = True
    ) -> None:
        """`anonymous` says whether the listener accepts clients without a user name."""
        self._anonymous = anonymous
        self._connection = connection
        self._core = shared.core
        self._listener = listener
        self._handshake: HandshakeFilter | None = HandshakeFilter()  # None once the handshake has succeeded
        self._cutter = FrameCutter()
        self._websocket = ServerProtocol(subprotocols=SUBPROTOCOLS, max_size=MAX_FRAME_BYTES)
        self._closing = False
        self._fault = ""  # what the client did wrong
        self._early_bytes = 0

    # Called by the TCP or TLS transport.

    def connection_made(self, below: Transport) -> None:
        self._transport = below
        # The methods of a transport that need no change for WebSocket.
        self.abort, self.get_extra_info = below.abort, below.get_extra_info
        self.pause_reading, self.resume_reading = below.pause_reading, below.resume_reading
        self.get_write_buffer_size = below.get_write_buffer_size
        self.set_write_buffer_limits = below.set_write_buffer_limits
        self.limit_closing = below.limit_closing
        self._connection.connection_made(self)

    def data_received(self, data: bytes) -> None:
        connection, websocket = self._connection, self._websocket
        if self._handshake is None:
            websocket.receive_data(self._cutter.cut(data))
        elif not self._closing:
            self._receive_request(self._handshake, data)
        payload = self._read_payload()
        if payload and not self._closing:
            connection.data_received(payload)
        if not connection.connect_received:
            self._early_bytes += len(data)
            connection.set_buffered_bytes(self._early_bytes)
            limit = self._max_early_bytes
            if self._early_bytes > limit and not self._fault:
                self._fault = f"no complete CONNECT in the first {limit} bytes (limits.max_connect_packet)"
                websocket.fail(CloseCode.MESSAGE_TOO_BIG)
        if not self._closing:
            if self._fault:
                connection.fail(self._fault)
            elif websocket.state not in (State.CONNECTING, State.OPEN):
                connection.close()  # the client started the closing handshake
        self._send_pending()
        if self._connection.congested:
            self._connection.pause_if_unread()  # pongs fill the write buffer as well

    def eof_received(self) -> None:
        self._connection.eof_received()

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()

    def connection_lost(self, error: OSError | None) -> None:
        self._closing = True
        # Break the reference cycles through the parser, and through the tracebacks of its errors.
        self._websocket.parser.close()
        self._websocket.parser_exc = self._websocket.handshake_exc = None
        self._connection.connection_lost(error)

    # Called by the `ServerConnection`.

    def write(self, data: bytes) -> None:
        """Send control packets."""
        if not self._closing and self._websocket.state is State.OPEN:
            self._transport.write(_frames(data))

    def close(self) -> None:
        """Send what was written, then a close frame. The client's close frame or a time-out ends the connection."""
        if self._closing:
            return
        self._closing = True
        if self._websocket.state is State.OPEN:
            self._websocket.send_close(CloseCode.NORMAL_CLOSURE)
            self._transport.resume_reading()  # to receive the close frame
            self._transport.limit_closing()
            self._send_pending()
        else:
            self._send_pending()
            self._transport.close()

    # Frames.

    def _read_payload(self) -> bytes:
        """Return the MQTT bytes of the received frames. Store errors in `_fault`."""
        websocket = self._websocket
        parts = []
        for event in websocket.events_received():
            assert isinstance(event, Frame)  # `_receive_request` has taken the request
            if event.opcode is Opcode.BINARY or event.opcode is Opcode.CONT:
                parts.append(event.data)  # [MQTT-6.0.0-2] a packet may span frames
            elif event.opcode is Opcode.TEXT:
                # [MQTT-6.0.0-1] Only binary data frames are allowed.
                self._fault = "a WebSocket text frame"
                websocket.fail(CloseCode.UNSUPPORTED_DATA, "MQTT is sent in binary frames")
                break
        error = websocket.parser_exc or websocket.handshake_exc
        if error is not None and not self._fault:
            self._fault = f"WebSocket: {_without_headers(error)}"
        return b"".join(parts)

    # The handshake.

    @property
    def _max_early_bytes(self) -> int:
        """How much a client may send up to the end of its CONNECT."""
        return HANDSHAKE_BYTES + self._core.settings.max_connect_packet_bytes

    def _receive_request(self, handshake: HandshakeFilter, data: bytes) -> None:
        """Read the next bytes of the HTTP request, and answer it once it is complete. Store errors in `_fault`."""
        if not self._early_bytes and not b"GET ".startswith(data[:4]):
            self._fault = "this listener expects WebSocket, but the client sent no HTTP request"
            return
        if self._early_bytes + len(data) > self._max_early_bytes:
            self._refuse_headers(f"the request headers have more than {self._max_early_bytes} bytes together")
            return
        self._websocket.receive_data(handshake.feed(data))
        if handshake.is_too_large:
            self._refuse_headers(HEADER_TOO_LARGE)
        for request in self._websocket.events_received():
            assert isinstance(request, Request)  # the filter drops what follows it
            self._answer_handshake(request, is_alone=not handshake.has_surplus)
        if self._websocket.state is State.OPEN:
            self._handshake = None

    def _refuse_headers(self, why: str) -> None:
        self._fault = f"WebSocket: {why}"
        response = self._websocket.reject(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, f"{why}\n")
        self._websocket.send_response(response)

    def _answer_handshake(self, request: Request, *, is_alone: bool) -> None:
        websocket, listener = self._websocket, self._listener
        path = request.path  # the filter has removed the query string
        host, origin = (", ".join(request.headers.get_all(name)) or None for name in ("Host", "Origin"))
        if listener.websocket not in (path, ANY_PATH):
            self._fault = f"WebSocket: wrong path {hide_credentials(path)!r}"
            response = websocket.reject(HTTPStatus.NOT_FOUND, f"MQTT is at {listener.websocket}\n")
        elif not is_origin_allowed(listener, host or "", origin, anonymous=self._anonymous):
            self._fault = f"WebSocket: {_origin_refusal(origin or '', self._connection.listener)}"
            response = websocket.reject(HTTPStatus.FORBIDDEN, f"origin {origin} is not allowed\n")
        elif not is_alone:
            self._fault = "WebSocket: the client sent frames before the answer to its handshake"
            response = websocket.reject(HTTPStatus.BAD_REQUEST, "frames must not be sent before this answer\n")
        elif fault := self._use_forwarded_address(request):
            self._fault = f"WebSocket: {fault}"
            response = websocket.reject(HTTPStatus.FORBIDDEN, f"{fault}\n")
        else:
            response = _accept(websocket, request)
        websocket.send_response(response)

    def _use_forwarded_address(self, request: Request) -> str:
        """Set the client's address from `X-Forwarded-For`, if configured. Return a reason to refuse it, or ""."""
        proxy = self._listener.proxy
        if proxy is None or proxy.header != "x-forwarded-for":
            return ""
        try:
            client = forwarded_client(request.headers.get_all("X-Forwarded-For"), proxy.trusts)
        except ProxyHeaderError as error:
            return error.detail
        if client is None:
            return "the proxy sent no X-Forwarded-For"
        return "" if self._connection.move_to(client) else "too many connections from this address"

    def _send_pending(self) -> None:
        """Send the pending output of `websockets`. An empty chunk means end of stream, and closes the transport."""
        for data in self._websocket.data_to_send():
            if data:
                self._transport.write(data)
            else:
                self._transport.close()


def _accept(websocket: ServerProtocol, request: Request) -> Response:
    """Return the answer of `websockets` to a handshake, but allow any ASCII text as the key.

    RFC 6455 and `websockets` demand 16 bytes, but Paho Java 1.1.0 sends 15, and Dart's alternate WebSocket 18.
    """
    headers = request.headers
    keys = headers.get_all(_KEY)
    if keys:
        del headers[_KEY]
    if len(keys) != 1 or not keys[0] or not keys[0].isascii():
        return websocket.accept(request)  # refuses the request, which now has no key
    headers[_KEY] = _STANDARD_KEY
    response = websocket.accept(request)
    if _ACCEPT in response.headers:
        del response.headers[_ACCEPT]  # an assignment alone would add a second value
        response.headers[_ACCEPT] = accept_key(keys[0])
    return response


def _without_headers(error: Exception) -> str:
    """Describe a `websockets` error for the log, without the request headers or query that many of them quote."""
    if isinstance(error, InvalidHeader):
        return f"the header {error.name} is missing or invalid"
    if isinstance(error, NegotiationError | FrameError | PayloadTooBig | SecurityError | EOFError | UnicodeDecodeError):
        return str(error)
    if isinstance(error.__cause__, SecurityError):
        return f"the request headers are too large: {error.__cause__}"
    return "the client sent no valid HTTP request"


def _frames(packets: bytes) -> bytes:
    """Return the control packets, each in its own binary frame."""
    parts = []
    for packet in group_packets(packets, 0):
        size = len(packet)
        if size < 126:
            parts.append(bytes((0x82, size)))
        elif size < 1 << 16:
            parts.append(b"\x82\x7e" + size.to_bytes(2, "big"))
        else:
            parts.append(b"\x82\x7f" + size.to_bytes(8, "big"))
        parts.append(packet)
    return b"".join(parts)


def _origin_refusal(origin: str, listener: str) -> str:
    """Return why an origin is refused, with advice that works for this origin."""
    site = origin if _SITE.fullmatch(origin) else "(not a web site)"
    list_it = f"list it in `origins:` of listener {listener}"
    serve_it = "if the page is a local file, serve it from a web server"
    if origin == "null":  # any site can make a browser send this, from a sandboxed frame
        advice = serve_it
    elif _normalised(origin) == "file://":
        advice = f"{serve_it}; for Arduino's WebSockets library, {list_it}, which also admits local HTML files"
    elif re.fullmatch(ORIGIN_PATTERN, origin):
        advice = list_it
    else:
        advice = "it can't be listed, so let the client send no Origin header, or one such as https://app.example"
    return f"origin {site} is not allowed; {advice}"


def _normalised(origin: str) -> str:
    """Return an origin as browsers write it: in lower case, and without a final slash or the default port."""
    scheme, separator, address = origin.lower().partition("://")
    return scheme + separator + address.removesuffix("/").removesuffix(_DEFAULT_PORTS.get(scheme, ""))


def is_origin_allowed(listener: ListenerSection, host: str, origin: str | None, *, anonymous: bool) -> bool:
    """Return whether a handshake with these `Host` and `Origin` headers may connect.

    Browsers send a page's web site as `Origin`, and any site can try to reach a listener on its visitor's machine. So
    `Origin` is checked if a browser could connect without a password: if the listener accepts `anonymous` clients or
    client certificates. It is also checked if `origins:` is set.

    The check passes if `Origin` is absent, is listed in `origins:`, or names the same address as `Host`, as with Paho
    and Starscream. In the last case, a listener on the loopback interface also requires `Host` to be a loopback address,
    because a site can make its own name resolve to 127.0.0.1.
    """
    if origin is None or _normalised(origin) in map(_normalised, listener.origins):
        return True
    if not listener.origins and not anonymous and (listener.tls is None or listener.tls.cafile is None):
        return True
    name = host.rpartition(":")[0] if ":" in host.rpartition("]")[2] else host
    scheme = origin.partition(":")[0]
    is_own_address = _normalised(origin) == _normalised(f"{scheme}://{host}")
    return is_own_address and (is_loopback(name) or not is_loopback(listener.bind))
