"""Highway nodes on three nats-servers, each of which has every message."""

import sys
import time

import pytest

from tests.jetstream.campaign import run_with_short_periods
from tests.jetstream.cluster import Cluster
from tests.jetstream.load import Load, with_long_lease


@pytest.mark.slow
def test_nothing_is_lost_or_repeated_when_the_leader_is_killed_and_without_a_quorum(tmp_path):
    cluster = Cluster(tmp_path, nodes=1, defaults={"durability": "SAFE"})
    (node,) = cluster.nodes
    node.environment = with_long_lease(tmp_path)
    node.program = [sys.executable, "-mhighway"]  # not forked, so that Python reads this environment
    with cluster:
        load = Load(node)
        load.wait_for_more()
        leader = cluster.leader_of("HW_log-other")
        leader.kill()
        time.sleep(1)
        other = next(server for server in cluster.servers if server is not leader)
        other.kill()
        sent = len(load.sent)
        time.sleep(2)
        assert load.publisher.acked <= sent, "one of three servers is no quorum"
        for server in (leader, other):
            server.start()
        load.check()


@pytest.mark.slow
def test_no_message_is_lost_and_a_session_continues_at_the_other_node_when_any_process_is_killed(tmp_path):
    run_with_short_periods(tmp_path, seed=1, faults=["kill-server", "kill-node"])
