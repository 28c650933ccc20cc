"""The way to erase a topic from a cluster: migrate to a directory, erase, and migrate back."""

import pytest

from highway.storage import DISK
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.storage.harness import StorageHarness

ENTRY = {"topic": "flat/+", "log": "flats", "history": "10y"}


@pytest.mark.slow
def test_a_cluster_takes_an_erased_directory_and_reports_no_loss(new_node, tmp_path):
    (tmp_path / "single").mkdir()
    with BrokerProcess(tmp_path / "single", topics=[ENTRY]) as single, single.client("meter") as meter:
        with single.client("away", clean=False) as away:
            away.subscribe(("flat/#", 1))
        for number in range(21):
            meter.publish(f"flat/{7 + number % 2}", b"%d" % number)
    assert highway("log", "erase", "flat/7", "--apply", "-c", single.config).code == 0
    node = new_node(topics=[ENTRY])

    assert highway("migrate", "--from", single.config, "--to", node.config).code == 0

    node.start()
    with node.client("away", clean=False) as away:
        assert [message.payload for message in away.messages(10)] == [b"%d" % number for number in range(1, 21, 2)]
    assert node.run("retention", "trim", "flats", "--before", "latest", "--apply").code == 0
    assert [point["value"] for point in ask(node, "history?topic=flat/%2B&points=all")] == list(range(1, 21, 2))
    assert ask(node, "status")["history"][0]["lost"] == 0
    assert [one for one in ask(node, "status")["attention"] if "without a login" not in one["text"]] == []


@pytest.mark.slow
@pytest.mark.parametrize("runs", [100, 101])
def test_a_migration_takes_as_many_gaps_as_a_cluster_can_record(new_node, tmp_path, monkeypatch, runs):
    monkeypatch.setattr("highway.importing.migration.MAX_ERASED_RUNS", 100)
    (tmp_path / "single").mkdir()
    single, node = BrokerProcess(tmp_path / "single"), new_node()
    harness = StorageHarness(DISK, directory=single.data)
    count = 2 * runs
    harness.open(["flats"]).logs["flats"].append(
        [b"flat/7", b"flat/8"] * runs, [1] * count, [b""] * count, [b"1"] * count
    )
    harness.close()
    assert highway("log", "erase", "flat/7", "--apply", "-c", single.config).code == 0

    moved = highway("migrate", "--from", single.config, "--to", node.config)

    if runs > 100:
        assert "101 gaps" in moved.err
    else:
        assert moved.code == 0, moved.err
        assert ask(node.start(), "logs/flats")["records"] == runs
