"""Count the bytecodes and Python calls of a login with a secret: from a password file, and as a stored user."""

from __future__ import annotations

import argparse
import json
import re
import socket
import sys
import tempfile
from pathlib import Path

from tests.benchmarks.bytecodes import COUNTER
from tests.harness.access import SiteBroker, add_users, ask_users

KINDS = ("file", "stored", "rotated")
COUNT = 300
# The code that decides about a login. Timers and sockets are left out, because their counts vary with the load.
FILES = re.compile(r"/access/|/connections/|/config/|/checkpoint/meta|/server/limits|/hmac|/base64|<string>")


def measure(folder: Path, kind: str) -> tuple[float, float]:
    """Return the bytecodes and calls in `FILES` for one connection."""
    names = [f"probe-{number}" for number in range(COUNT)]
    logins = add_users(folder / "passwd", *(names if kind == "file" else ["office"]))
    broker = SiteBroker(folder, auth={"password_file": "passwd"}, limits={"connect_rate_per_address": "unlimited"})
    broker.program = [sys.executable, "-P", str(COUNTER), str(folder / "counter.sock")]

    def log_in_all() -> None:
        for name in names:
            with broker.client(name, **logins[name]) as client:
                client.send("e0 00")
                client.expect_closed()

    with broker, socket.socket(socket.AF_UNIX) as counter:
        for line in ("POST users", "POST users/rotate")[: KINDS.index(kind)]:
            for user in ask_users(broker, line, names).json():
                logins[user["name"]] = {"username": user["name"], "password": user["secret"].encode()}
        log_in_all()  # the first use of a new secret is stored, once
        counter.connect(str(folder / "counter.sock"))
        with counter.makefile() as answers:
            answers.readline()
            log_in_all()
            counter.shutdown(socket.SHUT_WR)
            counts = [row for row in json.load(answers) if FILES.search(row[0])]
    return sum(row[2] for row in counts) / COUNT, sum(row[3] for row in counts) / COUNT


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kind", action="append", choices=KINDS, help="may be repeated (default: all)")
    for kind in parser.parse_args().kind or KINDS:
        with tempfile.TemporaryDirectory() as folder:
            bytecodes, calls = measure(Path(folder), kind)
        sys.stdout.write(f"{bytecodes:8,.0f} bytecodes {calls:6.1f} calls  {kind}\n")


if __name__ == "__main__":
    main()
