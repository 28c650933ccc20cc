"""Measure the processor time per message of a broker with a growing load.

Processor time depends less on other processes than a message rate does. The publishers send packets that were encoded
before the measurement.
"""

import contextlib
import selectors
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, Self

from highway.cli.clients.mqtt_client import ConnectOptions
from highway.cli.steps.load_generator import LoadClient, LoadError, PacketCounter, ready
from tests.benchmarks.replay import MIB, cpu_seconds
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess

__all__ = [
    "PAYLOAD",
    "Bench",
    "Point",
    "Sender",
    "Work",
    "packet_windows",
    "sender_windows",
    "subscribe_all",
    "topic_windows",
]

PAYLOAD = (
    b'{"ts":1790000000000,"sensor":"A1-003","speed_kmh":84.5,"temp_c":15.25,"lane":2,"vehicle":"car","batt":3.731}'
)
WINDOW = 20
SENDERS = 5
FILTERS_A_PACKET = 500
_ACK_BYTES = 4


class Point(NamedTuple):
    """The result for one size of a curve."""

    size: int
    cpu_us: float  # processor time of the broker per message
    rate: float  # messages per second
    rss_mib: float


class Sender(LoadClient):
    """Sends windows of packets. Each waits until the previous one was answered with the expected number of bytes."""

    def __init__(self, where: ConnectOptions, client_id: str) -> None:
        super().__init__(where, client_id)
        self._windows: Iterator[tuple[bytes, int]] = iter(())
        self._due = 0

    def begin(self, windows: Sequence[tuple[bytes, int]]) -> bool:
        """Send the first window, each given with the size of its answers; return False if there are none."""
        self._windows, self._due = iter(windows), 0
        return self._send()

    def _send(self) -> bool:
        data, self._due = next(self._windows, (b"", 0))
        if data:
            self.socket.sendall(data)
        return bool(data)

    def on_readable(self) -> bool:
        """Read answers; return False after the last one."""
        self._due -= len(self.receive())
        return self._due > 0 or self._send()


def packet_windows(encoded: Sequence[bytes], answer_bytes: int = _ACK_BYTES) -> list[tuple[bytes, int]]:
    """Divide packets into windows for a `Sender`."""
    groups = [encoded[at : at + WINDOW] for at in range(0, len(encoded), WINDOW)]
    return [(b"".join(group), answer_bytes * len(group)) for group in groups]


def sender_windows(topics: Sequence[str], count: int, *, retain: bool = False) -> list[tuple[bytes, int]]:
    """Return windows of `count` messages, each to the next topic, so that no two consecutive messages have the same."""
    known = [
        packets.publish(topic, PAYLOAD, qos=1, packet_id=at % 60_000 + 1, retain=retain)
        for at, topic in enumerate(topics[:count])
    ]
    return packet_windows((known * (count // max(1, len(known)) + 1))[:count])


def topic_windows(topics: Sequence[str], count: int, *, retain: bool = False) -> list[list[tuple[bytes, int]]]:
    """Return windows for each sender, with `count` messages in total. Each topic belongs to one sender."""
    each, more = divmod(count, SENDERS)
    return [sender_windows(topics[number::SENDERS], each + (number < more), retain=retain) for number in range(SENDERS)]


def subscribe_all(client: LoadClient, topic_filters: Sequence[str], qos: int = 0) -> None:
    """Subscribe to many filters, with some hundred in each packet."""
    for at in range(0, len(topic_filters), FILTERS_A_PACKET):
        group = topic_filters[at : at + FILTERS_A_PACKET]
        client.socket.sendall(packets.subscribe(1, *((each, qos) for each in group)))
        header = len(packets.remaining_length(2 + len(group))) + 3
        answer = client.take(header + len(group))
        if answer[0] != 0x90 or any(code & 0x80 for code in answer[header:]):
            raise LoadError(f"{client.client_id}: SUBSCRIBE refused")


@dataclass
class Work:
    """The load of a measurement: the windows of each sender, the number of messages, and the expected deliveries."""

    windows: list[list[tuple[bytes, int]]]
    messages: int
    readers: list[LoadClient] = field(default_factory=list)
    deliveries: int = 0  # to all subscribers together


class Bench:
    """A broker with its permanent clients and the senders."""

    def __init__(self, folder: Path, topics: list[dict[str, Any]]) -> None:
        self.broker = BrokerProcess(folder)
        self.configure(topics)
        self.held: list[LoadClient] = []
        self._senders: list[Sender] = []

    def configure(self, topics: list[dict[str, Any]], **storage: str) -> None:
        """Write the configuration for the next start."""
        limits = {
            "connect_rate_per_address": "unlimited",
            "max_connections": 20_000,
            "max_held_bytes": "1GiB",
            "max_connections_per_address": 20_000,
        }
        self.broker.write_config(
            {"topics": topics, "limits": limits, "storage": {"journal_file_bytes": "64MiB", **storage}}
        )

    @property
    def where(self) -> ConnectOptions:
        return ConnectOptions("127.0.0.1", self.broker.port, None, None, None)

    def hold(self, client_id: str, *, clean: bool = True) -> LoadClient:
        """Connect a client that stays connected until the end."""
        self.held.append(LoadClient(self.where, client_id, clean=clean))
        return self.held[-1]

    def rss_mib(self) -> float:
        return self.broker.rss_bytes() / MIB

    def measure(self, size: int, work: Work, rounds: int) -> Point:
        """Return the shortest of several rounds, after one to warm up. Other processes can only make a round slower."""
        self.run(work)
        points = []
        for _ in range(rounds):
            cpu = cpu_seconds(self.broker)
            seconds = self.run(work)
            cpu = cpu_seconds(self.broker) - cpu
            points.append(Point(size, cpu / work.messages * 1e6, work.messages / seconds, self.rss_mib()))
        return min(points, key=lambda point: point.cpu_us)

    def run(self, work: Work) -> float:
        """Publish, wait for every answer and delivery, and return the seconds."""
        while len(self._senders) < len(work.windows):
            self._senders.append(Sender(self.where, f"sender-{len(self._senders)}"))
        for reader in work.readers:
            reader.counter = PacketCounter()
        due = work.deliveries
        with selectors.DefaultSelector() as selector:
            for reader in work.readers:
                selector.register(reader.socket, selectors.EVENT_READ, reader)
            started = time.perf_counter()
            live = 0
            for sender, windows in zip(self._senders, work.windows, strict=False):
                if sender.begin(windows):
                    selector.register(sender.socket, selectors.EVENT_READ, sender)
                    live += 1
            while live or due > 0:
                for key, _ in ready(selector):
                    if not isinstance(key.data, Sender):
                        due -= key.data.count()
                    elif not key.data.on_readable():
                        selector.unregister(key.fileobj)
                        live -= 1
        if due < 0:
            raise LoadError(f"{-due} messages more than expected were delivered")
        return time.perf_counter() - started

    def __enter__(self) -> Self:
        self.broker.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for client in (*self.held, *self._senders):
            with contextlib.suppress(OSError):
                client.close()
        self.broker.__exit__(kind, error, trace)
