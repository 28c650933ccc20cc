"""Imported readings in a cluster."""

import sys
from contextlib import ExitStack
from subprocess import DEVNULL, PIPE, Popen

import pytest

from highway.cli.steps import import_readings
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


@pytest.mark.parametrize("stops_first_node", [False, True])
def test_imports_at_two_nodes_store_their_common_rows_once(new_node, tmp_path, monkeypatch, stops_first_node):
    def words(node, name, rows):
        (tmp_path / name).write_text(f"time,value\n{rows}")
        return "import", "readings", tmp_path / name, "--topic", "plant/1", "--apply", "-c", node.config

    one = new_node(topics=[ENTRY]).start()
    two = new_node(topics=[ENTRY]).start()
    send = import_readings._send
    with ExitStack() as stack:
        others = []

        def start_another_and_send(*given):
            command = [sys.executable, "-m", "highway", *words(two, "b.csv", "2024-03-14,2\n2024-03-15,3\n")]
            others.append(stack.enter_context(Popen(command, stdout=DEVNULL, stderr=PIPE, text=True)))
            others[0].stderr.readline()  # returns when the other command says that it waits, or has ended
            if stops_first_node:
                one.stop()
            send(*given)

        monkeypatch.setattr(import_readings, "_send", start_another_and_send)
        ran = highway(*words(one, "a.csv", "2024-03-13,1\n2024-03-14,2\n"))
        assert (ran.code, others[0].wait()) == (int(stops_first_node), 0), ran.err
    assert chart(two) == ([2, 3] if stops_first_node else [1, 2, 3])
