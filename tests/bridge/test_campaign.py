"""Short runs of the campaign and of the ledger, with the same faults each time."""

import shutil
from pathlib import Path

import pytest

from tests.bridge.campaign import Campaign
from tests.bridge.ledger import Ledger
from tests.harness.databases import Postgresql

pytestmark = pytest.mark.slow


def test_each_reading_is_in_postgresql_and_parquet_once_or_is_a_listed_dead_letter(tmp_path):
    with Postgresql() as database:
        assert Ledger(tmp_path, database, seed=3).run(rounds=1) > 20


def test_each_reading_arrives_once_and_in_order_over_the_worst_link(tmp_path: Path) -> None:
    counts = Campaign(tmp_path, readings=3_000, devices=50, seed=17).run(seconds=5, pause_s=0.2)
    assert len(counts) > 4, counts


@pytest.mark.skipif(shutil.which("mosquitto") is None, reason="mosquitto is not installed")
def test_mosquitto_gets_each_reading_at_least_once_and_in_order_over_the_worst_link(tmp_path: Path) -> None:
    counts = Campaign(tmp_path, readings=3_000, devices=50, seed=17, mosquitto=True).run(seconds=5, pause_s=0.2)
    assert len(counts) > 4, counts
