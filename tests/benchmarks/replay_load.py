"""Subscribers for benchmarks of catching up. They check every message with little processor time.

All packets have the same length, so `struct` can decode a thousand at once. Each payload begins with a counter, which
the subscriber compares with the expected one.
"""

import contextlib
import json
import selectors
import socket
import struct
import subprocess
import sys
import time
from types import TracebackType
from typing import Self

from highway.cli.clients.mqtt_client import ConnectOptions
from highway.cli.steps.load_generator import LoadClient
from tests.harness import packets
from tests.harness.broker_process import ROOT

__all__ = ["PAYLOAD_BYTES", "TOPIC", "Feeder", "Probe", "Reader", "run_readers"]

TOPIC = "highway/A1/telemetry"
PAYLOAD_BYTES = 100
STALL_S = 60.0

_HEAD_BYTES = 2 + 2 + len(TOPIC)  # first byte, length, length of the topic, topic; for packets below 128 bytes
_LENGTH = {qos: _HEAD_BYTES + (2 if qos else 0) + PAYLOAD_BYTES for qos in (0, 1)}
assert max(_LENGTH.values()) <= 129, "the remaining length would need two bytes"
_FIELDS = {
    0: struct.Struct(f">B{_HEAD_BYTES - 1}x20s{PAYLOAD_BYTES - 20}x"),
    1: struct.Struct(f">B{_HEAD_BYTES - 1}x2s20s{PAYLOAD_BYTES - 20}x"),
}


def payload(number: int) -> bytes:
    """Return the payload with this counter."""
    return (b"%020d" % number).ljust(PAYLOAD_BYTES, b".")


def connect(port: int, client_id: str, *, clean: bool = True) -> LoadClient:
    """Return a client that has logged in."""
    return LoadClient(ConnectOptions("127.0.0.1", port, None, None, None), client_id, clean=clean)


