"""Run mosquitto, mosquitto_pub and mosquitto_sub."""

import contextlib
import queue
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from tests.harness.broker_process import free_port, wait_until
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

__all__ = [
    "Mosquitto",
    "MosquittoSub",
    "mosquitto_listener",
    "mosquitto_pub",
    "mosquitto_sub",
    "mosquitto_version",
    "needs_mosquitto",
]

_SETTLED = "settled"

needs_mosquitto = pytest.mark.skipif(
    not all(map(shutil.which, ("mosquitto_pub", "mosquitto_sub", "mosquitto_rr"))),
    reason="mosquitto_pub, mosquitto_sub or mosquitto_rr is not installed (Debian: mosquitto-clients)",
)


def mosquitto_pub(port: int, *arguments: str, stdin: str | None = None) -> None:
    """Run mosquitto_pub; raise an error if it fails."""
    subprocess.run(
        ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(port), *arguments],
        check=True,
        input=stdin,
        text=True,
        timeout=PATIENCE_S,
        capture_output=True,
    )


def mosquitto_sub(port: int, *arguments: str, timeout: float = PATIENCE_S) -> tuple[int, list[str], str]:
    """Run mosquitto_sub, which needs -C, -E or -W to end; return exit code, lines of stdout, and stderr."""
    done = subprocess.run(
        ["mosquitto_sub", "-h", "127.0.0.1", "-p", str(port), *arguments],
        check=False,
        text=True,
        timeout=timeout,
        capture_output=True,
    )
    return done.returncode, done.stdout.splitlines(), done.stderr


def mosquitto_version() -> str:
    """Return the version of the installed broker, such as "2.0.11"."""
    usage = subprocess.run(["mosquitto", "-h"], check=False, capture_output=True, text=True, timeout=PATIENCE_S).stdout
    return re.findall(r"version (\S+)", usage)[0]


@contextlib.contextmanager
def mosquitto_listener(directory: Path, *settings: str) -> Iterator[int]:
    """Run mosquitto for anonymous clients, and yield the port of the listener that has the lines `settings`."""
    port, config, log = free_port(), directory / "mosquitto.conf", directory / "mosquitto.log"
    lines = [
        "user root",  # as root, mosquitto would otherwise change to a user that can't read the test's keys
        "allow_anonymous true",
        "set_tcp_nodelay true",
        f"listener {free_port()} 127.0.0.1",  # 2.0.11 doesn't start with only a WebSocket listener
        f"listener {port} 127.0.0.1",
        "socket_domain ipv4",
        *settings,
    ]
    config.write_text("\n".join(lines) + "\n")

    def is_listening() -> bool:
        if process.poll() is not None:
            if "Websockets support not available" in log.read_text():
                pytest.skip("a mosquitto with WebSocket support is not installed (Debian: mosquitto)")
            raise AssertionError(f"mosquitto has ended: {log.read_text()}")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with log.open("w") as output, subprocess.Popen(["mosquitto", "-c", config], stderr=output) as process:
        try:
            wait_until(is_listening)
            yield port
        finally:
            process.kill()


class MosquittoSub:
    """A context manager that keeps mosquitto_sub running and reads its output line by line."""

    def __init__(self, port: int, *arguments: str) -> None:
        self._process = subprocess.Popen(
            ["mosquitto_sub", "-h", "127.0.0.1", "-p", str(port), *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._lines: queue.Queue[str | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout:
            for line in self._process.stdout:
                self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def lines(self, count: int, *, timeout: float = PATIENCE_S) -> list[str]:
        """Wait for the next `count` lines and return them."""
        deadline = time.monotonic() + timeout
        taken: list[str] = []
        while len(taken) < count:
            try:
                line = self._lines.get(timeout=max(0.001, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"{len(taken)} of {count} lines in {timeout} s: {taken[-5:]}") from None
            assert line is not None, f"ended after {len(taken)} of {count} lines: {taken[-5:]}"
            taken.append(line)
        return taken

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.terminate()
        self._process.wait(PATIENCE_S)
        self._reader.join(PATIENCE_S)


class Mosquitto:
    """mosquitto with one subscriber. `received` keeps what was delivered, also before mosquitto was killed."""

    def __init__(self, directory: Path, topic_filter: str) -> None:
        self.port = free_port()
        self.received: list[tuple[str, bytes]] = []  # topics and payloads
        self._settled = 0  # number of the last call of `settle` that the subscriber knows of
        self._topic_filter = topic_filter
        self._config = directory / "mosquitto.conf"
        # Without limits, mosquitto sends each message to the subscriber, or queues it, before it sends the PUBACK.
        limits = "max_queued_messages 0\nmax_inflight_messages 0"
        self._config.write_text(f"listener {self.port} 127.0.0.1\nallow_anonymous true\n{limits}\n")
        self._process: subprocess.Popen[bytes] | None = None
        self._reader: threading.Thread | None = None

    def start(self) -> Self:
        """Start mosquitto, and wait until the subscriber is there."""
        self._process = subprocess.Popen(["mosquitto", "-c", self._config], stderr=subprocess.DEVNULL)
        clients: list[RawClient] = []

        def connect() -> bool:
            with contextlib.suppress(OSError):
                clients.append(RawClient.connected(self.port, "subscriber"))
            return bool(clients)

        wait_until(connect)
        clients[0].subscribe((self._topic_filter, 1), (_SETTLED, 1))
        self._reader = threading.Thread(target=self._read, args=(clients[0],), daemon=True)
        self._reader.start()
        return self

    def _read(self, client: RawClient) -> None:
        with client, contextlib.suppress(AssertionError, OSError):  # until mosquitto is killed
            while True:
                message = client.message(timeout=3600)
                if message.topic == _SETTLED:
                    self._settled = int(message.payload)
                else:
                    self.received.append((message.topic, message.payload))

    def settle(self) -> None:
        """Wait until the subscriber has all messages so far.

        Mosquitto keeps a message in memory while the subscriber is slow, and loses it when it is killed.
        """
        number = self._settled + 1
        mosquitto_pub(self.port, "-q", "1", "-t", _SETTLED, "-m", str(number))
        wait_until(lambda: self._settled == number)

    def kill(self) -> None:
        """Kill mosquitto, and read what it has already sent."""
        assert self._process is not None
        assert self._reader is not None
        self._process.kill()
        self._process.wait()
        self._reader.join()
