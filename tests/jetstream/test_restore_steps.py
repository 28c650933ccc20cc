"""The steps of "Restore a cluster" in docs/restore.md, with a gateway whose link was down during the backup."""

import csv
import json

from tests.harness.broker_process import PROGRAM, free_port, wait_until
from tests.harness.commands import output_of
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer

ENTRIES = [{"topic": "plant/#", "log": "plant"}]


def test_a_restored_cluster_gets_each_reading_of_a_gateway_once(new_node, tmp_path, request):
    def measure(numbers):
        publish_all(gateway.port, "plant/meter", [b"%d" % number for number in numbers])

    def stored():
        wait_until(lambda: ask(gateway, "bridges/central")["lag_records"] == 0)
        lines = output_of("export", "jsonl", "plant", "-c", node.config).splitlines()
        return sorted(int(json.loads(line)["payload"]) for line in lines)

    node = new_node(topics=ENTRIES).start()
    with FaultProxy(node.port) as link:
        bridge = {"addresses": [f"127.0.0.1:{link.port}"], "topics": ["plant/# out 1"], "backoff": "100ms"}
        gateway = new_node(storage={}, topics=ENTRIES, bridges={"central": bridge}).start()
        measure(range(10))
        assert stored() == list(range(10))
        link.refuse()
        measure(range(10, 20))
        output_of("backup", "create", tmp_path / "backup", "-c", node.config)
        link.flow()
        assert stored() == list(range(20))
        node.stop()
        measure(range(20, 25))

        server = NatsServer()
        request.addfinalizer(server.end)
        node.write_config({"topics": ENTRIES, "storage": storage_of(server)})
        output_of("backup", "restore", tmp_path / "backup", "-c", node.config)
        exported = output_of("export", "csv", "plant/#", "--from", "-1", "-c", node.config)
        (newest,) = csv.DictReader(exported.decode().splitlines())
        assert newest["payload"] == "9"
        private = ["--listen", f"127.0.0.1:{free_port()}", "--no-http", "--isolated"]
        node.program = ["sh", "-c", f'exec "$@" {" ".join(private)}', "sh", *PROGRAM]
        node.start()
        node.program = PROGRAM
        output_of("mailbox", "withdraw", "#", "--apply", "-c", node.config)
        node.stop()
        node.start()
        since = f"@{int(newest['time_ms']) - 1}"
        output_of("bridge", "seek", "central", "--to", since, "-c", gateway.config)
        assert stored() == list(range(25))
