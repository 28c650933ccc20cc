"""Run the fuzzer for five seconds, always with the same packets. `make fuzz` generates new ones."""

from pathlib import Path

from tests.fuzz.live import MIB, MIN_CONNECTIONS, MIN_HONEST, MIN_PINGS, fuzz
from tests.harness.raw_client import close_all

SEED = 20_261_130


def test_the_broker_survives_five_seconds_of_hostile_packets(tmp_path: Path) -> None:
    outcome = fuzz(tmp_path, 5.0, SEED)
    close_all()
    assert outcome.faults == [], str(outcome)
    assert outcome.connections > MIN_CONNECTIONS, str(outcome)
    assert outcome.honest > MIN_HONEST, str(outcome)
    assert outcome.worst_processor_s < 5.0, str(outcome)
    assert len(outcome.pings_s) > MIN_PINGS, str(outcome)
    assert max(outcome.rss) < 400 * MIB, str(outcome)
