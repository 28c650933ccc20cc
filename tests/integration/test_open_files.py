"""With few open files allowed, the broker refuses connections so that existing ones and the storage keep working."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import packets
from tests.harness.broker_process import PROGRAM, BrokerProcess, free_port
from tests.harness.http import request
from tests.harness.raw_client import PUBACK, RawClient
from tests.harness.web_socket import WebSocket

OPEN_FILES = 256
REFUSED = "limit of open files"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    broker = BrokerProcess(tmp_path)
    broker.program = ["sh", "-c", f'ulimit -n {OPEN_FILES} && exec "$@"', "sh", *PROGRAM]
    broker.http_port, broker.web_port = free_port(), free_port()
    listeners = {
        "local": {"bind": "127.0.0.1", "port": broker.port},
        "web": {"bind": "127.0.0.1", "port": broker.web_port, "websocket": "/mqtt"},
    }
    # Each topic gets its own log, with its own files.
    topics = [{"topic": "#", "log": "all", "durability": "SAFE", "per_topic": True}]
    http, storage = {"port": broker.http_port}, {"checkpoint_interval": "100ms"}
    broker.write_config({"topics": topics, "listeners": listeners, "http": http, "storage": storage})
    yield broker.start()
    if broker.process is not None:
        broker.kill()


def fill(broker: BrokerProcess) -> list[RawClient]:
    """Open more connections of each kind than allowed; return the clients that could log in."""
    for _ in range(OPEN_FILES // 4):
        RawClient(broker.http_port)
    for _ in range(OPEN_FILES):
        RawClient(broker.port)
    clients = []
    for number in range(OPEN_FILES):
        client = RawClient(broker.web_port if number % 2 else broker.port)
        with contextlib.suppress(AssertionError, OSError):
            if number % 2:
                client.socket = WebSocket(client.socket)  # type: ignore[assignment]
            client.login(f"client-{number}")
            clients.append(client)
    return clients


def publish(client: RawClient, topic: str) -> None:
    client.send(packets.publish(topic, b"x", qos=1, packet_id=1))
    client.expect(PUBACK)


def test_connections_are_refused_while_there_are_still_files_for_the_storage(broker: BrokerProcess) -> None:
    clients = fill(broker)
    assert OPEN_FILES // 4 < len(clients) < OPEN_FILES
    for number, client in enumerate(clients):
        publish(client, f"t/{number}")
    assert request(broker.data / "admin.sock", "/api/v1/status").json()["writable"]
    broker.wait_for_line(REFUSED)
    assert len(broker.lines(REFUSED)) == 1, "repeated refusals must be counted in one line"
    for client in clients[::2]:
        client.disconnect()
    with broker.client("late") as late:
        publish(late, "t/late")
    for client in clients[1::2]:
        publish(client, "t/0")
    assert broker.lines("ERROR|free some space|Traceback") == []
    assert broker.stop() == 0
    assert len(broker.lines(f"{REFUSED}.*repeated=.* since=")) == 1
