"""Measure what a whole site costs: `python -m tests.benchmarks.whole_site [NAME...] [--seconds 900]`.

Each broker gets an ext4 file system on a loop device, whose counters include the file system's journal. That needs
root. The loads run side by side. Readings have QoS 1, and arrive one at a time at random moments.

idle, small, medium, large   a site with default settings: alarm rules, `silent_after`, a history, a `notify` sink, an
                             `unpack` sink for a fifth of the sensors, and a subscriber with a persistent session.
                             Unless the site is idle, the Sensors page is open
small-10s                    `small` with `sync_interval: 10s`
gateway-*                    config/gateway.yaml, connected to a centre that isn't counted

With `--readings N`, a load sends N readings as fast as the broker acknowledges them, and prints only its memory.
"""

import argparse
import json
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Event, Thread
from typing import Any, NamedTuple

import psutil
import yaml

from highway.storage.settings import StorageSettings
from tests.benchmarks.fleet_clients import PHASE_S, Clients
from tests.benchmarks.replay import say
from tests.crash.loop_disk import LoopDisk, loop_disk_missing, run
from tests.harness.broker_process import ROOT, BrokerProcess, free_port
from tests.harness.http import Events, request
from tests.harness.timing import PATIENCE_S

DAY_S = 86_400
MIB = 1 << 20
DISK_BYTES = 4 << 30
MAX_CONNECTIONS = 500  # more sensors share them
PAGE_S = 3.0  # as the dashboard
WARM_UP_S = 70  # the first checkpoint and the first list of devices are written within a minute
MEMORY_SAMPLES = 10
IN_FLIGHT = 32  # with `--readings`
THRESHOLD = 30
FIELDS = {
    "temp": {"unit": "°C", "valid": [-40, 80], "alarm": {"above": THRESHOLD, "missing_after": "1h"}},
    "humidity": {"unit": "%"},
    "battery": {"unit": "V", "alarm": {"below": 2.4, "for": "10m"}},
}


class Load(NamedTuple):
    sensors: int
    rate: int  # readings a second
    entry: dict[str, str]  # further keys of the topic entries
    is_gateway: bool = False


LOADS = {
    "idle": Load(50, 0, {}),
    "small": Load(50, 1, {}),
    "small-10s": Load(50, 1, {"sync_interval": "10s"}),
    "medium": Load(2000, 30, {}),
    "large": Load(20_000, 300, {}),
    "gateway-idle": Load(50, 0, {}, is_gateway=True),
    "gateway-1": Load(50, 1, {}, is_gateway=True),
    "gateway-10": Load(50, 10, {}, is_gateway=True),
    "gateway-1-safe": Load(50, 1, {"durability": "SAFE"}, is_gateway=True),
}


