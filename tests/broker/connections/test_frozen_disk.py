"""A client that waits for the disk is not dropped for that."""

from pathlib import Path

from tests.broker.harness import BrokerHarness
from tests.harness import packets


def test_the_time_for_a_login_does_not_run_while_its_session_waits_for_the_disk(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    client = harness.unsettled(packets.connect("sensor", clean=False)).client
    assert (client.connack_sent, client.login.is_queued) == (False, True)
    harness.settle()
    assert (client.connack_sent, client.login.is_queued) == (True, False)
