"""Several nodes as an operator sees them: settings, bridges, commands and backups."""

import json

from tests.harness.broker_process import free_port, wait_until
from tests.harness.commands import highway
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import Events, ask
from tests.harness.publisher import publish_all
from tests.jetstream.processes import ENTRY, storage_of
from tests.jetstream.server import NatsServer
from tests.releases.stored import Receivers


def test_only_a_reload_shortens_the_retention_and_it_does_so_at_all_nodes(new_node):
    first = new_node().start()
    stale = new_node(topics=[ENTRY | {"durability": "BALANCED", "retention": "1h"}])
    first.stop()
    stale.start().wait_for_line("the topic entries of the file differ from those of the cluster")
    assert ask(stale, "logs/plant").items() >= {"retention": "7d", "durability": "SAFE"}.items()
    first.start()
    stale.reload(topics=[ENTRY | {"retention": "2d"}, {"topic": "new/#", "log": "new"}])
    first.wait_for_line("the topic entries of another node are in force")
    assert ask(first, "logs/plant")["retention"] == "2d"
    with first.client("reader") as reader:
        reader.subscribe(("new/#", 1))
        publish_all(stale.port, "new/1", [b"1"])
        assert reader.message().payload == b"1"


def test_a_bridge_runs_on_one_node_and_continues_on_another(new_node):
    central = new_node(storage={}).start()
    bridges = {"up": {"addresses": [f"127.0.0.1:{central.port}"], "topics": [{"from": "plant/#", "to": "%t"}]}}
    active, standby = (new_node(bridges=bridges).start() for _ in range(2))
    with central.client("reader") as reader:
        reader.subscribe(("plant/#", 1))
        publish_all(standby.port, "plant/1", [b"1"])
        assert reader.message().payload == b"1"
        assert [bridge["state"] for bridge in ask(standby, "bridges")] == ["connected"]
        active.stop()
        publish_all(standby.port, "plant/1", [b"2"])
        assert reader.message().payload == b"2"
    assert not central.lines("taken over")


def test_a_sink_continues_on_another_node_with_what_its_killed_node_had_not_written(new_node, tmp_path):
    receivers = Receivers(tmp_path / "receivers")
    active, standby = (new_node(sinks=receivers.settings["sinks"]).start() for _ in range(2))
    with active.client("sensor") as sensor:
        sensor.publish("a/out", b"out-1")  # the database is still down
    active.kill()
    with receivers.running(), standby.client("sensor") as sensor:  # its move ends the wait for the lease
        sensor.publish("a/out", b"out-2")
        wait_until(lambda: b"out-2" in receivers.sunk)
    assert receivers.sunk == [b"out-1", b"out-2"]


def test_commands_and_the_dashboard_cover_all_nodes(new_node):
    port = free_port()
    one, two = new_node().start(), new_node(http={"port": port}).start()
    with one.client("pump/1", clean=False) as pump, two.client("valve"):
        pump.subscribe(("plant/#", 1))
        assert {session["client"] for session in ask(two, "sessions")} == {"pump/1", "valve"}
        assert len(ask(two, "sessions?limit=1")) == 1
        assert ask(two, "status").items() >= {"nodes": 2, "clients_connected": 2}.items()
        with Events(port, "/api/v1/events") as events:
            state = dict(events.next() for _ in range(3))["state"]
        assert [reader["reader"] for reader in state["readers"]] == ["pump/1"]
        assert two.run("sessions", "drop", "pump/1").code == 0
        pump.expect_closed()
    assert ask(two, "sessions/pump%2F1")["status"] == 404
    one.kill()
    assert ask(two, "sessions/pump%2F1")["status"] == 503
    assert "node" in [item["kind"] for item in ask(two, "status")["attention"]]