class Feeder:
    """A publisher of counters with a window of unacknowledged QoS 1 messages."""

    def __init__(self, port: int, client_id: str = "feeder", window: int = 2000) -> None:
        self._client = connect(port, client_id)
        self._socket = self._client.socket
        self._window = window
        self.sent = 0

    def publish(self, count: int) -> float:
        """Publish `count` messages and wait for every acknowledgement; return the messages per second."""
        started = time.perf_counter()
        first, end = self.sent, self.sent + count
        head = packets.publish(TOPIC, payload(0), qos=1, packet_id=1)[:_HEAD_BYTES]
        ack_bytes = 0
        while ack_bytes < 4 * count:
            stop = min(end, first + ack_bytes // 4 + self._window)
            if stop > self.sent:
                self._socket.sendall(
                    b"".join(
                        b"".join((head, (number % 65_000 + 1).to_bytes(2, "big"), payload(number)))
                        for number in range(self.sent, stop)
                    )
                )
                self.sent = stop
            data = self._socket.recv(1 << 16)
            assert data, "closed by the broker"
            ack_bytes += len(data)
        return count / (time.perf_counter() - started)

    def publish_to_each(self, topics: list[str], count: int) -> None:
        """Publish `count` messages to each topic, in turn. All topics must be as long as TOPIC."""
        assert {len(topic) for topic in topics} == {len(TOPIC)}
        heads = [packets.publish(topic, payload(0), qos=1, packet_id=1)[:_HEAD_BYTES] for topic in topics]
        for number in range(count):
            tail = b"\x00\x01" + payload(number)
            self._socket.sendall(b"".join(head + tail for head in heads))
            left = 4 * len(topics)
            while left:
                data = self._socket.recv(left)
                assert data, "closed by the broker"
                left -= len(data)

    def close(self) -> None:
        self._client.close()


class Reader:
    """A session that receives and checks the messages from `first` to `last`. It counts repeated ones (DUP)."""

    def __init__(self, port: int, client_id: str, qos: int, first: int, last: int) -> None:
        self.client_id = client_id
        self.qos = qos
        self.next = first
        self.last = last
        self.repeated = 0
        self._port = port
        self._rest = b""
        self.socket: socket.socket | None = None
        self.done_at = 0.0

    def subscribe(self, topic_filter: str = TOPIC) -> Self:
        """Create the session and disconnect."""
        client = connect(self._port, self.client_id, clean=False)
        client.subscribe(topic_filter, self.qos)
        client.socket.sendall(packets.DISCONNECT)
        assert client.socket.recv(1) == b""
        client.close()
        return self

    def start(self) -> Self:
        """Send a CONNECT to resume the session, without waiting for an answer."""
        self.socket = socket.create_connection(("127.0.0.1", self._port), timeout=STALL_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(packets.connect(self.client_id, clean=False, keep_alive=0))
        self._rest = b""
        self._connack = 4
        return self

    def on_readable(self) -> bool:
        """Receive, acknowledge and check the available messages; return True after the last one."""
        assert self.socket is not None
        data = self.socket.recv(1 << 18)
        assert data, f"{self.client_id}: closed by the broker at {self.next}"
        if self._connack:
            taken = data[: self._connack]
            self._connack -= len(taken)
            data = data[len(taken) :]
        data = self._rest + data
        length = _LENGTH[self.qos]
        whole = len(data) - len(data) % length
        self._rest = data[whole:]
        if whole:
            self.take(data[:whole])
        if self.next == self.last:
            self.done_at = time.perf_counter()
            return True
        return False

    def take(self, data: bytes) -> None:
        columns = list(zip(*_FIELDS[self.qos].iter_unpack(data), strict=True))
        if self.qos:
            assert self.socket is not None
            self.socket.sendall(b"".join(b"\x40\x02" + packet_id for packet_id in columns[1]))
        numbers = list(map(int, columns[-1]))
        if any(first & 8 for first in columns[0]):
            self.repeated += len(numbers)
            numbers = [number for number in numbers if number >= self.next]
        expected = range(self.next, self.next + len(numbers))
        assert numbers == list(expected), f"{self.client_id}: got {numbers[:3]}.., expected {expected}"
        self.next = expected.stop

    def swallow(self) -> None:
        """Receive messages until none come for a moment, without acknowledging them."""
        assert self.socket is not None
        self.socket.settimeout(0.3)
        with contextlib.suppress(TimeoutError):
            while self.socket.recv(1 << 18):
                pass

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()


def run_readers(readers: list[Reader], *, until: float = STALL_S) -> float:
    """Run readers until each has everything; return the seconds. It is an error if nothing arrives for a while."""
    started = time.perf_counter()
    with selectors.DefaultSelector() as selector:
        for reader in readers:
            assert reader.socket is not None
            selector.register(reader.socket, selectors.EVENT_READ, reader)
        left = len(readers)
        while left:
            events = selector.select(STALL_S)
            assert events, f"nothing arrived for {STALL_S:g} s, and {left} readers are waiting"
            assert time.perf_counter() - started < until, f"{left} readers are not finished after {until:g} s"
            for key, _ in events:
                if key.data.on_readable():
                    selector.unregister(key.fileobj)
                    left -= 1
    return time.perf_counter() - started


class Probe:
    """A process that publishes live messages and measures the time until a subscriber receives each of them.

    The subscriber may be at another broker, to which a bridge forwards the messages.
    """

    def __init__(self, port: int, rate: int = 200, *, subscriber_port: int = 0) -> None:
        words = [sys.executable, "-m", "tests.benchmarks.replay_load", *map(str, (port, rate, subscriber_port or port))]
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT)
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"ready\n"
        self.latencies_ms: list[float] = []

    def stop(self) -> Self:
        out, _ = self._process.communicate(b"\n", timeout=30)
        self.latencies_ms = sorted(json.loads(out))
        return self

    def quantile(self, share: float) -> float:
        return self.latencies_ms[min(len(self.latencies_ms) - 1, int(len(self.latencies_ms) * share))]

    def __str__(self) -> str:
        return (
            f"live p50 {self.quantile(0.5):.1f} p99 {self.quantile(0.99):.1f} max {self.latencies_ms[-1]:.1f} ms "
            f"({len(self.latencies_ms)})"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process.poll() is None:
            if kind is None:
                self.stop()
            else:
                self._process.kill()
                self._process.communicate()


def _probe(port: int, rate: int, subscriber_port: int) -> None:
    topic = f"highway/probe-{port}/telemetry"
    client = connect(subscriber_port, "probe-sub")
    client.subscribe(topic, 0)
    subscriber, publisher = client.socket, connect(port, "probe-pub").socket
    for opened in (subscriber, publisher):
        opened.setblocking(False)
    splitter = packets.PacketSplitter()
    latencies: list[float] = []
    sent, due, stopping = 0, time.perf_counter(), False
    with selectors.DefaultSelector() as selector:
        for source in (subscriber, publisher, sys.stdin):
            selector.register(source, selectors.EVENT_READ)
        print("ready", flush=True)  # noqa: T201
        while not stopping or len(latencies) < sent:
            if not stopping and time.perf_counter() >= due:
                body = b"%020d" % time.perf_counter_ns()
                publisher.send(packets.publish(topic, body, qos=1, packet_id=sent % 60_000 + 1))
                sent += 1
                due += 1 / rate
            for key, _ in selector.select(STALL_S if stopping else max(0.0, due - time.perf_counter())):
                if key.fileobj is sys.stdin:
                    stopping = True
                    selector.unregister(sys.stdin)
                elif key.fileobj is publisher:
                    publisher.recv(1 << 16)
                else:
                    now = time.perf_counter_ns()
                    for first, body in splitter.feed(subscriber.recv(1 << 16)):
                        latencies.append((now - int(packets.parse_publish(first, body).payload)) / 1e6)
    json.dump(latencies, sys.stdout)


if __name__ == "__main__":
    _probe(*map(int, sys.argv[1:]))
