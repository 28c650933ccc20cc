"""Measure what `send: latest` costs a gateway: `python -m tests.benchmarks.thinning`. It needs Linux.

A gateway with the settings of `config/gateway.yaml` stores one round while its bridge is paused. It then restarts and
sends the round. The memory is the growth of its peak RSS while it sends. `send: all` shows the part that isn't thinning.
"""

import re
import tempfile
from itertools import product
from pathlib import Path

import yaml

from tests.benchmarks.fleet_clients import Clients
from tests.benchmarks.replay import say
from tests.benchmarks.running import cpu_seconds_of
from tests.bridge.conftest import Forwarding
from tests.harness.broker_process import ROOT, BrokerProcess

BATCH = 10_000


def memory_mib(pid, field):
    return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def measure(folder, messages, topics, send):
    settings = yaml.safe_load((ROOT / "config" / "gateway.yaml").read_text("utf-8"))
    del settings["data_dir"], settings["listeners"]
    centre = BrokerProcess(folder)
    items = [{"from": "plant/#", "send": send}]
    settings["bridges"] = {"up": {"addresses": [f"127.0.0.1:{centre.port}"], "send_interval": "1d", "topics": items}}
    site = Forwarding(folder / "gateway", **settings)
    with centre, site.process as gateway:
        site.command("pause", "up")
        site.wait_for(lambda status: status["state"] == "paused")
        for first in range(0, messages, BATCH):
            with Clients(gateway.port) as clients:  # each batch gets its own time limit
                sensor = clients.connect("sensor")
                numbers = range(first, first + BATCH)
                sensor.publish_all([(f"plant/solar/{number % topics:07}", b"%d" % number) for number in numbers])
        gateway.stop()
        pid = gateway.start().process.pid
        site.status()
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        before_mib, before_s = memory_mib(pid, "VmRSS"), cpu_seconds_of(pid)
        site.command("resume", "up")
        status = site.wait_until_sent(timeout=900)
        assert status["acknowledged"] + status["thinned"] == messages, status
        costs = f"{memory_mib(pid, 'VmHWM') - before_mib:.1f} MiB, {cpu_seconds_of(pid) - before_s:.1f} s of CPU time"
        say(f"{messages:,} messages on {topics:,} topics, send: {send}: {status['acknowledged']:,} sent, {costs}")


def main():
    for (topics, send), messages in product([(50, "latest"), (None, "latest"), (None, "all")], [100_000, 1_000_000]):
        with tempfile.TemporaryDirectory() as folder:
            measure(Path(folder), messages, topics or messages, send)


if __name__ == "__main__":
    main()
