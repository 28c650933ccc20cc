"""A migration that root runs leaves no file that the user of the data directory can't open."""

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.killed_command import files_of_root, give_away, is_killed_at
from tests.harness.machine import needs_root


@pytest.mark.slow
@needs_root
def test_a_killed_migration_leaves_no_files_of_root(new_node, tmp_path):
    (tmp_path / "single").mkdir()
    with BrokerProcess(tmp_path / "single") as single, single.client("meter") as meter:
        meter.publish("flat/7", b"1")
    node = new_node()
    assert highway("migrate", "--from", single.config, "--to", node.config).code == 0
    for step in (2, 8, 15):
        (tmp_path / f"target{step}").mkdir()
        target = BrokerProcess(tmp_path / f"target{step}")
        target.data.mkdir(exist_ok=True)
        give_away(target.data)
        assert is_killed_at(step, "migrate", "--from", node.config, "--to", target.config)
        assert any(target.data.iterdir())
        assert not files_of_root(target.data)
