"""One device that misbehaves, against a broker with 500 MiB of memory, and what the other devices notice.

    python -m tests.benchmarks.misbehaving [--seconds 60] [WAY]...

Each way gets a broker of its own on loopback, with the default limits. The device has a password, may use its own topics
only, and takes any client id. `all` takes turns through the other ways. Meanwhile ten sensors publish with QoS 1, and the
time is measured until the sensor has its PUBACK and a subscriber the message. The second p99 is of the processor time
that the broker's event loop took meanwhile, which depends less on other programs. It needs Linux.
"""

import argparse
import contextlib
import itertools
import multiprocessing
import os
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from highway.broker.extensions.bundle import Bundle, encode_bundle
from highway.config.passwords import hash_password
from tests.harness import packets5
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import CONNACK, RawClient

MEMORY_MIB, MAX_P99_MS = 500, 100
PASSWORD = b"secret"
SENSORS, PAUSE_S = 10, 0.01
MAX_OPEN = 800  # connections of the device, below the usual limit of open files
OWN = "devices/rude"
LASTING = {"clean_start": False, "session_expiry_interval": 86_400}


class Device:
    """The client that misbehaves. It goes on whatever the broker answers."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.numbers: Iterator[int] = itertools.count()
        self._open: list[RawClient] = []

    def visit(self, data: bytes = b"", *, stays: bool = False, waits: bool = True, **options: Any) -> None:
        """Connect under a new client id and send `data`; with `waits`, until the broker has handled it."""
        client = RawClient(self._port, timeout=5.0)
        with contextlib.suppress(OSError, AssertionError):
            login = {"username": "rude", "password": PASSWORD, "keep_alive": 0}
            client.send(packets5.connect(f"rude-{next(self.numbers)}", **login, **options))
            client.expect(CONNACK)
            client.send(data + b"\xc0\0" * waits)
            while waits and (packet := client.read_packet()) is not None and packet[0] != 0xD0:
                pass
        if not stays:
            client.close()
            return
        self._open.append(client)
        if len(self._open) > MAX_OPEN:
            self._open.pop(0).close()

    def bundle(self, topics: list[str], block: bytes = b"") -> bytes:
        count = len(topics)
        bundle = Bundle(
            range(count), [1] * count, [topic.encode() for topic in topics], [block] * count, [b"1"] * count
        )
        identity = [("producer", str(next(self.numbers))), ("sequence", "0")]
        return packets5.publish("$bridge", encode_bundle(bundle), qos=1, packet_id=1, user_property=identity)


def bundles(device: Device) -> None:
    """Send bundles that stand for 60 MB each, and the largest ones that are accepted."""
    block = packets5.properties(user_property=[("k", "v" * 60_000)])[3:]
    device.visit(b"".join(device.bundle([f"{OWN}/x"] * count, block) for count in (1000, 2) * 200))


def wills(device: Device) -> None:
    """Leave large wills with a delay of three years, with and without a session."""
    will = {"will": (f"{OWN}/state", os.urandom(30_000), 0, False), "will_properties": {"will_delay_interval": 10**8}}
    for options in ({}, LASTING):
        device.visit(waits=False, **will, **options)


def permissions(device: Device) -> None:
    """Use thousands of long topics once, on connections whose permissions are their own."""
    own = f"clients/rude-{next(device.numbers) + 1}"
    messages = b"".join(packets5.publish(f"{own}/{number:0400}", b"1") for number in range(4000))
    device.visit(packets5.subscribe(1, (f"{own}/#", 0)) + messages, stays=True)


def devices(device: Device) -> None:
    """Fill the list of devices with new topics, in bundles and in plain messages."""
    first = next(device.numbers)
    data = b"".join(device.bundle([f"{OWN}/{first}/{part}/{number}" for number in range(1000)]) for part in range(5))
    device.visit(data + b"".join(packets5.publish(f"{OWN}/{first}/{number:016000}", b"1") * 2 for number in range(50)))


def rate(device: Device) -> None:
    """Send bursts far above `publish_rate`, which the broker has only for this way."""
    device.visit(
        packets5.publish(f"{OWN}/x", b"1") * 2000 + device.bundle([f"{OWN}/x"] * 1000), waits=False, stays=True
    )
    time.sleep(0.1)


def subscriptions(device: Device) -> None:
    """Leave sessions with many, long and deep filters."""
    first = next(device.numbers)
    for count, rest in ((2000, "x"), (15, "x" * 60_000), (200, "+/" * 190 + "x")):
        filters = [(f"{OWN}/{first}/{number}/{rest}", 1) for number in range(count)]
        device.visit(packets5.subscribe(1, *filters), **LASTING)


def aliases(device: Device) -> None:
    """Set aliases for the longest topics, and use them."""
    data = b"".join(packets5.publish(f"{OWN}/{alias:060000}", b"", topic_alias=alias) for alias in range(1, 11))
    device.visit(data + packets5.publish("", b"", topic_alias=1) * 200, stays=True)


def unfinished(device: Device) -> None:
    """Send the largest packets, without their last byte."""
    device.visit(packets5.publish(f"{OWN}/x", bytes(1_000_000))[:-1], stays=True, waits=False)


def unreleased(device: Device) -> None:
    """Leave sessions with QoS 2 messages that are never released."""
    messages = (packets5.publish(f"{OWN}/x", b"1", qos=2, packet_id=number) for number in range(1, 10_000))
    device.visit(b"".join(messages), **LASTING)


def unacknowledged(device: Device) -> None:
    """Leave sessions with the copy of a large retained message."""
    device.visit(packets5.publish(f"{OWN}/large", os.urandom(900_000), qos=1, packet_id=1, retain=True))
    device.visit(packets5.subscribe(1, (f"{OWN}/large", 1)), **LASTING)


_SINGLE = (bundles, wills, permissions, devices, rate, subscriptions, aliases, unfinished, unreleased, unacknowledged)
WAYS: dict[str, tuple[Callable[[Device], None], ...]] = {way.__name__: (way,) for way in _SINGLE} | {"all": _SINGLE}


def _misbehave(name: str, port: int, seconds: float) -> None:
    device, end = Device(port), time.monotonic() + seconds
    for way in itertools.cycle(WAYS[name]):
        if time.monotonic() >= end:
            return
        way(device)


class Result(NamedTuple):
    """What the sensors noticed, and the peak of the broker's resident memory."""

    p99_ms: float
    max_ms: float
    loop_p99_ms: float
    peak_mib: int


