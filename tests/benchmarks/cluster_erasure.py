"""The CPU time and peak memory of `highway log erase` on a cluster: python -m tests.benchmarks.cluster_erasure

Each erased message lies between two that stay, which leaves the most holes. The figures exclude the NATS server.
"""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.harness.broker_process import PROGRAM, BrokerProcess
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.processes import storage_of

BATCH = 1000


def fill(harness, erased):
    log = harness.open(["flats"]).logs["flats"]
    topics = [b"flat/7/meter", b"flat/8/meter"] * (BATCH // 2)
    for first in range(0, 2 * erased, BATCH):
        payloads = [b'{"kwh": %d, "volts": 230.1}' % number for number in range(first, first + BATCH)]
        log.append(topics, [1] * BATCH, [b""] * BATCH, payloads)
        if first % (20 * BATCH) == 0:
            harness.settle()
    harness.settle()
    harness.close()


def measure(erased):
    """Return the command's CPU time in seconds, and its peak memory in MiB."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        harness = JetStreamHarness()
        stack.callback(harness.end)
        fill(harness, erased)
        node = BrokerProcess(directory, storage=storage_of(harness.server))
        words = ["log", "erase", "flat/7/#", "--apply", "--work-dir", directory, "-c", node.config]
        with subprocess.Popen([*PROGRAM, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as command:
            output = command.stdout.read().decode()
            _, status, usage = os.wait4(command.pid, 0)
        assert status == 0, output
        assert f" {erased:,} " in output, output
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


if __name__ == "__main__":
    for count in 100_000, 1_000_000:
        cpu_s, peak_mib = measure(count)
        sys.stdout.write(f"{count:,} of {2 * count:,} messages: {cpu_s:.1f} s of CPU time, {peak_mib:.0f} MiB\n")
