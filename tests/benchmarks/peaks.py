"""The figures of `absolutes` for a small machine: peak memory of retained messages, commands and password checks."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from highway.config.auth.passwords import change_users, hash_password
from tests.benchmarks.fleet_clients import Clients
from tests.benchmarks.rows import varied_readings
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import CONNACK

__all__ = ["commands", "passwords", "retained"]

_MAIN = "from highway.cli.main import main; main()"
# The command reports its own peak, because `ru_maxrss` would include the memory of the process that has started it.
_REPORT_AT_EXIT = "import atexit; atexit.register(lambda: print(open('/proc/self/status').read()))"
_SMALL_CACHES = {"memory_budget": "8MiB", "storage": {"cache_bytes": "4MiB", "max_backlog_bytes": "2MiB"}}


def retained(folder: Path) -> dict[str, float]:
    """Return how much retained messages add to the broker's peak, in the run that stores them or in the next."""
    found = {}
    for count, size in (50_000, 100), (32, 1_000_000):
        (folder / str(size)).mkdir()
        with BrokerProcess(folder / str(size), **_SMALL_CACHES) as broker:
            empty = broker_peak_mib(broker)
            with broker.client("devices") as devices:
                for number in range(count):
                    devices.publish(f"plant/{number}/state", os.urandom(size), retain=True)
            stored = broker_peak_mib(broker)
            broker.restart()
            found[f"{count:,} retained messages of {size:,} bytes, MiB"] = max(stored, broker_peak_mib(broker)) - empty
    return found


def commands(folder: Path, count: int = 1_000_000) -> dict[str, float]:
    """Return the peaks of a nightly backup and of a query, beside a broker that has stored `count` readings."""
    messages = [(f"plant/{number % 500}", reading) for number, reading in enumerate(varied_readings(count))]
    topics = [{"topic": "plant/#", "log": "plant", "segment_bytes": "8MiB"}]
    storage = {"journal_file_bytes": "64MiB"}  # the default, which `BrokerProcess` would lower
    with BrokerProcess(folder, topics=topics, storage=storage) as broker, Clients(broker.port) as clients:
        clients.connect("devices").publish_all(messages)
        backup = "backup", "rotate", str(folder / "backups")
        query = "query", "--topic", "plant/#", "select topic, avg(speed_kmh) from readings group by all"
        return {
            "a backup, MiB": max(_command_peak_mib(broker, *backup, "--copy"), _command_peak_mib(broker, *backup)),
            "a query, MiB": _command_peak_mib(broker, *query),
        }


def passwords(folder: Path, count: int = 20) -> dict[str, float]:
    """Return how much simultaneous argon2id logins add to the peak of a broker that sees four cores."""
    users = [f"user{number}" for number in range(count)]
    change_users(folder / "passwd", {user: hash_password(user.encode()) for user in users})
    broker = BrokerProcess(folder, auth={"password_file": str(folder / "passwd")})
    broker.program = (sys.executable, "-c", f"import os; os.process_cpu_count = lambda: 4; {_MAIN}")
    with broker, ExitStack() as stack:
        empty = broker.rss_bytes() / 2**20
        clients = [stack.enter_context(broker.connect()) for _ in users]
        for client, user in zip(clients, users, strict=True):
            client.send(packets.connect(user, username=user, password=user.encode()))
        assert all(client.read_packet() == (CONNACK, b"\0\0") for client in clients)
        return {"password checks on four cores, MiB": broker_peak_mib(broker) - empty}


def _command_peak_mib(broker: BrokerProcess, *words: str) -> float:
    command = [sys.executable, "-c", f"{_REPORT_AT_EXIT}; {_MAIN}", *words, "-c", str(broker.config)]
    return _peak_mib(subprocess.check_output(command, text=True))


def broker_peak_mib(broker: BrokerProcess) -> float:
    assert broker.process is not None
    return _peak_mib(Path(f"/proc/{broker.process.pid}/status").read_text())


def _peak_mib(status: str) -> float:
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", status)
    return int(kib) / 1024
