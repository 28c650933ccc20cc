"""Devices that give up, vanish and retry, as real ones do.

They use only the timers and socket callbacks of an event loop, so they run in real time or in simulated time.
"""

import random
import socket
import ssl
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial

from tests.harness import packets, web_socket
from tests.harness.raw_client import CONNACK

DISCONNECT = b"\xe0\0"


@cache
def device_tls():
    """Return TLS settings that don't verify the broker's certificate, which would only slow the devices down."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@dataclass(frozen=True)
class Endpoint:
    """How devices reach a listener on 127.0.0.1."""

    port: int
    tls: ssl.SSLContext | None = None
    is_websocket: bool = False
    forwarded_for: str = ""  # the address that a proxy adds to the WebSocket request
    compute_s: float = 0.0  # how long a device needs for its part of the TLS handshake


class Attempt:
    """One connection. It sends `opening` after its handshakes, and collects the broker's packets in `received`.

    `on_sent` and `on_packet` are called with the attempt.
    """

    def __init__(self, loop, endpoint, opening, *, on_sent=None, on_packet=None):
        self.received = []  # (first byte, body)
        self.is_closed_by_broker = False
        self._loop = loop
        self._endpoint = endpoint
        self._opening = opening
        self._on_sent = on_sent
        self._on_packet = on_packet
        self._splitter = packets.PacketSplitter()
        self._unparsed = b""  # of the WebSocket
        self._tls = None
        self._is_secured = False
        self._is_upgraded = False
        self._is_gone = False
        self._socket = socket.socket()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect_ex(("127.0.0.1", endpoint.port))
        loop.add_writer(self._socket.fileno(), self._connected)

    @property
    def code(self):
        """The return code of the CONNACK; None without one."""
        return next((body[1] for body in self.bodies(CONNACK)), None)

    def bodies(self, kind):
        """Return the bodies of the received packets of one type."""
        return [body for first_byte, body in self.received if first_byte & 0xF0 == kind]

    def send(self, data):
        """Send MQTT packets, which must fit into the socket's buffer."""
        self._write(web_socket.frame(web_socket.BINARY, data) if self._is_upgraded else data)

    # Ways to leave.

    def vanish(self):
        """Go silent, as after a power cut. The broker notices nothing."""
        if not self._is_gone:
            self._is_gone = True
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())

    def close(self):
        self.vanish()
        self._socket.close()

    def close_politely(self):
        """Close the WebSocket and TLS layers first, without waiting for their answers."""
        if self._is_upgraded:
            self._write(web_socket.frame(web_socket.CLOSE))
        if self._is_secured:
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._write_raw(self._outgoing.read())
        self.close()

    def half_close(self):
        """Send nothing more, but keep reading, as `nc` does at the end of its input."""
        self._socket.shutdown(socket.SHUT_WR)

    # The layers.

    def _write(self, data):
        if self._tls is not None:
            self._tls.write(data)
            data = self._outgoing.read()
        self._write_raw(data)

    def _write_raw(self, data):
        with suppress(ConnectionError):  # the next read notices it
            self._socket.sendall(data)

    def _connected(self):
        self._loop.remove_writer(self._socket.fileno())
        self._loop.add_reader(self._socket.fileno(), self._read)
        if self._endpoint.tls is None:
            self._upgrade()
            return
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = self._endpoint.tls.wrap_bio(self._incoming, self._outgoing)
        self._shake_hands()

    def _shake_hands(self):
        if self._is_gone or self._is_secured:
            return
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._write_raw(self._outgoing.read())
        else:
            self._is_secured = True
            self._upgrade()

    def _upgrade(self):
        if not self._endpoint.is_websocket:
            self._send_opening()
            return
        request = web_socket.request()
        if address := self._endpoint.forwarded_for:
            request = request.removesuffix(b"\r\n") + f"X-Forwarded-For: {address}\r\n\r\n".encode()
        self._write(request)

    def _send_opening(self):
        self.send(self._opening)
        if self._on_sent is not None:
            self._on_sent(self)

    def _read(self):
        data = b""
        with suppress(ConnectionError):
            data = self._socket.recv(65_536)
        if not data:
            self._closed_by_broker()
        elif self._tls is None:
            self._take_plain(data)
        else:
            self._incoming.write(data)
            if self._is_secured:
                self._decrypt()
            else:
                self._loop.call_later(self._endpoint.compute_s, self._shake_hands)

    def _decrypt(self):
        with suppress(ssl.SSLWantReadError):
            while not self._is_gone:
                if plain := self._tls.read(65_536):
                    self._take_plain(plain)
                else:
                    self._closed_by_broker()

    def _take_plain(self, data):
        if not self._endpoint.is_websocket:
            self._take_packets(data)
            return
        self._unparsed += data
        if self._is_upgraded:
            self._take_frames()
        elif self._unparsed.endswith(b"\r\n\r\n"):
            assert self._unparsed.startswith(b"HTTP/1.1 101"), self._unparsed
            self._unparsed = b""
            self._is_upgraded = True
            self._send_opening()

    def _take_frames(self):
        while len(self._unparsed) >= 2:
            opcode = self._unparsed[0] & 0x0F
            size = self._unparsed[1]
            assert size < 126, "only short frames are supported"
            payload = self._unparsed[2 : 2 + size]
            if len(payload) < size:
                return
            self._unparsed = self._unparsed[2 + size :]
            if opcode == web_socket.CLOSE:
                self._closed_by_broker()
            else:
                self._take_packets(payload)

    def _take_packets(self, data):
        for packet in self._splitter.feed(data):
            self.received.append(packet)
            if self._on_packet is not None and not self._is_gone:
                self._on_packet(self)

    def _closed_by_broker(self):
        self.is_closed_by_broker = True
        self.close()


