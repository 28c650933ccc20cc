"""Thousands of MQTT 3.1.1 clients in one thread, for the loads of a fleet. All messages have QoS 1."""

import contextlib
import gc
import itertools
import selectors
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Self

from highway.cli.steps.load_generator import LoadError
from tests.harness import packets

__all__ = ["AT_ONCE", "Client", "Clients"]

AT_ONCE = 64  # clients that connect at the same time
PHASE_S = 90.0  # for the preparation of a load, and again for the load itself
WINDOW = 500  # messages in flight in `publish_all`
CONNACK, PUBLISH, PUBACK, SUBACK = 2, 3, 4, 9
# With one address for all clients, the kernel's search for a free port would limit the rate of connections.
_SOURCES = itertools.cycle([f"127.0.0.{number}" for number in range(1, 17)])


def _ignore(_client: Client) -> None:
    pass


def _unexpected(client: Client, _payload: bytes) -> None:
    raise LoadError(f"{client.name} got a message that is not meant for it")


class Client:
    """One connection. It is ready after its CONNACK or, with a `topic_filter`, after its SUBACK."""

    def __init__(
        self, clients: Clients, name: str, *, topic_filter: str = "", clean: bool = True, user: str | None = None
    ) -> None:
        self.name = name
        self.on_ready: Callable[[Client], None] = _ignore
        self.on_ack: Callable[[Client], None] = _ignore
        self.on_message: Callable[[Client, bytes], None] = _unexpected
        self.published = self.acknowledged = self.received = 0
        self.opened_at = time.perf_counter()
        self._clients = clients
        self._filter = topic_filter
        self._splitter = packets.PacketSplitter()
        self.socket = socket.socket()
        if clients.tls:
            self.socket = clients.tls.wrap_socket(self.socket, do_handshake_on_connect=False)
        clients.selector.register(self.socket, selectors.EVENT_READ, self)
        clients.connecting += 1
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
        self.socket.bind((next(_SOURCES), 0))
        self.socket.settimeout(PHASE_S)
        self.socket.connect(("127.0.0.1", clients.port))
        # With a timeout, Python polls before each call, which would slow the generator down.
        self.socket.setblocking(False)
        self._unsent_connect = packets.connect(name, clean=clean, keep_alive=3600, username=user)
        self._send_connect()

    def _send_connect(self) -> None:
        """Send the CONNECT. With TLS, each call continues the handshake, and the last one sends it."""
        try:
            self.socket.sendall(self._unsent_connect)
        except ssl.SSLWantReadError:
            return
        self._unsent_connect = b""

    def publish(self, topic: str, payload: bytes) -> None:
        self.socket.sendall(self._encode(topic, payload))

    def publish_all(self, messages: Sequence[tuple[str, bytes]]) -> None:
        """Publish many messages, and serve all clients until the broker has acknowledged them."""
        self.socket.settimeout(PHASE_S)  # a window may be larger than the socket's buffer
        for start in range(0, len(messages), WINDOW):
            self.socket.sendall(b"".join([self._encode(*message) for message in messages[start : start + WINDOW]]))
            self._clients.serve_until(lambda: self.acknowledged == self.published)

    def _encode(self, topic: str, payload: bytes) -> bytes:
        self.published += 1
        return packets.publish(topic, payload, qos=1, packet_id=self.published % 65_000 + 1)

    def read(self) -> None:
        """Handle the packets that have arrived."""
        if self._unsent_connect:
            self._send_connect()
            return
        try:
            data = self.socket.recv(1 << 16)
        except ssl.SSLWantReadError:  # only a session ticket has arrived, or a part of a record
            return
        if not data:
            raise LoadError(f"{self.name}: the broker closed the connection")
        acks = []
        for first_byte, body in self._splitter.feed(data):
            kind = first_byte >> 4
            if kind == PUBLISH:
                id_at = 2 + (body[0] << 8 | body[1])
                acks.append(b"\x40\x02" + body[id_at : id_at + 2])
                self.received += 1
                self.on_message(self, body[id_at + 2 :])
            elif kind == PUBACK:
                self.acknowledged += 1
                self.on_ack(self)
            else:
                self._continue_handshake(kind, body[-1])
        if acks:
            self.socket.sendall(b"".join(acks))

    def _continue_handshake(self, kind: int, code: int) -> None:
        if (kind, code) not in ((CONNACK, 0), (SUBACK, 1)):
            raise LoadError(f"{self.name}: {'CONNECT' if kind == CONNACK else 'SUBSCRIBE'} refused with code {code}")
        if kind == CONNACK and self._filter:
            self.socket.sendall(packets.subscribe(65_535, (self._filter, 1)))
        else:
            self._clients.connecting -= 1
            self.on_ready(self)

    def disconnect(self) -> None:
        self.socket.sendall(packets.DISCONNECT)
        self._clients.selector.unregister(self.socket)
        if isinstance(self.socket, ssl.SSLSocket):
            with contextlib.suppress(OSError):  # this sends close_notify, and doesn't wait for the answer
                self.socket.unwrap()
        self.socket.close()


class Clients:
    """The open connections to one broker. Waiting raises LoadError when the time of a phase is over."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None, *, websocket_port: int = 0) -> None:
        self.port = port
        self.websocket_port = websocket_port
        self.tls = tls
        self.selector = selectors.DefaultSelector()
        self.connecting = 0  # clients that are not ready
        self.begin("the preparation")

    def __enter__(self) -> Self:
        gc.disable()  # its pauses would count as latency of the broker
        return self

    def __exit__(self, *_: object) -> None:
        gc.enable()
        for key in self.selector.get_map().values():
            key.data.socket.close()
        self.selector.close()

    @property
    def open(self) -> int:
        return len(self.selector.get_map())

    def begin(self, phase: str) -> None:
        self._phase = phase
        self._deadline = time.perf_counter() + PHASE_S

    def connect(self, name: str, *, topic_filter: str = "", clean: bool = True, user: str | None = None) -> Client:
        """Open a connection as soon as fewer than AT_ONCE clients are connecting."""
        self.serve_until(lambda: self.connecting < AT_ONCE)
        return Client(self, name, topic_filter=topic_filter, clean=clean, user=user)

    def serve(self, timeout_s: float) -> None:
        for key, _ in self.selector.select(timeout_s):
            key.data.read()
        if time.perf_counter() > self._deadline:
            raise LoadError(f"{self._phase} did not finish within {PHASE_S:g} s")

    def serve_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self.serve(0.2)

    def serve_until_ready(self) -> None:
        self.serve_until(lambda: not self.connecting)
