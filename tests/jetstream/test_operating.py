"""What an operator sees and what the broker refuses when something is wrong with the servers."""

import json

import pytest

from highway.errors import StorageError
from highway.jetstream import engine as engine_module
from highway.storage import Durability, LogSettings
from tests.bridge.conftest import QUICK, TOPICS, Forwarding
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import request
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.server import NatsServer


@pytest.fixture
def node():
    node = JetStreamHarness()
    yield node
    node.end()


def test_health_and_metrics_say_that_the_servers_do_not_answer_and_since_when(tmp_path):
    server, port = NatsServer(settings="authorization {token: secret}"), free_port()
    url = server.url.replace("//", "//secret@")
    storage = {"engine": "jetstream", "servers": [url], "monitors": [server.monitor], "replicas": 1}
    node = BrokerProcess(tmp_path, storage=storage, http={"port": port}).start()

    def status():
        return json.loads(request(port, "/api/v1/status").body)

    def metrics():
        return dict(
            line.rsplit(" ", 1) for line in request(port, "/metrics").body.decode().splitlines() if line[:1] != "#"
        )

    up = f'highway_nats_server_up{{server="{server.monitor}"}}'
    try:
        publish_all(node.port, "plant/1", [b"1"])
        assert request(port, "/readyz").status == 200
        assert status()["attention"] == []
        assert metrics()[up] == "1.0"
        server.kill()
        wait_until(lambda: metrics()[up] == "0.0")
        wait_until(lambda: request(port, "/readyz").status == 503)
        found = status()
        assert not found["writable"]
        assert "the NATS servers have stored nothing for" in found["fault"]
        assert f"NATS server {server.monitor} has not answered for" in found["attention"][1]["text"]
        node.wait_for_line("ERROR .* nothing is acknowledged .*; more than half of the servers must run")
        server.start()
        node.wait_for_line("the NATS servers store messages again after")
        publish_all(node.port, "plant/1", [b"2"])
        assert request(port, "/readyz").status == 200
        assert metrics()["highway_nats_reconnects_total"] == "1.0"
    finally:
        node.kill()
        server.end()


def test_messages_are_refused_while_a_server_that_came_back_does_not_sync(node, monkeypatch):
    monkeypatch.setattr(engine_module, "_CHECK_S", 0.05)
    node.open([LogSettings("a", Durability.SAFE)])
    node.store("a", b"0")
    server = node.server
    for interval, is_refused in (("2m", True), ("always", False)):
        server.kill()
        server.sync_interval = interval
        server.start()
        node.run_until(lambda is_refused=is_refused: (node.storage.fault is not None) == is_refused)
        if is_refused:
            with pytest.raises(
                StorageError, match=r"acknowledges messages before a sync .*set `sync_interval: always`"
            ):
                node.append("a", b"1")
            assert [str(fault) for fault in node.faults] == [str(node.storage.fault)]
    node.store("a", b"1")
    assert node.contents("a") == {0: b"0", 1: b"1"}


def test_a_deleted_stream_is_reported_and_created_again_with_new_offsets(node, caplog):
    node.open([LogSettings("a", Durability.BALANCED)])
    node.store("a", b"0", b"1")
    node.open_raw(lambda link: link.request("STREAM.DELETE.HW_log-a"))
    offset = node.store("a", b"2")
    assert "stream HW_log-a was deleted on the NATS servers, and its messages are lost" in caplog.text
    assert offset > 1
    assert node.contents("a") == {offset: b"2"}
    node.kill()
    node.reopen()
    assert node.contents("a") == {offset: b"2"}


def test_a_bridge_moves_all_messages_to_a_cluster_and_back(tmp_path):
    """docs/cluster.md describes this instead of a command that copies data directories."""
    payloads = [b"%d" % number for number in range(2_000)]
    server = NatsServer()

    def bridge_to(broker):
        options = {"topics": [{"from": "plant/#", "to": "%t"}], "start": "earliest", "max_hops": 2}
        return {"up": {"addresses": [f"127.0.0.1:{broker.port}"], **options, **QUICK}}

    storage = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    back = Forwarding(tmp_path / "back").process
    cluster = Forwarding(tmp_path / "cluster", storage=storage, bridges=bridge_to(back))
    old = Forwarding(tmp_path / "old")
    brokers = [back, cluster.process, old.process]
    try:
        for broker in brokers:
            broker.start()
        publish_all(old.process.port, "plant/1", payloads)
        old.process.stop()
        old.process.write_config({"topics": TOPICS, "bridges": bridge_to(cluster.process)})
        old.process.start()
        old.wait_until_sent()
        cluster.wait_until_sent()
        for broker in brokers:
            assert [record.payload for record in read_log(broker.port, "plant/#")] == payloads
    finally:
        for broker in brokers:
            if broker.process is not None:
                broker.kill()
        server.end()
