"""A broker of another make that answers as a test says: it refuses messages, loses acknowledgements, or closes."""

import contextlib
import socket
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

from tests.harness import packets, packets5
from tests.harness.timing import PATIENCE_S

__all__ = ["FakeBroker"]

_REASONS: dict[object, int] = {"taken over": 0x8E, "not authorized": 0x87}  # of DISCONNECT


class FakeBroker:
    """Serves one client, whose accepted login ends its earlier connection. `received` has the payloads of all messages.

    `answer` gets the payload of each QoS 1 message. It returns the reason code of the acknowledgement, None for no
    acknowledgement, or "close", "taken over" or "not authorized" to close the connection. `greet` gets the body of each
    CONNECT, and returns the reason code of the CONNACK, or "close".
    """

    def __init__(self, answer: Callable[[bytes], int | str | None] = lambda _: 0, **connack: Any) -> None:
        self.answer = answer
        self.greet: Callable[[bytes], int | str] = lambda _: 0
        self.has_session: Callable[[], bool] = lambda: False
        self.received: list[bytes] = []
        self.connections = 0
        self.pings = 0
        self._connack = connack
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        self._serving: dict[socket.socket, threading.Thread] = {}
        self._accepted: socket.socket | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(PATIENCE_S)
        for client in list(self._serving):
            self._end(client, socket.SHUT_RDWR)

    def _end(self, client: socket.socket, how: int) -> None:
        with contextlib.suppress(OSError):  # it may be closed already
            client.shutdown(how)
        self._serving[client].join(PATIENCE_S)

    def _run(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._socket.accept()
                self.connections += 1
                self._serving[client] = threading.Thread(target=self._serve_and_close, args=[client], daemon=True)
                self._serving[client].start()

    def _serve_and_close(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            self._serve(client)

    def _take_over(self, client: socket.socket) -> None:
        earlier, self._accepted = self._accepted, client
        if earlier is not None:
            self._end(earlier, socket.SHUT_RD)  # its thread still handles the packets that have arrived

    def _serve(self, client: socket.socket) -> None:
        splitter = packets.PacketSplitter()
        version = 0
        while data := client.recv(1 << 16):
            for first_byte, body in splitter.feed(data):
                if first_byte >> 4 == 1:
                    version = body[6] & 0x7F
                    options = packets5.properties(**self._connack) if version == 5 else b""
                    code = self.greet(body)
                    if not code:
                        self._take_over(client)
                    if code != "close":
                        client.sendall(packets.packet(0x20, bytes([self.has_session(), int(code)]) + options))
                    if code:
                        return
                elif first_byte >> 4 == 3:
                    parse: Any = packets5.parse_publish if version == 5 else packets.parse_publish
                    message = parse(first_byte, body)
                    if not message.qos:
                        continue
                    self.received.append(message.payload)
                    answer = self.answer(message.payload)
                    if answer in _REASONS:
                        client.sendall(packets5.disconnect(_REASONS[answer]))
                    if isinstance(answer, str):
                        return
                    if answer is not None:
                        client.sendall(packets5.ack(0x40, message.packet_id, answer))
                elif first_byte == 0xC0:
                    self.pings += 1
                    client.sendall(packets.packet(0xD0, b""))
