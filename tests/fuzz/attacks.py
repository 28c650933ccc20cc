"""Clients that use few permissions and little traffic to make the broker work or hold memory, and what others notice of it.

    python -m tests.fuzz.attacks [SECONDS] [NAME]...

Runs each attack against a broker of its own, or those that are named. Meanwhile a well-behaved client sends a PINGREQ every
20 ms. The table says how long its answers took and how much memory the broker took. `make fuzz` has the same attacks among
its traffic.
"""

import contextlib
import itertools
import multiprocessing
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from highway.config.auth.passwords import hash_password
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import CONNACK, RawClient

__all__ = ["ATTACKS", "Attacker"]

MIB = 1024 * 1024
PASSWORD = b"right"
USERS = 500
STORED = 300_000  # messages stored before an attack begins
NEW_TOPICS, NEW_NAME_BYTES = 2000, 480  # in one attack of `new_topics`
PING_EVERY_S = 0.02
# The limits for the effects on the well-behaved client.
MAX_PING_P99_S, MAX_GROWTH_MIB = 0.2, 100


class Attacker(NamedTuple):
    """A hostile client with its address and password."""

    port: int
    rng: random.Random
    password: bytes | None = None

    def attack(self, client_id: str, data: bytes, *, clean: bool = True, waits: bool = True) -> None:
        """Connect and send `data`. Disconnect after the broker has handled it, or at once if not `waits`."""
        with contextlib.suppress(OSError, AssertionError), RawClient(self.port, timeout=5.0) as client:
            client.auto_ack = False
            user = None if self.password is None else "user-0"
            client.login(client_id, clean=clean, username=user, password=self.password)
            client.send(data)
            if waits:
                client.ping()


def multiplying_wildcards(attacker: Attacker) -> None:
    """Subscribe to filters that match each topic in thousands of ways, and publish to new topics."""
    levels = ["/".join(choice) for choice in itertools.product(("a", "+"), repeat=11)]
    starts = range(0, len(levels), 1024)
    data = b"".join(packets.subscribe(1, *((f"own/+/{level}/+", 0) for level in levels[n : n + 1024])) for n in starts)
    topic = "own/{}/" + "/".join(["a"] * 11) + "/x"
    new = (packets.publish(topic.format(attacker.rng.randrange(1 << 40)), b"x") for _ in range(300))
    attacker.attack("wildcards", data + b"".join(new))


