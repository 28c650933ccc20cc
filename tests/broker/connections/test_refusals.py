from pathlib import Path

import pytest

from highway.errors import DiskFullError
from tests.broker.harness import BrokerHarness
from tests.harness import packets


def test_refused_messages_are_logged_once_a_second(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    harness = BrokerHarness(tmp_path)
    harness.storage._committer.fault = DiskFullError("no space")
    for second in range(3):
        for number in range(100):
            sensor = harness.connect(f"sensor-{second}-{number}")
            sensor.send(packets.publish("t", b"x", qos=1, packet_id=1))
            assert sensor.link.closed
        harness.advance(1.0)
    refusals = [record for record in caplog.records if "publish refused" in record.getMessage()]
    lines = [record.getMessage() for record in refusals]
    assert len(lines) == 3
    assert refusals[1].about == {"client": "sensor-1-0"}
    assert lines[1].endswith("(and 99 more since the last such line)")
