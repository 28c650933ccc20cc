"""Publishers wait for a slow disk, and the broker's memory stays bounded meanwhile."""

import os
import sys
from pathlib import Path

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.log_reader import read_log
from tests.harness.raw_client import PUBACK
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


def test_memory_stays_bounded_and_publishers_wait_while_segments_cannot_be_written(tmp_path: Path) -> None:
    switch = tmp_path / "hang"
    broker = BrokerProcess(tmp_path, memory_budget="8MiB")
    broker.program = [sys.executable, str(Path(__file__).parents[1] / "hanging.py")]
    broker.environment = {"HANG": str(switch)}
    with broker, broker.client("publisher") as publisher, broker.client("other") as other:
        publisher.publish("t/1", b"0000")
        publisher.timeout = 2.0
        before = broker.rss_bytes()
        switch.write_text("segments")
        number = 0
        try:
            while number < 1000:
                number += 1
                publisher.publish("t/1", b"%04d" % number + os.urandom(64 * 1024))
            pytest.fail("the publisher never has to wait")
        except TimeoutError:
            pass
        assert broker.rss_bytes() < before + 24 * MIB  # the journal and the segment's writer make copies
        other.ping()
        switch.unlink()
        publisher.timeout = PATIENCE_S
        publisher.expect(PUBACK)
        publisher.publish("t/1", b"last")
        stored = [record.payload[:4] for record in read_log(broker.port, "t/#")]
        assert stored == [*(b"%04d" % sent for sent in range(number + 1)), b"last"]
