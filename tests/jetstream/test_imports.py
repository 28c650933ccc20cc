"""Imported readings in a cluster."""

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.publisher import publish_all
from tests.jetstream.processes import chart

ENTRY = {"topic": "plant/#", "log": "plant", "history": "10y"}


def test_any_node_imports_and_a_migration_keeps_the_result(new_node, tmp_path):
    def run(node, *flags):
        ran = highway("import", "readings", file, "--topic", "plant/1", "--apply", "-c", node.config, *flags)
        assert ran.code == 0, ran.err
        return ran.out

    file = tmp_path / "old.csv"
    file.write_text("time,value\n2024-03-13,1\n2024-03-14,2\n")
    one = new_node(topics=[ENTRY]).start()
    two = new_node(topics=[ENTRY]).start()
    assert b"imported 2" in run(two)
    assert b"imported 0" in run(one)
    publish_all(one.port, "plant/1", [b"3"])
    assert one.run("retention", "trim", "plant", "--before", "latest", "--apply").code == 0
    assert b"imported 2" in run(two, "--replace", "--time-zone", "+01:00")
    wait_until(lambda: chart(one) == chart(two) == [1, 2, 3])
    one.stop()
    two.stop()

    (tmp_path / "single").mkdir()
    single = BrokerProcess(tmp_path / "single", topics=[ENTRY])
    assert highway("migrate", "--from", two.config, "--to", single.config).code == 0
    with single:
        assert chart(single) == [1, 2, 3]
        assert b"imported 0" in run(single, "--time-zone", "+01:00")