class Site:
    """A broker with its sensors and its subscriber, which run until `stack` is closed."""

    def __init__(self, stack: ExitStack, folder: Path, load: Load) -> None:
        self._stack = stack
        self._folder = folder
        self._load = load
        self._chance = random.Random(1)
        self._notified = Event()
        self._http_port = free_port()
        self._page_due_at = float("inf")
        self.sent = 0
        self.broker = self._start_gateway() if load.is_gateway else self._start_site()
        self._create_segments()
        self._clients = stack.enter_context(Clients(self.broker.port))
        self._devices = [self._clients.connect(f"device-{n}") for n in range(min(load.sensors, MAX_CONNECTIONS))]
        if not load.is_gateway:
            self._subscriber = self._clients.connect("office", topic_filter="plant/#", clean=False)
            self._subscriber.on_message = lambda _client, _payload: None
        self._clients.serve_until_ready()
        self._devices[0].publish_all([self._next_reading() for _ in range(load.sensors)])
        if not load.is_gateway:
            self._clients.serve_until(self._notified.is_set)
            if load.rate:
                self._open_page()

    def _start_site(self) -> BrokerProcess:
        urls = self._folder / "notify.urls"
        urls.touch(0o600)
        urls.write_text(f"json://127.0.0.1:{self._receive_notifications()}/\n")
        described = {"fields": FIELDS, "silent_after": "1h", "history": "10y"}
        entries: list[dict[str, Any]] = [
            {"topic": f"plant/{log}/+", "log": log, **described} for log in ("hall", "store", "radio")
        ]
        entries.append({"topic": "receiver", "log": "receiver"})
        defaults = StorageSettings()  # `BrokerProcess` would choose small files
        broker = BrokerProcess(
            self._folder,
            topics=[entry | self._load.entry for entry in entries],
            sinks={
                "radio": {"topics": ["receiver"], "unpack": {"to": "plant/radio/{id}"}},
                "people": {"topics": ["$highway/alarms/#"], "notify": {"urls": {"file": str(urls)}}},
            },
            http={"bind": "127.0.0.1", "port": self._http_port},
            storage={key: f"{getattr(defaults, key)}B" for key in ("journal_file_bytes", "reserve_bytes")},
        )
        return self._stack.enter_context(broker)

    def _start_gateway(self) -> BrokerProcess:
        centre = self._stack.enter_context(BrokerProcess(_temporary_folder(self._stack)))
        shipped = yaml.safe_load((ROOT / "config" / "gateway.yaml").read_text("utf-8"))
        bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": shipped["bridges"]["central"]["topics"]}
        gateway = BrokerProcess(
            self._folder,
            topics=[entry | self._load.entry for entry in shipped["topics"]],
            bridges={"central": bridge},
            **{key: shipped[key] for key in ("storage", "memory_budget", "limits")},
        )
        return self._stack.enter_context(gateway)

    def _create_segments(self) -> None:
        """Restart with a message in each log, so that creating their first files doesn't count as regular work."""
        with self.broker.client("device-0") as device:
            for _ in range(5):
                device.publish(*self._next_reading())
        assert self._load.is_gateway or self._notified.wait(PHASE_S), "no notification has come"
        self.broker.stop()
        self._notified.clear()
        self.sent = 0
        self.broker.start()

    def _in_background(self, step: Callable[[], object]) -> None:
        """Repeat a step, which takes about a second at most, in a thread."""
        is_over = Event()

        def repeat() -> None:
            while not is_over.is_set():
                step()

        thread = Thread(target=repeat)
        thread.start()
        self._stack.callback(thread.join, PATIENCE_S)
        self._stack.callback(is_over.set)

    def _receive_notifications(self) -> int:
        """Start a server for the `notify` sink, and return its port."""
        notified = self._notified

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response_only(200)
                self.end_headers()
                notified.set()

        server = self._stack.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        server.timeout = 1
        self._in_background(server.handle_request)
        return server.server_port

    def _open_page(self) -> None:
        events = self._stack.enter_context(Events(self._http_port, "/api/v1/events"))
        self._in_background(events.next)
        self._page_due_at = time.monotonic()

    def _next_reading(self) -> tuple[str, bytes]:
        """Return the topic and about 110 bytes of JSON. Two sensors are too warm."""
        sensor, gauss = self.sent % self._load.sensors, self._chance.gauss
        self.sent += 1
        reading = {
            "id": sensor,
            "model": "TH-2",
            "temp": round(gauss(THRESHOLD + 5 if sensor in (0, 5) else 18, 0.3), 2),
            "humidity": round(gauss(50, 2), 1),
            "pressure": round(gauss(1010, 1), 1),
            "battery": round(gauss(3, 0.02), 2),
            "rssi": round(gauss(-70, 3)),
        }
        is_radio = sensor % 5 == 4 and not self._load.is_gateway
        topic = "receiver" if is_radio else f"plant/{'hall' if sensor % 2 else 'store'}/{sensor}"
        return topic, json.dumps(reading).encode()

    def _serve(self, timeout_s: float) -> None:
        if time.monotonic() >= self._page_due_at:
            self._page_due_at = time.monotonic() + PAGE_S
            for path in ("/api/v1/sensors", "/api/v1/alarms/mutes"):
                assert request(self._http_port, path).status == 200
        self._clients.serve(timeout_s)

    def _serve_until(self, moment: float) -> None:
        while (left_s := moment - time.monotonic()) > 0:
            self._clients.begin("a pause")
            self._serve(min(left_s, 0.2))

    def trickle(self, seconds: int) -> None:
        """Send readings at the rate of the load."""
        began = time.monotonic()
        for due_s in sorted(self._chance.uniform(0, seconds) for _ in range(self._load.rate * seconds)):
            self._serve_until(began + due_s)
            self._devices[self.sent % len(self._devices)].publish(*self._next_reading())
        self._serve_until(began + seconds)

    def hurry(self, readings: int) -> None:
        """Send readings as fast as the broker acknowledges them, with one in flight on each of a few connections."""
        devices = self._devices[:IN_FLIGHT]
        for _ in range(readings):
            self._clients.begin("a reading")
            device = devices[self.sent % len(devices)]
            while device.acknowledged < device.published:
                self._serve(0.2)
            device.publish(*self._next_reading())
        for device in self._devices[IN_FLIGHT:]:  # within its keep alive
            device.publish(*self._next_reading())

    def wait_for_delivery(self) -> None:
        """Raise LoadError unless all readings reach the subscriber, or the centre."""
        self._clients.begin("the delivery")
        self._clients.serve_until(lambda: self._delivered() >= self.sent)

    def _delivered(self) -> int:
        if not self._load.is_gateway:
            return self._subscriber.received
        return int(request(self.broker.data / "admin.sock", "/api/v1/bridges/central").json()["acknowledged"])