@dataclass(frozen=True)
class Habits:
    """How the devices of a fleet behave."""

    patience_s: float = 3.0  # a device gives up an attempt after this time
    pause_s: float = 0.5  # the mean time until its next attempt
    spread_s: float = 1.0  # all first attempts start within this time
    vanishes: bool = False  # a device gives up without closing its connection
    goal: int = CONNACK  # the type of the packet that a device waits for
    stays: bool = True  # otherwise, a device sends DISCONNECT at its goal


class Fleet:
    """Devices that retry until each has reached its goal. `openings` has the first packets of each, by its name."""

    def __init__(self, loop, endpoint, openings, habits):
        self.missing = set(openings)
        self.given_up = 0  # attempts
        self.refusals = Counter()  # by return code
        self.all_in = loop.create_future()
        self._loop = loop
        self._endpoint = endpoint
        self._openings = openings
        self._habits = habits
        self._chance = random.Random(0)
        self._attempts = set()
        self._timers = {}  # by name
        for name in openings:
            self._timers[name] = loop.call_later(self._chance.uniform(0, habits.spread_s), self._try, name)

    def close(self):
        for timer in self._timers.values():
            timer.cancel()
        for attempt in self._attempts:
            attempt.close()

    def _try(self, name):
        attempt = Attempt(self._loop, self._endpoint, self._openings[name], on_packet=partial(self._check, name))
        self._attempts.add(attempt)
        self._timers[name] = self._loop.call_later(self._habits.patience_s, self._give_up, name, attempt)

    def _give_up(self, name, attempt):
        self.given_up += 1
        if self._habits.vanishes:
            attempt.vanish()
        else:
            attempt.close()
            self._attempts.remove(attempt)
        pause_s = self._habits.pause_s * self._chance.uniform(0.5, 1.5)
        self._timers[name] = self._loop.call_later(pause_s, self._try, name)

    def _check(self, name, attempt):
        if attempt.code:
            self.refusals[attempt.code] += 1
        elif name in self.missing and attempt.bodies(self._habits.goal):
            self.missing.remove(name)
            self._timers.pop(name).cancel()
            if not self._habits.stays:
                attempt.send(DISCONNECT)
                attempt.close()
            if not self.missing:
                self.all_in.set_result(None)
