"""Notifications to systemd, on a real notification socket, also while a thread hangs."""

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest

from highway.server.systemd import SystemdNotifier
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

WATCHDOG_S = 0.8


class Listener:
    """systemd's end of a notification socket."""

    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(path))
        self.told: list[str] = []
        self.fed_at: list[float] = []
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        while data := self.socket.recv(65_536):
            self.told += data.decode().split("\n")
            if b"WATCHDOG=1" in data:
                self.fed_at.append(time.monotonic())

    def heard(self, start: str) -> list[str]:
        return [line for line in self.told if line.startswith(start)]

    def wait_until_fed(self) -> None:
        count = len(self.fed_at)
        wait_until(lambda: len(self.fed_at) > count + 1, what="a fed watchdog")

    def wait_until_due(self) -> None:
        wait_until(lambda: time.monotonic() - self.fed_at[-1] > 2 * WATCHDOG_S, what="a watchdog that bites")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as last:
            last.sendto(b"", self.socket.getsockname())
        self._thread.join(PATIENCE_S)
        self.socket.close()


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[Listener]:
    with Listener(tmp_path / "notify") as opened:
        yield opened


@pytest.fixture
def supervised(tmp_path: Path, listener: Listener) -> Iterator[BrokerProcess]:
    process = BrokerProcess(tmp_path, topics=[{"topic": "safe/#", "log": "safe", "durability": "SAFE"}])
    process.program = [sys.executable, str(Path(__file__).with_name("hanging.py"))]
    process.environment = {
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "WATCHDOG_USEC": f"{WATCHDOG_S * 1e6:.0f}",
        "HANG": str(tmp_path / "hang"),
    }
    yield process
    (tmp_path / "hang").unlink(missing_ok=True)
    if process.process is not None:
        process.kill()


def test_systemd_gets_every_notification_from_start_to_stop(supervised: BrokerProcess, listener: Listener) -> None:
    supervised.start()
    listener.wait_until_fed()
    with supervised.client("sensor") as client:
        client.publish("safe/x", b"1")
        wait_until(lambda: listener.heard("STATUS=serving: 1 clients, 1 messages in, 0 out"), what="the status")
    assert supervised.stop() == 0
    wait_until(lambda: listener.heard("STOPPING=1"), what="STOPPING=1")
    told = listener.told
    assert told.index("EXTEND_TIMEOUT_USEC=3600000000") < told.index("READY=1") < told.index("WATCHDOG=1")
    assert told.index(f"STATUS=recovering {supervised.data}") < told.index("READY=1")
    assert told.index("WATCHDOG=1") < told.index("STOPPING=1")


@pytest.mark.parametrize("thread", ["loop", "journal"])
def test_the_watchdog_is_not_fed_while_a_thread_hangs(
    supervised: BrokerProcess, listener: Listener, thread: str, tmp_path: Path
) -> None:
    supervised.start()
    listener.wait_until_fed()
    hang = tmp_path / "hang"
    with supervised.client("sensor") as client:
        hang.write_text(thread)
        if thread == "loop":
            assert supervised.process is not None
            os.kill(supervised.process.pid, signal.SIGUSR1)
        else:
            client.send(packets.publish("safe/x", b"1", qos=1, packet_id=1))
        listener.wait_until_due()
        hang.unlink()
        listener.wait_until_fed()


def test_nothing_is_sent_without_a_watchdog_or_without_systemd(tmp_path: Path, listener: Listener) -> None:
    def never() -> int:
        raise AssertionError

    SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "notify")}).feed_watchdog(None, None, never, str)  # type: ignore[arg-type]
    other = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "1000000", "WATCHDOG_PID": "1"}
    SystemdNotifier(other).feed_watchdog(None, None, never, str)  # type: ignore[arg-type]
    without_systemd = SystemdNotifier({"WATCHDOG_USEC": "1000000"})
    without_systemd.feed_watchdog(None, None, never, str)  # type: ignore[arg-type]
    without_systemd.notify("READY=1")
    gone = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "gone")})
    gone.notify("READY=1")  # says so in the log, and goes on
    assert listener.told == []


