"""A named group loses no job when its workers are deployed and killed, and the three nodes too.

The nodes run with shortened periods, so sleeping sensors also keep their command through many purges.
"""

import pytest

from tests.harness.depth import DEPTH, seeds
from tests.harness.job_ledger import SETTINGS, JobLedger
from tests.jetstream.short_periods import outlive_periods, with_short_periods


@pytest.mark.skipif(DEPTH < 1, reason="it takes over a minute, so it runs only at full depth")
@pytest.mark.parametrize("seed", seeds(1))
def test_real_workers_finish_every_job(server, new_node, tmp_path, seed):
    nodes = [with_short_periods(new_node(**SETTINGS)).start() for _ in range(3)]
    for number, node in enumerate(nodes):
        with node.client(f"sleeper-{number}", clean=False) as sleeper:
            sleeper.subscribe(("command", 1))
    with nodes[0].client("office") as office:
        office.publish("command", b"open", qos=1)
    outlive_periods(server, nodes[0])
    JobLedger(nodes, tmp_path, seed).run()
    outlive_periods(server, nodes[0])
    for number, node in enumerate(nodes):
        with node.client(f"sleeper-{number}", clean=False) as sleeper:
            assert sleeper.message().payload == b"open"
    assert [line for node in nodes for line in node.lines("ERROR|has ended, and")] == []
