"""Send a variant to a broker, and find out what the broker does with it.

No outcome depends on a time limit. After the variant, the client sends packets that every broker answers. It then reads
until it has those answers, or until the broker closes the connection.
"""

import base64
import hashlib
import re
import socket
from contextlib import suppress
from dataclasses import dataclass

from tests.clients.packet_variants import Encoder, Variant
from tests.clients.web_socket_variants import WEBSOCKET
from tests.harness import packets5
from tests.harness.packets import PacketSplitter
from tests.harness.raw_client import CONNACK, PUBACK, PUBCOMP, PUBLISH, PUBREC, SUBACK, UNSUBACK
from tests.harness.timing import PATIENCE_S
from tests.harness.web_socket import BINARY, CLOSE, CONTINUATION, frame

_LAST_ID = b"\xab\xcd"  # no variant uses this packet id
_DISCONNECT = 0xE0
_FAILURE = 0x80  # reason codes from here on are failures
_MAGIC = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


@dataclass(frozen=True, slots=True)
class Outcome:
    """`verb` is "accepts", "denies" for a failure code on a connection that stays open, or "closes".

    A closed connection has no `answers`: a reset can overtake them, and the public suites compare their reason codes.
    """

    verb: str
    answers: tuple[str, ...] = ()


class _Link:
    """A connection that collects the broker's packets. It raises ConnectionError once the broker has ended it."""

    def __init__(self, connection: socket.socket) -> None:
        self.packets: list[tuple[int, bytes]] = []
        self.notes: list[str] = []  # answers of the layer below MQTT
        self._connection = connection
        self._splitter = PacketSplitter()

    def send_raw(self, data: bytes) -> None:
        self._connection.sendall(data)

    def send(self, data: bytes) -> None:
        self.send_raw(data)

    def wait_for(self, kind: int, start: bytes = b"") -> None:
        while not any(first_byte == kind and body.startswith(start) for first_byte, body in self.packets):
            self.packets += self._splitter.feed(self._receive())
            if any(first == _DISCONNECT or (first == CONNACK and body[1]) for first, body in self.packets):
                raise ConnectionError

    def _receive(self) -> bytes:
        return self._take(1)

    def _take(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            part = self._connection.recv(count - len(data))
            if not part:
                raise ConnectionError
            data += part
        return data


class _WebSocketLink(_Link):
    def shake_hands(self, request: bytes) -> None:
        self.send_raw(request)
        response = b""
        while not response.endswith(b"\r\n\r\n"):
            response += self._take(1)
        if response.split()[1] != b"101":
            raise ConnectionError
        digest = hashlib.sha1(_header(request, "Key").encode() + _MAGIC).digest()
        if _header(response, "Accept") != base64.b64encode(digest).decode():
            raise ConnectionError  # as a client would
        self.notes.append(f"subprotocol {_header(response, 'Protocol')}")

    def send(self, data: bytes) -> None:
        self.send_raw(frame(BINARY, data))

    def _receive(self) -> bytes:
        first_byte, size = self._take(2)
        if size >= 126:
            size = int.from_bytes(self._take(2 if size == 126 else 8))
        opcode, payload = first_byte & 0x0F, self._take(size)
        if opcode == CLOSE:
            raise ConnectionError
        return payload if opcode in (BINARY, CONTINUATION) else b""


def outcome_of(variant: Variant, port: int) -> Outcome:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection, suppress(ConnectionError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            return _converse(variant, connection)
        except TimeoutError:
            raise AssertionError(
                f"port {port} neither answers nor closes: {variant.name} ({variant.version})"
            ) from None
    return Outcome("closes")


def _converse(variant: Variant, connection: socket.socket) -> Outcome:
    link: _Link
    if variant.version == WEBSOCKET:
        link, encoder = _WebSocketLink(connection), Encoder("3.1.1")
        link.shake_hands(variant.first)
    else:
        link, encoder = _Link(connection), Encoder(variant.version)
        link.send(variant.first)
        link.wait_for(CONNACK)
    link.send_raw(variant.then)
    # A PINGRESP would not do: it may overtake an acknowledgement that waits for the disk.
    link.send(encoder.publish("last", packet_id=_LAST_ID))
    link.wait_for(PUBACK, _LAST_ID)
    link.send(encoder.unsubscribe("last", packet_id=_LAST_ID))
    link.wait_for(UNSUBACK, _LAST_ID)
    if variant.version != WEBSOCKET and variant.then.startswith(b"\x82"):
        link.wait_for(SUBACK)  # Highway handles later packets while it works on a large SUBSCRIBE
    packets = [(first, body) for first, body in link.packets if first & 0xF0 != PUBLISH and body[:2] != _LAST_ID]
    answers = sorted(_describe(first_byte, body, encoder.version) for first_byte, body in packets)
    verb = "denies" if any("denied" in answer for answer in answers) else "accepts"
    return Outcome(verb, (*link.notes, *answers))


def _describe(first_byte: int, body: bytes, version: str) -> str:
    """Return what a client acts on: the packet type, Session Present, the granted QoS, and success or failure."""
    codes: list[int] = []
    if first_byte == CONNACK:
        codes = [body[0]]
    elif first_byte in (SUBACK, UNSUBACK):
        codes = packets5.parse_suback(first_byte, body)[1] if version == "5" else list(body[2:])
    elif first_byte in (PUBACK, PUBREC, PUBCOMP):
        codes = [code for code in body[2:3] if code >= _FAILURE]
    return " ".join([f"{first_byte:#x}", *("denied" if code >= _FAILURE else str(code) for code in codes)])


def _header(message: bytes, name: str) -> str:
    """Return the value of the first header `Sec-WebSocket-NAME`, or ""."""
    found = re.search(rf"^Sec-WebSocket-{name}:(.*)", message.decode(), re.IGNORECASE | re.MULTILINE)
    return found[1].strip() if found else ""