def endless_searches(attacker: Attacker) -> None:
    """Search for the last of many messages, without waiting for the answers."""
    data = b""
    for count in (9 * 10**18, STORED // 2):
        data += packets.subscribe(1, *((f"$replay/-{count - n}/+/none/{n}", 0) for n in range(10)))
    attacker.attack("searches", data + packets.subscribe(1, (f"$replay/-{STORED // 2}/+/none", 0)) * 2000, waits=False)


def unacknowledged_replies(attacker: Attacker) -> None:
    """Fetch large messages and never acknowledge them, in sessions that persist."""
    data = packets.publish("large", bytes(60_000))
    data += b"".join(packets.subscribe(1, (f"$fetch/{STORED + n}/large", 1)) for n in range(200))
    attacker.attack(f"replies-{attacker.rng.randrange(20)}", data, clean=False)


def new_topics(attacker: Attacker) -> None:
    """Publish to new topics with the longest names that the broker caches."""
    names = (f"{attacker.rng.randrange(1 << 60)}/" + "n" * NEW_NAME_BYTES for _ in range(NEW_TOPICS))
    attacker.attack("topics", b"".join(packets.publish(name, b"") for name in names))


def fruitless_subscriptions(attacker: Attacker) -> None:
    """Subscriptions that match none of many retained and stored messages."""
    retained = (packets.publish(f"r/{attacker.rng.randrange(30_000)}/x", b"x", retain=True) for _ in range(2000))
    data = packets.subscribe(1, *((f"r/+/{number}", 0) for number in range(1000)))
    data += packets.subscribe(1, *((f"$replay/earliest/a/+/{number}", 0) for number in range(1000)))
    attacker.attack("fruitless", b"".join(retained) + data)


def wrong_passwords(attacker: Attacker) -> None:
    """Log in as known users with wrong passwords."""
    clients = []
    with contextlib.suppress(OSError):
        for number in range(100):
            clients.append(RawClient(attacker.port))
            user = f"user-{attacker.rng.randrange(1, USERS)}"
            clients[-1].send(packets.connect(f"guess-{number}", username=user, password=b"wrong"))
        with contextlib.suppress(AssertionError, TimeoutError):
            clients[0].expect(CONNACK, timeout=1.0)
    for client in clients:
        client.close()


def made_up_sessions(attacker: Attacker) -> None:
    """Create persistent sessions, each with a new client id."""
    for _ in range(50):
        attacker.attack(f"made-up-{attacker.rng.randrange(1 << 40)}", packets.subscribe(1, ("a/#", 1)), clean=False)


def many_subscriptions(attacker: Attacker) -> None:
    """Add and remove single subscriptions in a session with thousands of them, which is resumed again and again."""
    data = packets.subscribe(1, *((f"+/x{n}", 0) for n in range(5000)))
    single = (packets.unsubscribe(2, f"+/x{n}") + packets.subscribe(3, (f"+/x{n}", 0)) for n in range(200))
    attacker.attack("many", data + b"".join(single), clean=False)


def long_names(attacker: Attacker) -> None:
    """Send CONNECTs and requests that are refused, with names of the maximum length."""
    for _ in range(20):
        with contextlib.suppress(OSError, AssertionError), RawClient(attacker.port) as client:
            client.send(packets.connect(f"{attacker.rng.randrange(1 << 40)}" + "n" * 60_000))
            client.expect(CONNACK)
    requests = (packets.subscribe(1, (f"$replay/x/{number}" + "n" * 60_000, 0)) for number in range(20))
    attacker.attack("long", b"".join(requests))


ATTACKS: dict[str, Callable[[Attacker], None]] = {
    attack.__name__: attack
    for attack in (
        multiplying_wildcards,
        endless_searches,
        unacknowledged_replies,
        new_topics,
        fruitless_subscriptions,
        wrong_passwords,
        made_up_sessions,
        many_subscriptions,
        long_names,
    )
}


def _repeat(name: str, port: int, seconds: float) -> None:
    end = time.monotonic() + seconds
    attacker = Attacker(port, random.Random(1), PASSWORD)
    while time.monotonic() < end:
        ATTACKS[name](attacker)


class Result(NamedTuple):
    """The effects of an attack on a well-behaved client, and its costs for the broker."""

    ping_p99_s: float
    ping_max_s: float
    growth_mib: float

    @property
    def is_harmless(self) -> bool:
        return self.ping_p99_s <= MAX_PING_P99_S and self.growth_mib <= MAX_GROWTH_MIB


def measure(directory: Path, name: str, seconds: float) -> Result:
    """Run an attack in a separate process and measure the response times of a well-behaved client."""
    passwd = directory / "passwd"
    stored = hash_password(PASSWORD)
    passwd.write_text("".join(f"user-{number}:{stored}\n" for number in range(USERS)))
    passwd.chmod(0o600)
    with BrokerProcess(directory, auth={"password_file": str(passwd)}) as broker:
        login = {"username": f"user-{USERS - 1}", "password": PASSWORD}
        with broker.client("publisher", **login) as publisher:
            for _ in range(STORED // 1000):
                publisher.send(b"".join(packets.publish(f"a/{n % 100}", b"%06d" % n) for n in range(1000)))
            publisher.ping(timeout=60)
        with broker.client("well-behaved", **login) as client:
            process = multiprocessing.get_context("spawn").Process(target=_repeat, args=(name, broker.port, seconds))
            before = broker.rss_bytes()
            process.start()
            times, memory = [], [before]
            while process.is_alive():
                begin = time.monotonic()
                client.ping(timeout=60)
                times.append(time.monotonic() - begin)
                memory.append(broker.rss_bytes())
                time.sleep(PING_EVERY_S)  # keeps the rate of the pings
            process.join()
            assert process.exitcode == 0, f"the attack {name} failed: there is no result"
    return Result(statistics.quantiles(times, n=100)[98], max(times), (max(memory) - before) / MIB)


def main() -> None:
    """Print a line for each attack. The exit code is 0 if all were harmless."""
    arguments = sys.argv[1:]
    seconds = float(arguments.pop(0)) if arguments and arguments[0][0].isdigit() else 60.0
    results = []
    for name in arguments or ATTACKS:
        with tempfile.TemporaryDirectory() as directory:
            result = measure(Path(directory), name, seconds)
        results.append(result)
        print(  # noqa: T201  what a run by hand says
            f"{name:24} PINGREQ p99 {result.ping_p99_s * 1000:5.0f} ms, max {result.ping_max_s * 1000:5.0f} ms, "
            f"memory {result.growth_mib:+5.0f} MiB: {'harmless' if result.is_harmless else 'HARMFUL'}",
            flush=True,
        )
    sys.exit(not all(result.is_harmless for result in results))


if __name__ == "__main__":
    main()