def test_an_abstract_socket_gets_notifications() -> None:
    name = f"highway-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as opened:
        opened.bind(f"\0{name}")
        opened.settimeout(PATIENCE_S)
        SystemdNotifier({"NOTIFY_SOCKET": f"@{name}"}).notify("STOPPING=1", "STATUS=stopping")
        assert opened.recv(100) == b"STOPPING=1\nSTATUS=stopping"


# A broker on a machine that lacks 127.0.0.2 until the file of `NETWORK` exists.
LATE_NETWORK = """
import errno, os, runpy, socket
bind = socket.socket.bind
def late_bind(self, address):
    if address[0] == "127.0.0.2" and not os.path.exists(os.environ["NETWORK"]):
        raise OSError(errno.EADDRNOTAVAIL, "no such address")
    bind(self, address)
socket.socket.bind = late_bind
runpy.run_module("highway", run_name="__main__")
"""
LATE = {"bind": "127.0.0.2", "port": 0}


def spawn_before_the_network(process, tmp_path, settings):
    process.program = [sys.executable, "-c", LATE_NETWORK]
    process.environment["NETWORK"] = str(tmp_path / "network")
    process.write_config(settings)
    process.spawn()


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_the_service_waits_for_a_late_address_and_says_so_once(supervised, listener, tmp_path):
    spawn_before_the_network(supervised, tmp_path, {"listeners": {"plant": LATE}})
    wait_until(lambda: len(listener.heard("EXTEND_TIMEOUT_USEC=")) >= 2)
    assert not listener.heard("READY=1")
    (tmp_path / "network").touch()
    supervised.wait_for_line("^highway: ready")
    assert len(listener.heard("STATUS=waiting for the address 127.0.0.2 (listeners.plant.bind)")) == 1
    assert len(supervised.lines("waiting for the address")) == 1


def test_a_service_that_waits_for_its_http_address_can_be_stopped(supervised, tmp_path):
    spawn_before_the_network(supervised, tmp_path, {"http": LATE})
    supervised.wait_for_line(r"waiting for the address 127.0.0.2 \(http.bind\)")
    assert supervised.stop() == -signal.SIGTERM  # which systemd counts as a clean stop


def test_a_missing_address_is_an_error_without_systemd(supervised, tmp_path):
    del supervised.environment["NOTIFY_SOCKET"]
    spawn_before_the_network(supervised, tmp_path, {"listeners": {"plant": LATE}})
    assert supervised.wait() == 1
    assert supervised.lines("this machine has no such address")


# A broker on a machine whose /etc/hosts lists ::1 for localhost, although IPv6 is turned off.
WITHOUT_IPV6 = """
import asyncio, errno, runpy, socket, uvloop
bind, resolve = socket.socket.bind, socket.getaddrinfo
def bind_ipv4(self, address):
    if self.family == socket.AF_INET6:
        raise OSError(errno.EADDRNOTAVAIL, "no such address")
    bind(self, address)
def resolve_both(host, *args, **options):
    return resolve("::1", *args, **options) + resolve("127.0.0.1", *args, **options)
socket.socket.bind, socket.getaddrinfo = bind_ipv4, resolve_both
uvloop.Loop.getaddrinfo = lambda self, *args, **options: asyncio.to_thread(resolve_both, *args, **options)
runpy.run_module("highway", run_name="__main__")
"""


def test_the_service_listens_on_localhost_while_ipv6_is_off(supervised):
    localhost = {"bind": "localhost", "port": 0}
    supervised.program = [sys.executable, "-c", WITHOUT_IPV6]
    supervised.write_config({"listeners": {"local": localhost}, "http": localhost})
    supervised.spawn()
    supervised.wait_for_line("^highway: ready")
    assert supervised.lines("MQTT on ")
    assert supervised.lines("HTTP on http://127.0.0.1:")
    assert not supervised.lines("waiting for the address")
