"""Two nodes give the alarms and pages that the manual predicts for one broker."""

import pytest

from tests.alarms.live import LiveRun
from tests.harness.depth import seeds


@pytest.mark.parametrize("seed", seeds(1))
def test_two_nodes_follow_the_model_over_edits_a_stop_and_a_kill(new_node, seed):
    run = LiveRun(seed)
    first, second = nodes = [new_node(topics=run.fleet.entries()).start() for _ in range(2)]
    run.subscribe(first)
    for node, other, end in ((first, second, first.stop), (second, first, second.kill)):
        for receiver in nodes:
            run.send(receiver, 20)
        run.compare(other, node)
        entries = run.edit()
        for each in (other, node):
            each.reload(topics=entries)
        run.compare(other, node)
        run.send(node, 20)
        end()
        run.send(other, 20)
        node.start()
        run.compare(other, node)
    assert sum(map(len, run.got.values())) > 10
