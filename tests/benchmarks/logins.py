"""A fleet with generated secrets logs in after a restart, at Highway and at mosquitto.

Each sensor has a stored session with one subscription, and stays connected. A refused or lost login ends the run.
mosquitto runs twice: with the hashes that mosquitto_passwd makes of the secrets, and with Highway's faster ones.
"""

import argparse
import csv
import getpass
import selectors
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import psutil
import yaml

from highway.foundations.process import raise_open_file_limit
from tests.benchmarks import peers
from tests.harness import packets
from tests.harness.access import SiteBroker, serving
from tests.harness.broker_process import free_port
from tests.harness.commands import highway

SENSORS = 10_000
AT_ONCE = 32
SESSION_PRESENT = b"\x20\x02\x01\x00"
NEW_AND_SUBSCRIBED = b"\x20\x02\x00\x00\x90\x03\x00\x01\x01"


class Times(NamedTuple):
    elapsed_s: float
    cpu_s: float  # of the broker

    def __str__(self) -> str:
        return f"{self.elapsed_s:.2f} s, processor {self.cpu_s:.2f} s"


def log_in(port: int, pid: int, requests: list[bytes], expected: bytes, at_once: int) -> Times:
    """Send each request on a new connection, and check its answer."""
    broker, left = psutil.Process(pid), requests[::-1]
    with ExitStack() as connections, selectors.DefaultSelector() as waiting:
        began, cpu_before = time.monotonic(), sum(broker.cpu_times()[:2])
        while left or waiting.get_map():
            while left and len(waiting.get_map()) < at_once:
                connection = connections.enter_context(socket.socket())
                connection.connect(("127.0.0.1", port))
                connection.sendall(left.pop())
                waiting.register(connection, selectors.EVENT_READ, connection)
            ready = waiting.select(timeout=30)
            assert ready, "no answer within 30 s"
            for key, _ in ready:
                waiting.unregister(key.data)
                answer = key.data.recv(len(expected), socket.MSG_WAITALL)
                assert answer == expected, f"a login got {answer.hex() or 'no answer'}"
        return Times(time.monotonic() - began, sum(broker.cpu_times()[:2]) - cpu_before)


def compare(mosquitto: peers.Peer, *, sensors: int, rounds: int, at_once: int = AT_ONCE) -> dict[str, float]:
    """Print the times after each restart, and return each broker's median CPU time in seconds."""
    raise_open_file_limit()
    cpu_s: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for broker, times in _restarts(Path(folder), mosquitto, sensors, at_once, rounds):
            sys.stdout.write(f"{broker}: {times}\n")
            cpu_s.setdefault(broker, []).append(times.cpu_s)
    return {broker: statistics.median(seconds) for broker, seconds in cpu_s.items()}


def _password_tool(mosquitto: peers.Peer) -> str:
    """Return the mosquitto_passwd of the broker's installation, because the default hash depends on the version."""
    prefix = Path(mosquitto.executable).resolve().parents[1]
    return shutil.which("mosquitto_passwd", path=prefix / "bin") or "mosquitto_passwd"


def _restarts(
    folder: Path, mosquitto: peers.Peer, sensors: int, at_once: int, rounds: int
) -> Iterator[tuple[str, Times]]:
    """Create the sessions in both brokers, then restart them in turns. Yield a broker's name and times for each."""
    names = "\n".join(f"sensor-{number}" for number in range(sensors))
    table = highway("users", "generate", "--file", folder / "passwd", stdin=names.encode()).out.decode()
    _, *rows = csv.reader(table.splitlines())
    connects = {
        name: packets.connect(name, clean=False, username=name, password=secret.encode()) for name, secret in rows
    }
    first = [connect + packets.subscribe(1, (f"devices/{name}/commands", 1)) for name, connect in connects.items()]
    (folder / "acl").write_text("pattern readwrite devices/%u/#\n")
    auth = yaml.safe_load(highway("acl", "import", folder / "acl").out)["auth"] | {"password_file": "passwd"}
    broker, port = SiteBroker(folder, auth=auth), free_port()
    (folder / "own").touch(0o600)
    (folder / "own").write_text("".join(f"{name}:{secret}\n" for name, secret in rows))
    subprocess.run([_password_tool(mosquitto), "-U", folder / "own"], check=True)
    for number in range(rounds + 1):
        load = (list(connects.values()), SESSION_PRESENT, at_once) if number else (first, NEW_AND_SUBSCRIBED, AT_ONCE)
        with broker:
            assert broker.process is not None
            results = {"Highway": log_in(broker.port, broker.process.pid, *load)}
        for file, whose in (("own", "its own"), ("passwd", "Highway's")):
            (folder / "mosquitto.conf").write_text(
                f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nlog_dest none\nset_tcp_nodelay true\n"
                f"password_file {folder}/{file}\nacl_file {folder}/acl\n"
                f"persistence true\npersistence_location {folder}/\npersistence_file {file}.db\n"
            )
            with serving([mosquitto.executable, "-c", folder / "mosquitto.conf"], port) as process:
                results[f"{mosquitto.title} with {whose} password hashes"] = log_in(port, process.pid, *load)
                process.terminate()  # it saves its sessions
                process.wait()
        if number:
            yield from results.items()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sensors", type=int, default=SENSORS)
    parser.add_argument("--at-once", type=int, default=AT_ONCE, help="logins that wait for their answer")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    mosquitto = peers.mosquitto(peers.program("mosquitto") or "mosquitto")
    compare(mosquitto, sensors=options.sensors, rounds=options.rounds, at_once=options.at_once)


if __name__ == "__main__":
    main()
