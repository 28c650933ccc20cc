"""The named topologies and some fixed seeds."""

import random

import pytest

from tests.bridge.topologies.named import NAMED
from tests.bridge.topologies.old_loops import is_endless_with_release
from tests.bridge.topologies.runs import drawn, report_of
from tests.bridge.topologies.script import draw_rounds
from tests.bridge.topologies.shapes import topics_of
from tests.harness.depth import FIRST_SEED, seeds

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("name", NAMED)
def test_each_message_reaches_the_brokers_of_a_named_topology_and_the_traffic_ends(name):
    topology = NAMED[name]
    assert not is_endless_with_release(topology, topics_of(topology))
    report = report_of(topology, draw_rounds(random.Random(FIRST_SEED), topology))
    assert not report, report


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(12))
def test_each_message_reaches_the_brokers_of_a_random_topology_and_the_traffic_ends(seed):
    report = report_of(*drawn(seed))
    assert not report, f"{report}\n\nTo repeat it: make model KIND=topologies SEED={seed} RUNS=1"
