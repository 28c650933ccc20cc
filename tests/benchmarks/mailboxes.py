"""Measure one waiting command for each of many devices: storing, a reload, a restart and the expiry.

The exit code is 1 if a command is refused or lost, or a turn of the event loop takes more than 0.25 s of CPU time.
"""

import argparse
import json
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request

MAX_TURN_S = 0.25
AT_ONCE = 1000
PAYLOAD = b"u" * 100
ENTRY = {"topic": "commands/#", "log": "commands", "expires_after": "1h", "mailbox": "commands/%c/#"}
RECEIPTS = {"topic": "$highway/receipts/#", "log": "receipts"}
# A broker that writes the CPU time of each long turn to a file, and whose commands are two hours older once another
# file exists. Its first turn builds the broker, before any port is open.
PROBED_BROKER = """
import asyncio, os, runpy, time
from highway.broker import Broker
from highway.broker import core

build, remaining, added_ms = Broker.__init__, core.remaining, [0]

def probe(before):
    if (spent := time.thread_time() - before) > 0.005:
        print(spent, file=turns, flush=True)
    added_ms[0] = 7_200_000 * os.path.exists({later!r})
    asyncio.get_running_loop().call_later(0.002, probe, time.thread_time())

def built(*arguments, **options):
    build(*arguments, **options)
    probe(time.thread_time())

turns = open({turns!r}, "a")
Broker.__init__ = built
core.remaining = lambda properties, ms, *more, **options: remaining(properties, ms - added_ms[0], *more, **options)
runpy.run_module("highway", run_name="__main__")
"""


class Rollout:
    def __init__(self, broker, folder):
        self.broker, self.longest_s = broker, 0.0
        self._turns, self._later = folder / "turns", folder / "later"
        broker.program = [sys.executable, "-c", PROBED_BROKER.format(turns=str(self._turns), later=str(self._later))]

    def _costs(self):
        process = psutil.Process(self.broker.process.pid)
        return process.pid, sum(process.cpu_times()[:2]), process.memory_info().rss / 2**20

    @contextmanager
    def step(self, name):
        pid, cpu_s, _ = self._costs()
        earlier = len(self._turns.read_text().split())
        yield
        longest_s = max(map(float, self._turns.read_text().split()[earlier:]), default=0.005)
        new_pid, new_cpu_s, memory = self._costs()
        spent_s = new_cpu_s - cpu_s * (pid == new_pid)
        self.longest_s = max(self.longest_s, longest_s)
        sys.stdout.write(
            f"{name:8} {spent_s:6.1f} s of CPU {memory:6.0f} MiB   longest turn {longest_s * 1000:4.0f} ms\n"
        )

    def _ask(self, path, method="GET"):
        answer = request(self.broker.data / "admin.sock", f"/api/v1/{path}", method=method, timeout=300)
        assert answer.status == 200, answer.body
        return json.loads(answer.body)

    def waits_for(self, number):
        return bool(self._ask(f"mailbox?client=meter-{number}"))

    def store(self, count):
        sender = self.broker.client("controller")
        for start in range(0, count, AT_ONCE):
            numbers = range(start, min(count, start + AT_ONCE))
            topics = [f"commands/meter-{number}/update" for number in numbers]
            sender.send(b"".join(packets.publish(topic, PAYLOAD, qos=1, packet_id=1) for topic in topics))
            for _ in numbers:
                sender.expect(0x40)

    def reload(self):
        self.broker.write_config({"topics": [{"topic": "commands/all/#", "log": "broadcasts"}, ENTRY, RECEIPTS]})
        self._ask("reload", "POST")

    def let_time_pass(self):
        self._later.touch()


def measure(rollout, count):
    with rollout.step("idle"):
        assert not rollout.waits_for(0)
    with rollout.step("storing"):
        rollout.store(count)
    for name, action in {"reload": rollout.reload, "restart": rollout.broker.restart}.items():
        with rollout.step(name):
            action()
            wait_until(lambda: rollout.waits_for(count - 1), timeout=300, every=0.2)
    assert rollout.waits_for(0)
    with rollout.step("expiry"):
        rollout.let_time_pass()
        wait_until(lambda: not rollout.waits_for(count - 1), timeout=600, every=0.2)


def main(arguments):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("devices", type=int, nargs="?", default=100_000)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rollout = Rollout(BrokerProcess(folder, topics=[ENTRY, RECEIPTS]), folder)
        with rollout.broker:
            measure(rollout, parser.parse_args(arguments).devices)
    return int(rollout.longest_s > MAX_TURN_S)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
