"""A lower limit of a history is put on hold in a cluster, as on a single broker."""

import pytest

from highway.server.history_holds import HistoryHolds
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.history.edited_site import site  # noqa: F401  a fixture

ENTRY = {"topic": "plant/#", "log": "plant", "retention": "2s", "history": "10y"}
TYPO = ENTRY | {"history": "1s"}


def holds(node):
    return any("on hold" in item["text"] for item in ask(node, "status")["attention"])


def values(node):
    return [point["value"] for point in ask(node, "history?topic=plant/1")]


def test_all_nodes_hold_after_a_rolling_restart_until_one_gets_consent(new_node):
    old = new_node(topics=[ENTRY]).start()
    publish_all(old.port, "plant/1", [b"1", b"2"])
    wait_until(lambda: ask(old, "logs/plant")["records"] == 0, every=0.1)
    one = new_node(topics=[TYPO]).start()
    old.stop()
    wait_until(lambda: holds(one), every=0.1)
    two = new_node(topics=[TYPO]).start()
    assert "on hold" in two.reload()
    assert values(one) == values(two) == [1, 2]

    assert two.run("reload", "--allow-trim").code == 0
    wait_until(lambda: not holds(one) and not values(one), every=0.1)


@pytest.mark.parametrize("has_stored_limits", [True, False])  # 0.5.0 has them only in LAST_RUN
def test_a_migration_keeps_the_accepted_limit(new_node, site, monkeypatch, has_stored_limits):  # noqa: F811
    if not has_stored_limits:
        monkeypatch.setattr(HistoryHolds, "store", lambda *_: None)
    site.restart(ENTRY)
    site.publish("plant/1", [1, 2])
    site.pass_days(0)
    if has_stored_limits:
        site.restart(TYPO)
    site.stop()
    node = new_node(topics=[TYPO])
    assert highway("migrate", "--from", site.files.config, "--to", node.config).code == 0
    assert "on hold (history: 3650d -> 1s)" in node.start().reload()
    assert values(node) == [1, 2]


def test_a_migration_refuses_a_lower_limit_that_would_delete_messages(new_node, site):  # noqa: F811
    entry = {"topic": "plant/#", "log": "plant", "retention": "90d"}
    site.restart(entry)
    site.publish("plant/1", [1, 2])
    site.restart(entry | {"retention": "10s"})
    site.stop()
    refused = highway(
        "migrate", "--from", site.files.config, "--to", new_node(topics=[entry | {"retention": "10s"}]).config
    )
    assert refused.code != 0
    assert "lowers topics.plant.retention (90d -> 10s): retention deletes 2 messages" in refused.err
    harmless = new_node(topics=[entry | {"retention": "30d", "retention_bytes": "1GiB"}])
    assert highway("migrate", "--from", site.files.config, "--to", harmless.config).code == 0
