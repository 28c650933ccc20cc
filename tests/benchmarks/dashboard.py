"""Open each page of the dashboard at a large site: `python -m tests.benchmarks.dashboard [SIZE] [IDLE_SECONDS]`.

The site has SIZE offline sessions, a tenth of them with a waiting command, and SIZE sensor topics with a described
field, a hundredth of them with an alarm. For each page, this prints:

- the time from a click in the navigation to the first rows on the screen;
- the longest delay of a PUBACK from the click until the page is left, for a client that publishes every 10 ms;
- the bytes of the idle page in both directions, without TCP and IP headers.

The first line, without a page, shows what the machine adds to a PUBACK anyway. This needs Chromium.
"""

import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Page, sync_playwright

from tests.benchmarks.replay import say
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.browser import launch_chromium
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import ask
from tests.harness.raw_client import close_all
from tests.harness.timing import PATIENCE_S

__all__ = ["main"]

TOPICS = [
    {"topic": "site/+/+", "log": "readings", "silent_after": "1d", "fields": {"temp": {"alarm": {"above": 30}}}},
    {"topic": "commands/#", "log": "commands"},
    {"topic": "probe", "log": "probe", "durability": "FAST"},  # its PUBACK waits for the event loop, not for a disk
]
# The address of each page, and a selector for its rows.
PAGES = {
    "#/": "#readers li",
    "#/sensors": "tr[data-topic]",
    "#/sensors?sort=topic": "tr[data-topic]",  # sorts all topics, as the default order does if none has an alarm
    "#/alarms": ".alarm-list tbody tr",
    "#/clients": ".clients tbody tr",
    "#/forwarding": ".forwarders tbody tr",
    "#/topics": ".tree li",
}
# Measured in the page, because Playwright polls too rarely.
TIME_TO_ROWS = """([address, selector]) => new Promise((resolve) => {
  const began = performance.now();
  const look = () => requestAnimationFrame(document.querySelector(selector) ? () => resolve(performance.now() - began) : look);
  location.hash = address;
  look();
})"""
PROBE_S = 0.01
CONNECTIONS = 500
BATCH = 1000


class Figures(NamedTuple):
    first_rows_ms: float
    longest_puback_ms: float
    idle_bytes_a_second: float


def fill(broker: BrokerProcess, size: int) -> None:
    """Create the sessions, the topics and the waiting commands."""
    for start in range(0, size, CONNECTIONS):
        sensors = {number: broker.connect() for number in range(start, min(size, start + CONNECTIONS))}
        for number, sensor in sensors.items():
            subscribe = packets.subscribe(1, (f"commands/{number}", 1))
            sensor.send(packets.connect(f"sensor-{number}", clean=False) + subscribe)
        for sensor in sensors.values():
            sensor.read_packet()
            sensor.read_packet()
            sensor.reset()  # leaves no socket in TIME_WAIT, which would use up the ports
        close_all()
    wait_until(lambda: not ask(broker, "status")["clients_connected"])
    with broker.client("gateway") as gateway:
        for start in range(0, size, BATCH):
            numbers = range(start, min(size, start + BATCH))
            batch = [
                packets.publish(f"site/{n // 100}/{n}", b'{"temp":%d}' % (n % 29 if n % 100 else 40)) for n in numbers
            ]
            batch += [packets.publish(f"commands/{n}", b"wake", qos=1, packet_id=1) for n in numbers[::10]]
            gateway.send(b"".join(batch))
            for _ in numbers[::10]:
                gateway.read_packet()
    wait_until(lambda: ask(broker, "alarms?limit=0")["total"] == size // 100)


@contextmanager
def probing(broker: BrokerProcess) -> Iterator[list[float]]:
    """Publish steadily, and collect the delay of each PUBACK in ms."""
    delays: list[float] = []
    ended = threading.Event()

    def publish() -> None:
        with broker.client("probe") as probe:
            while not ended.wait(PROBE_S):
                began = time.perf_counter()
                probe.publish("probe", b"1")
                delays.append((time.perf_counter() - began) * 1000)

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish)
        try:
            yield delays
        finally:
            ended.set()
        publishing.result()


def measure_page(broker: BrokerProcess, proxy: FaultProxy, page: Page, address: str, idle_s: float) -> Figures:
    page.goto("about:blank")
    page.goto(f"http://127.0.0.1:{proxy.port}/#/clients?tab=bans")  # a page that makes the broker prepare nothing
    page.wait_for_selector("#uptime:not(:empty)", state="attached")
    with probing(broker) as delays:
        first_rows_ms = page.evaluate(TIME_TO_ROWS, [address, PAGES[address]])
        page.wait_for_timeout(idle_s * 250)  # until the page has what it loads only once
        before = proxy.bytes_forwarded
        page.wait_for_timeout(idle_s * 1000)
        idle_bytes = proxy.bytes_forwarded - before
    return Figures(first_rows_ms, max(delays), idle_bytes / idle_s)


def measure(directory: Path, size: int, idle_s: float) -> Iterator[tuple[str, Figures]]:
    """Yield the figures without a page, and then those of each page."""
    port = free_port()
    limits = {"connect_rate_per_address": "unlimited", "max_idle_sessions_per_user": size}
    bridges = {"central": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "site/#"}]}}
    broker = BrokerProcess(directory, topics=TOPICS, limits=limits, bridges=bridges, http={"port": port})
    with broker, FaultProxy(port) as proxy, sync_playwright() as playwright:
        fill(broker, size)
        page = launch_chromium(playwright).new_page()
        page.set_default_timeout(PATIENCE_S * 1000)
        with probing(broker) as delays:
            page.wait_for_timeout(idle_s * 1000)
        yield "no page", Figures(0, max(delays), 0)
        for address in PAGES:
            yield address, measure_page(broker, proxy, page, address, idle_s)
    close_all()


def main() -> None:
    size = int(sys.argv[1]) if sys.argv[1:] else 100_000
    idle_s = float(sys.argv[2]) if sys.argv[2:] else 30.0
    say(f"{size:,} sessions and {size:,} topics; the targets are 1,000 ms, 50 ms and 3.5 kB/s")
    with tempfile.TemporaryDirectory(prefix="highway-") as folder:
        for name, (first_ms, puback_ms, rate) in measure(Path(folder), size, idle_s):
            say(
                f"{name:<20} first rows {first_ms:5.0f} ms   longest PUBACK {puback_ms:4.0f} ms   {rate / 1000:.2f} kB/s"
            )


if __name__ == "__main__":
    main()
