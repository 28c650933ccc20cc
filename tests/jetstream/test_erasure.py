"""The way to erase a topic from a cluster: migrate to a directory, erase, and migrate back."""

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.http import ask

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
