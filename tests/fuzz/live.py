"""Send hostile packets to a running broker: it keeps running, its memory stays bounded, and other clients are served.

    python -m tests.fuzz.live SECONDS [SEED]

The hostile connections send packets of every kind, and the attacks of `attacks.py`. Well-behaved clients run beside them: a
publisher and its subscriber, a client that only sends PINGREQ, and a client that publishes secrets to a topic that other clients
may not read. The test checks that PINGREQ is answered in time, that every message of the publisher arrives once and in order, that
no other client receives a secret, that no log has foreign messages under the protected topics, and that the broker stops and starts
normally.
"""

import contextlib
import random
import secrets
import socket
import statistics
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import psutil

from highway.broker.devices import MAX_TOPICS
from highway.broker.logs.router import MAX_ROUTE_BYTES, ROUTE_BYTES
from tests.fuzz.attacks import ATTACKS, MAX_PING_P99_S, NEW_NAME_BYTES, NEW_TOPICS, PING_EVERY_S, Attacker, new_topics
from tests.fuzz.streams import StreamMaker, pieces
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

__all__ = ["Outcome", "fuzz"]

WORKERS = 3
HONEST_PER_S = 50
# On a busy machine, a run goes on after its time until it has more than these.
MIN_CONNECTIONS, MIN_HONEST, MIN_PINGS = 100, 25, 10
MAX_OVERTIME_S = 60
# In a run of at least this length, 99 of 100 PINGREQs must be answered within MAX_PING_P99_S. The median memory of the
# last third may be at most this factor above that of the second.
LONG_S, GROWTH = 120, 1.08
MIB = 1024 * 1024
# Small limits, which are reached during the warm-up, so that the memory stays constant afterwards.
SETTINGS = {
    "limits": {
        "max_packet": "64KiB",
        "max_sessions": 300,
        "max_retained": 300,
        "session_expiry": "1m",
        "reconnect_rate": "unlimited",
        "connect_rate_per_address": "unlimited",
        "connect_timeout": "5s",
        "write_buffer": "16KiB",
    },
    "memory_budget": "4MiB",
    "defaults": {"retention_bytes": "8MiB", "segment_bytes": "1MiB"},
    "storage": {"cache_bytes": "2MiB", "checkpoint_bytes": "4MiB"},
}
ALL = ["publish", "subscribe", "replay", "fetch"]