def test_a_stuck_device_is_seen_and_freed_at_another_node(new_node):
    one, two = new_node().start(), new_node().start()
    with one.client("pump", clean=False) as pump:
        pump.subscribe(("plant/#", 1))
        pump.disconnect()
    publish_all(one.port, "plant/pump", [b"too large", b"start"])
    for _ in range(3):
        with one.client("pump", clean=False) as pump:
            pump.read_packet()
    wait_until(lambda: b"9 bytes on 'plant/pump'" in two.run("status").out)
    assert [row["payload_bytes"] for row in ask(two, "sessions/pump")["waiting"]] == [9, 5]
    assert b"skipped 9 bytes on 'plant/pump'" in two.run("sessions", "skip", "pump").out
    one.kill()
    with two.client("pump", clean=False) as pump:
        assert pump.message().payload == b"start"


def test_a_running_cluster_is_exported_backed_up_and_restored_on_other_servers(new_node, tmp_path, request):
    node = new_node().start()
    with node.client("sleeper", clean=False) as client:
        client.subscribe(("plant/#", 1))
        client.disconnect()
    publish_all(node.port, "plant/1", [b"a", b"b", b"c"])
    exported = node.run("export", "jsonl", "plant", "--from", "1")
    rows = map(json.loads, exported.out.splitlines())
    assert [(row["offset"], row["payload"]) for row in rows] == [(1, "b"), (2, "c")], exported.err
    assert node.run("export", "jsonl", "plant/1", "--from", "1").out == exported.out
    assert highway("backup", "create", tmp_path / "backup", "-c", node.config).code == 0
    assert highway("backup", "verify", tmp_path / "backup").code == 0
    server = NatsServer()
    request.addfinalizer(server.end)
    restored = new_node(storage=storage_of(server))
    ran = highway("backup", "restore", tmp_path / "backup", "-c", restored.config)
    assert ran.code == 0, ran.err
    publish_all(restored.start().port, "plant/1", [b"d"])
    with restored.client("sleeper", clean=False) as client:
        assert [message.payload for message in client.messages(4)] == [b"a", b"b", b"c", b"d"]
    assert not list(tmp_path.rglob("highway-copy-*"))


def test_a_gateway_continues_at_its_bookmark_on_another_node(new_node):
    first, second = new_node().start(), new_node().start()
    addresses = [f"127.0.0.1:{node.port}" for node in (first, second)]
    bridge = {"addresses": addresses, "topics": ["commands/# in 1"], "client_id": "site7", "backoff": "20ms..100ms"}
    first.client("office").publish("commands/a", b"retained", retain=True)
    gateway = new_node(storage={}, bridges={"up": bridge}).start()
    with gateway.client("machine", clean=False) as machine:
        machine.subscribe(("commands/#", 1))
        assert machine.message().payload == b"retained"
    gateway.stop()
    publish_all(first.port, "commands/b", [b"1", b"2"])
    first.stop()
    second.client("site7").close()  # ends the session
    with gateway.start().client("machine", clean=False) as machine:
        assert [machine.message().payload for _ in range(2)] == [b"1", b"2"]


def test_commands_with_qos_0_on_a_dead_link_come_from_another_node(new_node):
    first, second = new_node().start(), new_node().start()
    with FaultProxy(first.port) as proxy:
        addresses = [f"127.0.0.1:{port}" for port in (proxy.port, second.port)]
        bridge = {"addresses": addresses, "topics": ["commands/# in 1", "plant/# out 1"], "backoff": "20ms..100ms"}
        first.client("office").publish("commands/a", b"retained", retain=True)
        gateway = new_node(storage={}, bridges={"up": bridge}).start()
        with gateway.client("machine") as machine, first.client("office") as office:
            office.subscribe(("plant/#", 0))
            machine.subscribe(("commands/#", 0))
            assert machine.message().payload == b"retained"
            for payload in (b"1", b"2"):  # the second has a short stamp
                machine.publish("plant/a", payload)
                assert office.message().payload == payload
            proxy.stall()
            office.subscribe(("commands/b", 0))
            office.publish("commands/b", b"on the link", qos=0)
            office.message()
            proxy.refuse()
            office.publish("commands/b", b"later")
            assert [machine.message().payload for _ in range(2)] == [b"on the link", b"later"]
