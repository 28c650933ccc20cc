"""A fleet with generated secrets logs in after a restart, at Highway and at mosquitto.

Each sensor has a stored session with one subscription, and stays connected. A refused or lost login ends the run.
mosquitto runs twice: with the hashes that mosquitto_passwd makes of the secrets, and with Highway's faster ones.
"""

from __future__ import annotations

import argparse
import csv
import getpass
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import psutil
import yaml

from highway.foundations.process import raise_open_file_limit
from tests.harness import packets
from tests.harness.access import SiteBroker, serving
from tests.harness.broker_process import free_port
from tests.harness.commands import highway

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


def compare(folder: Path, sensors: int, at_once: int, rounds: int) -> None:
    """Create the sessions in both brokers, then restart them in turns."""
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
    subprocess.run(["mosquitto_passwd", "-U", folder / "own"], check=True)
    for number in range(rounds + 1):
        load = (list(connects.values()), SESSION_PRESENT, at_once) if number else (first, NEW_AND_SUBSCRIBED, 32)
        with broker:
            assert broker.process is not None
            results = [f"Highway {log_in(broker.port, broker.process.pid, *load)}"]
        for file, name in (("own", "mosquitto"), ("passwd", "mosquitto with Highway's hashes")):
            (folder / "mosquitto.conf").write_text(
                f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nlog_dest none\nset_tcp_nodelay true\n"
                f"password_file {folder}/{file}\nacl_file {folder}/acl\n"
                f"persistence true\npersistence_location {folder}/\npersistence_file {file}.db\n"
            )
            with serving(["mosquitto", "-c", folder / "mosquitto.conf"], port) as mosquitto:
                results.append(f"{name} {log_in(port, mosquitto.pid, *load)}")
                mosquitto.terminate()  # it saves its sessions
                mosquitto.wait()
        if number:
            sys.stdout.write(f"restart {number}: {'; '.join(results)}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sensors", type=int, default=10_000)
    parser.add_argument("--at-once", type=int, default=32, help="logins that wait for their answer")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    raise_open_file_limit()
    with tempfile.TemporaryDirectory() as folder:
        compare(Path(folder), options.sensors, options.at_once, options.rounds)


if __name__ == "__main__":
    main()
