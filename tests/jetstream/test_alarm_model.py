"""Two nodes give the alarms and pages that the manual predicts for one broker."""

import json

import pytest

from tests.alarms.cold_store import cold
from tests.alarms.live import DAY, LiveRun, now_ms, page_at
from tests.harness.broker_process import wait_until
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


def test_a_reload_of_alarm_time_at_one_node_applies_at_both_and_survives_a_kill(new_node):
    def send(node, days_ago, temp):
        with node.client("sensor") as sensor:
            sensor.publish("cold/1", json.dumps({"at": now_ms() - days_ago * DAY, "temp": temp}).encode())

    def wait_for(node, temp, pending):
        wait_until(lambda: page_at(node, "cold/1") == {"values": {"temp": temp}, "bad": set(), "pending": pending})

    entry = cold(above=5, **{"for": "1d"}) | {"only_changes": True}
    first, second = (new_node(topics=[entry]).start() for _ in range(2))
    send(first, 0, 1)
    send(first, 1, 9)
    wait_for(second, 1, {})
    second.reload(topics=[entry | {"alarm_time": "arrival"}])
    wait_for(first, 9, {"temp": "above"})
    first.kill()
    second.kill()
    second.start()
    wait_for(second, 9, {"temp": "above"})
    send(second, 2, 2)
    wait_for(second, 2, {})
