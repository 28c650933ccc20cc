"""A named group loses no job when its workers are deployed and killed, and the three nodes too."""

import pytest

from tests.harness.depth import seeds
from tests.harness.job_ledger import SETTINGS, JobLedger


@pytest.mark.timeout(300)  # a killed node's lease must expire
@pytest.mark.parametrize("seed", seeds(1))
def test_real_workers_finish_every_job(new_node, tmp_path, seed):
    nodes = [new_node(**SETTINGS).start() for _ in range(3)]
    JobLedger(nodes, tmp_path, seed).run()
    assert [line for node in nodes for line in node.lines("ERROR|has ended, and")] == []