def _temporary_folder(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="highway-site-")))


def _counters(broker: BrokerProcess, disk: LoopDisk) -> tuple[float, float, int]:
    """Return the time, the broker's CPU time, and the bytes written."""
    assert broker.process is not None
    run("sync", "--file-system", str(disk.mount_point))
    times = psutil.Process(broker.process.pid).cpu_times()
    return time.monotonic(), times.user + times.system, disk.written_bytes()


def costs(name: str, seconds: int) -> str:
    """Return the table row of a load."""
    load = LOADS[name]
    with ExitStack() as stack:
        disk = stack.enter_context(LoopDisk(_temporary_folder(stack), DISK_BYTES))
        site = Site(stack, disk.mount_point, load)
        site.trickle(WARM_UP_S)
        before = _counters(site.broker, disk)
        site.trickle(seconds)
        after = _counters(site.broker, disk)
        mib = site.broker.rss_bytes() / MIB
        site.wait_for_delivery()
    elapsed_s, cpu_s, written = (last - first for first, last in zip(before, after, strict=True))
    mb_a_day = written / elapsed_s * DAY_S / 1e6
    return f"| {name} | {load.sensors:,} | {load.rate} | {cpu_s / elapsed_s:.1%} | {mib:.0f} | {mb_a_day:,.0f} |"


def memory(name: str, readings: int) -> Iterator[str]:
    """Yield the broker's memory after each part of the readings."""
    with ExitStack() as stack:
        site = Site(stack, _temporary_folder(stack), LOADS[name])
        for _ in range(MEMORY_SAMPLES):
            site.hurry(readings // MEMORY_SAMPLES)
            site.wait_for_delivery()
            yield f"{name}: {site.broker.rss_bytes() / MIB:.0f} MiB after {site.sent:,} readings"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"all of them by default: {', '.join(LOADS)}")
    parser.add_argument("--seconds", type=int, default=900, help="of the measurement; at most 3600, the keep alive")
    parser.add_argument("--readings", type=int, help="follow the memory over so many readings")
    options = parser.parse_args()
    names = options.names or list(LOADS)
    if unknown := set(names) - set(LOADS):
        parser.error(f"there is no load {', '.join(sorted(unknown))}")
    if options.readings:
        for name in names:
            for line in memory(name, options.readings):
                say(line)
        return
    if reason := loop_disk_missing():
        parser.error(reason)
    say("| load | sensors | readings a second | of a core | MiB | MB written a day |\n|---|---:|---:|---:|---:|---:|")
    with ProcessPoolExecutor(len(names)) as pool:
        for row in pool.map(partial(costs, seconds=options.seconds), names):
            say(row)


if __name__ == "__main__":
    main()
