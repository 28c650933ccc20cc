"""After `kill -9`, the broker is ready within 5 seconds, however much is stored, because it doesn't read the segments."""

import subprocess
import sys
import time
from collections.abc import Iterator

import psutil
import pytest

from tests.crash.crash_broker import CrashBroker
from tests.crash.large_logs import APPENDED, PAYLOAD_BYTES, add_stored_logs
from tests.harness.broker_process import ROOT, wait_until
from tests.harness.log_checker import LogCheckers
from tests.harness.log_reader import read_log
from tests.harness.publisher import Publisher
from tests.harness.raw_client import close_all

STORED_BYTES = 1_000_000_000
READY_SECONDS = 5.0
NAMES = ["safe", "balanced", "fast", "other"]
TOPICS = [
    {"topic": "safe/#", "log": "safe", "durability": "SAFE"},
    {"topic": "balanced/#", "log": "balanced"},
    {"topic": "fast/#", "log": "fast", "durability": "FAST"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CrashBroker]:
    """A stopped broker with 1 GB of stored messages."""
    broker = CrashBroker(tmp_path_factory.mktemp("stored"), topics=TOPICS, storage={"journal_file_bytes": "64MiB"})
    broker.start()
    assert broker.stop() == 0
    broker.fork_server = None  # the start of Python is a part of the recovery
    records = add_stored_logs(broker.data, NAMES, STORED_BYTES, 64 << 20)
    files = list(broker.data.glob("logs/*/*.log"))
    assert sum(path.stat().st_size for path in files) > STORED_BYTES * 0.99
    assert sum(path.stat().st_blocks for path in files) * 512 < 1 << 30, "the file system doesn't support sparse files"
    broker.records = records  # type: ignore[attr-defined]
    yield broker
    close_all()
    if broker.process is not None:
        broker.kill()


def start_in_time(broker: CrashBroker) -> float:
    """Start the broker and return the processor time that it took. Other tests run at the same time and delay it."""
    broker.start()
    assert broker.process is not None
    used = psutil.Process(broker.process.pid).cpu_times()
    assert used.user + used.system < READY_SECONDS, "\n".join(broker.stderr[-20:])
    return used.user + used.system


def test_recovery_does_not_read_the_segments(broker: CrashBroker) -> None:
    broker.start()
    checkers = LogCheckers(*NAMES[:2])
    publishers = [Publisher(broker.port, f"{name}/{half}", checkers) for name in NAMES[:2] for half in "ab"]
    for publisher in publishers:
        publisher.start()
    wait_until(lambda: all(publisher.acked > 2000 for publisher in publishers), what="traffic")
    killed_at = time.monotonic()
    broker.kill()
    for publisher in publishers:
        publisher.finish()
    start_in_time(broker)
    assert broker.process is not None
    # Besides Python's modules, the broker reads the journal of two files of 64 MiB.
    assert psutil.Process(broker.process.pid).io_counters().read_chars < STORED_BYTES / 4
    records: int = broker.records  # type: ignore[attr-defined]
    with broker.client("reader") as reader:
        for name in NAMES:
            for offset in (0, records // 2, records - 1):
                assert reader.subscribe((f"$fetch/{offset}/{name}/bulk", 0)) == [0]
                assert reader.message().payload == offset.to_bytes(8, "big") + bytes(PAYLOAD_BYTES - 8)
    for name in NAMES[:2]:
        checkers[name].check_after_crash(read_log(broker.port, f"{name}/#", start=records), killed_at, None)
        assert not checkers[name].result.faults


@pytest.mark.weekly
def test_the_recovery_of_single_records_takes_less_than_half_the_time_of_appending_them(broker: CrashBroker) -> None:
    if broker.process is not None:
        broker.kill()
    nothing_to_recover = start_in_time(broker)  # mostly the import of modules
    broker.stop()
    done = subprocess.run(
        [sys.executable, "-m", "tests.crash.large_logs", str(broker.data), *NAMES],
        check=False,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 9, done.stderr
    assert start_in_time(broker) - nothing_to_recover < float(done.stdout) / 2  # both depend on the machine
    for number, name in enumerate(NAMES):
        with broker.client("last") as reader:
            assert reader.subscribe((f"$replay/-1/{name}/small", 0)) == [0]
            assert reader.message().payload == b"%d" % (APPENDED - len(NAMES) + number)
