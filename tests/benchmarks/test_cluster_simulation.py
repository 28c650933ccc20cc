"""Run the simulated cluster with short loads. These tests check that it works, not how fast a cluster is."""

import re
import shutil
import subprocess
import sys
import time

import pytest

from tests.benchmarks.cluster import bystander, capacity
from tests.benchmarks.cluster.capacity import Result
from tests.benchmarks.cluster.slow_motion import SlowMotion

needs_slow_motion = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="cc is not installed, or this isn't Linux"
)

SHORT = ["2", "--slow=2", "--seconds=0.05"]
# For each line of input, it spends 20 ms in some way, and prints how long that took by its own clock.
PROGRAM = """
import select, sys, threading, time

def compute():
    poller, end = select.epoll(), time.process_time() + 0.02
    while time.process_time() < end:
        poller.poll(0)

print(flush=True)
for line in sys.stdin:
    began = time.monotonic()
    eval(line)
    print(time.monotonic() - began, flush=True)
"""


@needs_slow_motion
@pytest.mark.parametrize("action", ["compute()", "select.epoll().poll(0.02)", "threading.Event().wait(0.02)"])
def test_slow_motion_stretches_real_time_but_not_the_time_of_the_process(tmp_path, action):
    slow_motion = SlowMotion(tmp_path, 10)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], env=slow_motion.environment(), **pipes) as program:
        program.stdout.readline()
        slow_motion.begin()
        began = time.monotonic()
        print(action, file=program.stdin, flush=True)
        own_s = float(program.stdout.readline())
        real_s = time.monotonic() - began
    assert 0.015 < own_s < real_s / 10


@pytest.mark.weekly
@needs_slow_motion
@pytest.mark.slow
def test_a_short_run_gives_a_rate_for_every_load(capsys):
    capacity.main([*SHORT, "--runs=1"])  # it fails if a message is missing
    rates = dict(re.findall(r"\| (.+) \| ([\d,.]+)/s \|", capsys.readouterr().out))
    assert list(rates) == [load.title for load in capacity.LOADS.values()]
    assert "0" not in rates.values()


@pytest.mark.weekly
@needs_slow_motion
@pytest.mark.slow
def test_the_bystander_follows_the_streams_but_handles_no_publish(capsys):
    bystander.main([*SHORT, "--by=file"])
    files = capsys.readouterr().out.split()
    assert "highway/jetstream/follower.py" in files
    assert "highway/broker/connections/publish.py" not in files


def test_the_table_has_medians_and_their_ratios_to_one_node():
    def runs(*rates):
        return [{"readings": Result(rate, server_cores=rate / 20_000, machine_percent=50)} for rate in rates]

    assert capacity.table({1: runs(9000, 1000, 2000), 4: runs(7000, 6000, 100)})[:4] == [
        "| simulated capacity | 1 node | 4 nodes |",
        "|---|---:|---:|",
        "| readings | 2,000/s | 6,000/s (3.0) |",
        "| CPU usage of the busiest NATS server, in the first row | 0.1 cores | 0.3 cores |",
    ]