@dataclass
class Outcome:
    """The result of a run."""

    seed: int
    packets: int = 0
    connections: int = 0
    bytes_received: int = 0
    honest: int = 0
    secrets_written: int = 0
    worst_s: float = 0.0  # the longest delivery time of a well-behaved publisher's message
    worst_processor_s: float = 0.0  # the same in processor time of the broker, which other processes don't change
    pings_s: list[float] = field(default_factory=list)  # the response time of each PINGREQ
    log_lines: int = 0
    rss: list[int] = field(default_factory=list)  # bytes, measured once a second
    faults: list[str] = field(default_factory=list)

    def rss_of(self, part: int) -> float:
        """Return the median of the first, second or last third, in MiB."""
        third = max(1, len(self.rss) // 3)
        return statistics.median(self.rss[part * third : (part + 1) * third] or self.rss[-1:]) / MIB

    @property
    def ping_p99_s(self) -> float:
        """Return the response time that 99 of 100 PINGREQs did not exceed."""
        return statistics.quantiles(self.pings_s, n=100)[98] if len(self.pings_s) > 1 else 0.0

    @property
    def rss_series(self) -> str:
        """Return twelve values of the whole run, in MiB."""
        step = max(1, len(self.rss) // 12)
        return " ".join(f"{value / MIB:.0f}" for value in self.rss[::step])

    def __str__(self) -> str:
        return (
            f"seed {self.seed}: {self.packets:,} packets on {self.connections:,} connections, "
            f"{self.bytes_received:,} bytes came back; {self.honest:,} honest messages, the slowest took "
            f"{self.worst_s * 1000:.0f} ms; PINGREQ p99 {self.ping_p99_s * 1000:.0f} ms; {self.secrets_written:,} secrets; {self.log_lines:,} lines of log; RSS {self.rss_of(0):.0f} -> "
            f"{self.rss_of(1):.0f} -> {self.rss_of(2):.0f} MiB ({self.rss_series}); faults: {self.faults or 'none'}"
        )


class _Run:
    """One run with its broker, its clients and their results."""

    def __init__(self, directory: Path, seconds: float, seed: int) -> None:
        self.out = Outcome(seed)
        self.key = secrets.token_hex(8)
        self.secret = secrets.token_hex(16).encode()
        self.end = 0.0
        self.seconds = seconds
        self.lock = threading.Lock()
        # Without passwords, clients can use any name, so the protected names are random.
        acl = [
            {"allow": ALL, "client": f"keeper-{self.key}", "topic": "#"},
            {"allow": ["subscribe", "replay"], "client": f"reader-{self.key}", "topic": "honest/#"},
            {"allow": "publish", "client": f"writer-{self.key}", "topic": "honest/#"},
            *({"deny": ALL, "topic": topic} for topic in ("secret/#", "honest/#", "forbidden/#")),
            {"allow": ALL, "topic": "#"},
            {"allow": "subscribe", "topic": "$SYS/#"},
        ]
        self.broker = BrokerProcess(directory, auth={"anonymous": True, "acl": acl}, **SETTINGS)

    def go(self) -> Outcome:
        with self.broker:
            if self.seconds >= LONG_S:
                self.fill_topic_tables()
            self.end = time.monotonic() + self.seconds
            seeds = random.Random(self.out.seed)
            tasks: list[Callable[[], None]] = [self.honest, self.ping, self.keep_secrets, self.measure]
            tasks += [partial(self.attack, random.Random(seeds.random())) for _ in range(WORKERS)]
            tasks.append(partial(self.overload, random.Random(seeds.random())))
            threads = [threading.Thread(target=self.guarded, args=(task,)) for task in tasks]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            if self.broker.process is None or self.broker.process.poll() is not None:
                self.out.faults.append("the broker is gone")
                return self.out
            self.guarded(self.look_at_what_is_stored)
            if code := self.broker.stop():
                self.out.faults.append(f"the broker ended with {code}")
            self.broker.start()
            self.guarded(self.look_at_what_is_stored)
        self.out.log_lines = len(self.broker.stderr)
        wrong = self.broker.lines(
            r"Traceback|Exception|internal error|shared subscription failed|never retrieved|CRITICAL"
        )
        self.out.faults += [f"the log says {line!r}" for line in wrong[:5]]
        return self.out

    def fill_topic_tables(self) -> None:
        """Fill the device list and the routes, whose limits no setting lowers. The attacks fill them too slowly."""
        attacker = Attacker(self.broker.port, random.Random(self.out.seed))
        for first in range(0, MAX_TOPICS, NEW_TOPICS):
            names = (f"own/{first + number}/" + "a/" * 11 + "x" for number in range(NEW_TOPICS))
            attacker.attack("devices", b"".join(packets.publish(name, b"x") for name in names))
        for _ in range(2 * MAX_ROUTE_BYTES // (NEW_TOPICS * (ROUTE_BYTES + NEW_NAME_BYTES))):
            new_topics(attacker)

    def guarded(self, task: Callable[[], None]) -> None:
        try:
            task()
        except Exception as error:  # noqa: BLE001  told at the end, with the seed
            self.out.faults.append(f"{getattr(task, '__name__', 'attack')}: {error!r} at {_place_of(error)}")

    def is_over(self) -> bool:
        out, overtime_s = self.out, time.monotonic() - self.end
        has_enough = out.connections > MIN_CONNECTIONS and out.honest > MIN_HONEST and len(out.pings_s) > MIN_PINGS
        return overtime_s >= (0 if has_enough or out.faults else MAX_OVERTIME_S)

    def processor_s(self) -> float:
        assert self.broker.process is not None
        used = psutil.Process(self.broker.process.pid).cpu_times()
        return used.user + used.system

    # Hostile clients.

    def attack(self, rng: random.Random) -> None:
        left_open: list[socket.socket] = []
        try:
            self.send_streams(rng, left_open)
        finally:
            for sock in left_open:
                self.listen(sock, 0.001)
                sock.close()

    def send_streams(self, rng: random.Random, left_open: list[socket.socket]) -> None:
        maker = StreamMaker(rng)
        while not self.is_over():
            if time.monotonic() >= self.end and self.out.connections > MIN_CONNECTIONS:
                time.sleep(0.2)  # at the full rate, a broker with little processor time would fall further behind
            data, count = maker.stream()
            sock = socket.create_connection(("127.0.0.1", self.broker.port), timeout=PATIENCE_S)
            with self.lock:
                self.out.packets += count
                self.out.connections += 1
            self.talk(sock, data, rng)
            if rng.random() < 0.05:
                left_open.append(sock)  # sends and reads nothing more
            else:
                self.listen(sock, rng.choice((0.001, 0.003, 0.01, 0.03)))
                sock.close()
            if len(left_open) > 50:
                old = left_open.pop(rng.randrange(len(left_open)))
                self.listen(old, 0.001)  # reads what it received meanwhile
                old.close()

    def overload(self, rng: random.Random) -> None:
        attacker = Attacker(self.broker.port, rng)
        while time.monotonic() < self.end:
            ATTACKS[rng.choice([*ATTACKS])](attacker)

    def talk(self, sock: socket.socket, data: bytes, rng: random.Random) -> None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for piece in pieces(data, rng):
                sock.sendall(piece)

    def listen(self, sock: socket.socket, pause_s: float) -> None:
        """Read until nothing arrives for a moment, and check that no secret was received."""
        seen = bytearray()
        sock.settimeout(pause_s)
        with contextlib.suppress(OSError):
            while len(seen) < MIB and (data := sock.recv(1 << 17)):
                seen += data
        with self.lock:
            self.out.bytes_received += len(seen)
        if self.secret in seen:
            self.out.faults.append(f"a secret came out, in {bytes(seen[:200])!r}...")

    # Well-behaved clients.

    def client(self, name: str) -> RawClient:
        return RawClient.connected(self.broker.port, f"{name}-{self.key}", clean=False)

    def honest(self) -> None:
        reader, writer = self.client("reader"), self.client("writer")
        reader.subscribe(("honest/#", 1))
        while not self.is_over():
            begin = time.monotonic()
            used_before = self.processor_s()
            payload = b"%d" % self.out.honest
            writer.publish("honest/a", payload, qos=1)
            message = reader.message()
            if message.payload != payload:
                raise AssertionError(f"{message} came instead of {payload!r}")
            took = time.monotonic() - begin
            self.out.honest += 1
            self.out.worst_s = max(self.out.worst_s, took)
            self.out.worst_processor_s = max(self.out.worst_processor_s, self.processor_s() - used_before)
            time.sleep(max(0.0, 1 / HONEST_PER_S - took))  # keeps the rate of the publisher
        if more := reader.waiting_messages():
            raise AssertionError(f"more came than was published: {more[:3]}")
        reader.disconnect()
        writer.disconnect()

    def ping(self) -> None:
        with self.client("reader-pings") as client:
            while not self.is_over():
                begin = time.monotonic()
                client.ping()
                self.out.pings_s.append(time.monotonic() - begin)
                time.sleep(PING_EVERY_S)  # keeps the rate of the pings

    def keep_secrets(self) -> None:
        keeper = self.client("keeper")
        while not self.is_over():
            number = self.out.secrets_written
            topic = ("secret/x", "secret/y/z")[number % 2]
            keeper.publish(topic, b"%b %d" % (self.secret, number), qos=number % 3, retain=number % 5 == 0)
            self.out.secrets_written += 1
            time.sleep(0.05)  # keeps the rate of the secrets
        keeper.ping()
        keeper.disconnect()

    def measure(self) -> None:
        while not self.is_over():
            self.out.rss.append(self.broker.rss_bytes())
            time.sleep(min(1.0, self.seconds / 12))  # between two measurements

    def look_at_what_is_stored(self) -> None:
        """Check that no other client's messages are stored or retained under the protected topics."""
        with self.client("keeper") as keeper:
            for filters in (("$replay/earliest/secret/#", "$replay/earliest/forbidden/#"), ("secret/#", "forbidden/#")):
                keeper.subscribe(*((name, 0) for name in filters))
            end = b"%b end %d" % (self.secret, time.monotonic_ns())  # an earlier end is stored, and comes again
            keeper.publish("secret/end", end, qos=1)
            found = []
            while (message := keeper.message()).payload != end or not message.topic.startswith("$replay/"):
                found.append(message)
            with contextlib.suppress(AssertionError):  # no further message, which is reported below
                while not any(message.retain for message in found):  # the end may overtake retained messages
                    found.append(keeper.message())
            foreign = [message for message in found if self.secret not in message.payload]
            if foreign:
                self.out.faults.append(f"stored without permission: {foreign[:3]}")
            if not any(message.retain for message in found):
                self.out.faults.append("a retained secret is gone")
        with RawClient.connected(self.broker.port, f"reader-{self.key}2", clean=True) as anybody:
            codes = anybody.subscribe(("secret/#", 0), ("$replay/earliest/secret/#", 0), ("$fetch/0/secret/x", 0))
            if codes != [0x80] * 3:
                self.out.faults.append(f"anybody may read secrets: {codes}")


def _place_of(error: BaseException) -> str:
    trace = traceback.extract_tb(error.__traceback__)[-1]
    return f"{Path(trace.filename).name}:{trace.lineno}"


def fuzz(directory: Path, seconds: float, seed: int) -> Outcome:
    """Run for so many seconds, then check the stored messages. The same seed generates the same packets."""
    outcome = _Run(directory, seconds, seed).go()
    if seconds >= LONG_S and outcome.ping_p99_s > MAX_PING_P99_S:
        outcome.faults.append(f"PINGREQ p99 is {outcome.ping_p99_s * 1000:.0f} ms")
    if seconds >= LONG_S and outcome.rss_of(2) > GROWTH * outcome.rss_of(1):
        outcome.faults.append(f"memory grows: {outcome.rss_series} MiB")
    return outcome


def main() -> None:
    """Print the seed, the progress and the result."""
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 300.0
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else secrets.randbits(32)
    print(f"seed {seed}", flush=True)  # noqa: T201  what a run by hand says
    with tempfile.TemporaryDirectory() as directory:
        outcome = fuzz(Path(directory), seconds, seed)
    print(outcome)  # noqa: T201
    sys.exit(bool(outcome.faults))


if __name__ == "__main__":
    main()
