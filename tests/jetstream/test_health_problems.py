"""Each node reports its own health problems, also without its NATS servers."""

import json
from contextlib import ExitStack

from highway import Broker
from highway.server.health.kinds import ProblemKind
from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.jetstream.processes import storage_of
from tests.server.health.notifications import notify
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.servers import WebServer

pytestmark = IGNORE_PGPY


def test_each_node_tells_of_an_outage_and_its_end_although_only_one_runs_the_sink(server, tmp_path, monkeypatch):
    monkeypatch.setattr("highway.server.health.watch.LOOK_S", 0.05)
    monkeypatch.setattr("highway.server.health.problems.CALM_S", (0.2,))
    monkeypatch.setattr(ProblemKind.OUTAGE.row, "notify_after_s", 0)

    def senders_of(words):
        texts = [json.loads(request.body)["message"] for request in web.taken]
        return [line.partition(": ")[0] for text in texts for line in text.splitlines() if words in line]

    with WebServer() as web, ExitStack() as running:
        config = {"storage": storage_of(server), "sinks": {"night": notify(tmp_path, web, "night", only="urgent")}}
        nodes = [running.enter_context(Broker(config)) for _ in range(2)]
        sensors = [running.enter_context(RawClient.connected(node.port, f"sensor{node.port}")) for node in nodes]
        server.stop()
        for sensor in sensors:
            sensor.send(packets.publish("cold/box", b"-20"))
        wait_until(lambda: len(senders_of("No message is acknowledged")) == 2)
        server.start()
        wait_until(lambda: len(senders_of("accepts messages again")) == 2)
    assert len(set(senders_of("accepts messages again"))) == 2


def test_the_tasks_of_a_node_start_again(server, monkeypatch, task_failures):
    planted = {
        "connection to the NATS servers": "highway.jetstream.connection.Connection._watch",
        "retention": "highway.jetstream.retention.StreamReaper._check_regularly",
        "watch the lease": "highway.broker.cluster.node.ClusterPeers._tick",
        "watch the topics of the cluster": "highway.server.reloader.Reloader._watch_cluster",
        "counters of the nodes": "highway.server.http.cluster.nodes.OtherNodes.keep_counting",
    }
    monkeypatch.setattr("highway.tasks.FIRST_PAUSE_S", 0.05)
    for target in planted.values():
        monkeypatch.setattr(target, lambda *_: 1 / 0)
    with Broker({"storage": storage_of(server)}):
        wait_until(lambda: all([name for name, _ in task_failures].count(one) > 1 for one in planted))
    assert {name for name, _ in task_failures} == set(planted)
    task_failures.clear()