def _broker(directory: Path, name: str) -> BrokerProcess:
    passwd, stored = directory / "passwd", hash_password(PASSWORD)
    passwd.write_text(f"rude:{stored}\ngood:{stored}\n")
    passwd.chmod(0o600)
    acl = [
        {"allow": permission, "topic": topic}
        for permission in ("publish", "subscribe")
        for topic in ("devices/%u/#", "clients/%c/#")
    ]
    return BrokerProcess(
        directory,
        topics=[{"topic": "#", "log": "all", "retention_bytes": "256MiB"}],
        auth={"password_file": str(passwd), "acl": acl},
        limits={"publish_rate": "20/s"} if name == "rate" else {},
        storage={"journal_file_bytes": "64MiB"},
    )


def measure(directory: Path, name: str, seconds: float) -> Result:
    """Let the device misbehave in one way. Raises AssertionError or OSError if the broker fails."""
    with _broker(directory, name) as broker, contextlib.ExitStack() as stack:
        assert broker.process is not None
        resource.prlimit(broker.process.pid, resource.RLIMIT_DATA, (MEMORY_MIB << 20, MEMORY_MIB << 20))
        login = {"username": "good", "password": PASSWORD, "keep_alive": 0}
        reader, *sensors = (stack.enter_context(broker.client(f"good-{n}", **login)) for n in range(1 + SENSORS))
        reader.subscribe(("devices/good/#", 0))
        process = multiprocessing.get_context("spawn").Process(target=_misbehave, args=(name, broker.port, seconds))
        process.start()
        stack.callback(process.kill)
        times_ms, loop_times_ms, schedule = [], [], Path(f"/proc/{broker.process.pid}/schedstat")
        for number, sensor in itertools.cycle(enumerate(sensors)):
            if not process.is_alive():
                break
            began, loop_ns = time.monotonic(), int(schedule.read_text().split()[0])
            sensor.publish(f"devices/good/{number}", b"21.5")
            reader.message()
            times_ms.append((time.monotonic() - began) * 1000)
            loop_times_ms.append((int(schedule.read_text().split()[0]) - loop_ns) / 1e6)
            time.sleep(PAUSE_S)
        assert process.exitcode == 0, "the device has failed"
        assert not broker.lines("MemoryError|internal error"), "the broker has failed"
        status = Path(f"/proc/{broker.process.pid}/status").read_text()
        broker.kill()
    peak_mib = int(status.split("VmHWM:")[1].split()[0]) // 1024
    return Result(_p99(times_ms), max(times_ms), _p99(loop_times_ms), peak_mib)


def _p99(values: list[float]) -> float:
    return statistics.quantiles(values, n=100, method="inclusive")[98]


def main() -> None:
    """Print a line for each way. The exit code is 0 if the others' p99 stayed below the target in all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60.0, help="of each way")
    parser.add_argument("ways", nargs="*", metavar="WAY", help=", ".join(WAYS))
    arguments = parser.parse_args()
    if unknown := set(arguments.ways) - WAYS.keys():
        parser.error(f"unknown way {min(unknown)!r}: choose from {', '.join(WAYS)}")
    is_harmless = True
    for name in arguments.ways or WAYS:
        with tempfile.TemporaryDirectory() as directory:
            p99_ms, max_ms, loop_ms, peak_mib = measure(Path(directory), name, arguments.seconds)
        is_harmless &= p99_ms < MAX_P99_MS
        times = f"p99 {p99_ms:4.0f} ms, max {max_ms:5.0f} ms, p99 of the event loop {loop_ms:3.0f} ms"
        print(f"{name:15} {times}, peak {peak_mib} MiB", flush=True)  # noqa: T201
    sys.exit(not is_harmless)


if __name__ == "__main__":
    main()
