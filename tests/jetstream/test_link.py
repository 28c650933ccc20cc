"""The connection to the servers, and their limits."""

import asyncio
import json
import random
from contextlib import suppress
from types import SimpleNamespace

import pytest

from highway.errors import RecordTooLargeError, StorageError
from highway.foundations.log_lines import hide_credentials
from highway.jetstream import connection, link as link_module
from highway.jetstream.access import NO_FILES
from highway.jetstream.errors import UnavailableError
from highway.jetstream.link import Link
from highway.jetstream.servers import Servers, holders_of
from highway.storage import Durability, LogSettings
from tests.harness.broker_process import free_port
from tests.harness.fault_proxy import FaultProxy
from tests.harness.timing import PATIENCE_S
from tests.jetstream.server import NatsServer

ACCOUNT = "accounts { a { jetstream { max_file: %s }, users: [{user: a, password: a}] } }\nno_auth_user: a"


def refusal_of(node, log, payload):
    results = []
    node.append(log, payload)
    node.storage.after(Durability.BALANCED, results.append)
    node.run_until(lambda: results)
    return str(results[0])


def test_a_node_leaves_a_connection_that_is_silent(node, monkeypatch):
    monkeypatch.setattr(connection, "SILENT_S", 1)
    node.close()
    with FaultProxy(node.server.port) as proxy:
        node.url = f"nats://127.0.0.1:{proxy.port}"
        node.reopen()
        proxy.strand()
        node.store("a", b"0")
        assert node.contents("a") == {0: b"0"}
        node.close()


@pytest.fixture
def lone_server():
    """One of three servers, which doesn't reach the others."""
    ports = [free_port() for _ in range(3)]
    server = NatsServer(cluster_port=ports[0], cluster_ports=ports)
    yield server
    server.end()


def test_a_node_leaves_a_server_that_answers_but_has_no_quorum(node, lone_server, monkeypatch):
    monkeypatch.setattr(connection.random, "sample", lambda servers, _: servers)
    monkeypatch.setattr(connection, "_PING_S", 0.1)
    monkeypatch.setattr(link_module, "ANSWER_S", 0.2)

    async def store():
        link = await Link.open([lone_server.url, node.server.url])
        try:
            assert link.connection._client.connected_url.port == lone_server.port
            link.connection.stored_at -= connection.SILENT_S
            while True:
                with suppress(UnavailableError):
                    return await link.store("$KV.HW_cluster.test", b"")
                await asyncio.sleep(0.01)
        finally:
            await link.close()

    assert node.complete(asyncio.wait_for(store(), PATIENCE_S))


def test_neither_a_server_without_a_quorum_nor_the_same_one_is_better(node, lone_server, monkeypatch):
    monkeypatch.setattr(connection, "_PING_S", 0.1)
    for url in (lone_server.url, node.server.url):
        assert not node.complete(node.storage.link.connection._if_better(url))


def test_a_node_connects_again_after_an_error_that_ends_the_client_library(node):
    node.storage.link.connection._client._transport.write(b"NONSENSE\r\n")
    node.store("a", b"0")
    assert node.storage.link.connection.reconnects == 1


def test_each_message_near_the_limit_is_stored_or_refused_without_ending_the_connection(node):
    refused = []
    for less in (700, 600, 400, 120, 90):
        try:
            node.store("a", random.Random(less).randbytes((1 << 20) - less))
        except RecordTooLargeError:
            refused.append(less)
    assert refused == [400, 120, 90]
    assert node.storage.link.connection.reconnects == 0


def test_appends_are_joined_only_up_to_the_limit_of_the_servers(node):
    node.close()
    node.server.restart_with("max_payload: 16KB")
    node.reopen()
    payloads = [random.Random(number).randbytes(5000) for number in range(20)]
    for payload in payloads:
        node.append("a", payload)
    node.settle()
    assert list(node.contents("a").values()) == payloads


def test_a_log_that_the_servers_refuse_fails_alone_until_its_settings_are_corrected(node, monkeypatch):
    monkeypatch.setattr(
        "highway.jetstream.log.StreamLog._settings", lambda log: {"max_bytes": log.settings.retention_bytes or -1}
    )
    node.storage.change_logs([LogSettings("video", retention_bytes=1 << 60)])
    assert "insufficient storage" in refusal_of(node, "video", b"0")
    with pytest.raises(StorageError, match="log video can't be stored"):
        node.append("video", b"1")
    node.append("a", b"0")
    node.complete(node.storage.settle())
    assert node.log("a").high_watermark == 1
    node.storage.change_logs([LogSettings("video")])
    node.run_until(lambda: node.log("video").fault is None)


def test_a_full_account_is_named_and_the_log_goes_on_after_a_trim(node):
    node.close()
    node.server.restart_with(ACCOUNT % "1MB")
    node.reopen()
    payload = random.Random(1).randbytes(600_000)
    node.store("a", payload)
    assert "the NATS account has no space left" in refusal_of(node, "a", payload)
    node.storage.trim("a", 1, lambda _: None)
    node.run_until(lambda: node.log("a").fault is None)
    assert node.store("a", b"2") == 2


def test_logs_leave_a_reserve_in_the_store_for_the_state(node):
    node.close()
    node.server.restart_with("", store="max_file_store: 1MB")
    node.reopen()
    payload = random.Random(1).randbytes(470_000)
    node.store("a", payload)
    assert "raise its max_file_store" in refusal_of(node, "a", payload)
    node.storage.put([(b"key", b"value")])
    node.complete(node.storage.settle())
    node.kill()
    assert node.reopen().meta.get(b"key") == b"value"


def test_a_server_that_is_too_old_is_refused(node, monkeypatch):
    node.close()
    monkeypatch.setattr(connection, "MIN_VERSION", (9, 1))
    with pytest.raises(StorageError, match=r"has version 2\.\d+ .*needs 9\.1 or later"):
        node.reopen()


def test_a_wrong_password_is_an_error_that_does_not_show_it(node, caplog):
    node.close()
    node.server.restart_with("authorization { user: highway, password: right-word }")
    node.url = node.server.url.replace("//", "//highway:wrong-word@")
    with pytest.raises(StorageError, match="refused the login") as refused:
        node.reopen()
    assert "wrong-word" not in str(refused.value) + caplog.text
    node.url = node.url.replace("wrong", "right")
    node.reopen()


def test_safe_is_refused_if_no_monitor_names_a_server_with_a_replica(node):
    servers = node.storage._servers
    servers.check_sync([(node.server.name, 0)])
    with pytest.raises(StorageError, match="no monitor says that these NATS servers sync: other"):
        servers.check_sync([(node.server.name, 0), ("other", 0)])


def test_a_server_that_runs_after_its_monitor_fell_silent_is_not_known_to_sync(node):
    servers, name = node.storage._servers, node.server.name
    node.server.kill()
    node.complete(servers.ask())

    def check(silent_s):
        stream = {"cluster": {"leader": "other", "replicas": [{"name": name, "active": silent_s * 1e9}]}}
        holders = holders_of(stream, servers._synced_until[name] + 2)
        del holders["other"]
        with suppress(UnavailableError):  # this doesn't refuse messages
            servers.check_sync(holders.items())

    check(silent_s=3)
    with pytest.raises(StorageError, match="no monitor says"):
        check(silent_s=1)


def test_safe_is_refused_while_a_server_that_came_back_has_no_monitor(node):
    node.storage.change_logs([LogSettings("a", Durability.SAFE)])
    ports = node.server._ports

    def restart(monitor_port):
        node.server._ports = ports[0], monitor_port
        node.server.restart_with("")
        node.complete(node.storage._check_servers())

    restart(free_port())
    node.run_until(lambda: node.complete(node.storage._check_servers()) or node.storage.fault)
    with pytest.raises(StorageError, match="no monitor says that these NATS servers sync"):
        node.append("a", b"0")
    restart(ports[1])
    node.store("a", b"0")


def test_servers_that_are_no_longer_advertised_are_not_tried():
    """Containers get a new address with each start, and each silent one would delay a reconnect."""
    link = connection.Connection(["nats://user:word@127.0.0.1:1"], NO_FILES)
    for port in range(2, 6):
        link._client = SimpleNamespace(discovered_servers=[SimpleNamespace(netloc=f"127.0.0.1:{port}")])
        link._add_advertised()
    assert list(link._addresses) == [f"nats://user:word@127.0.0.1:{port}" for port in (5, 1)]


@pytest.mark.parametrize(
    "login", ["secret", "nats://user:a secret", "nats://a/secret", "nats://user@example.org:secret", "NATS://secret"]
)
def test_no_form_of_a_login_is_shown(login):
    shown = hide_credentials(f"{login}@127.0.0.1:4222")
    assert "secret" not in shown
    assert shown.endswith("@127.0.0.1:4222")


def test_a_server_whose_first_page_lacks_its_settings_is_known_to_sync(server, monkeypatch):
    """That happens if a node asks it while it starts, as after a power cut."""
    load = json.load

    def without_settings(answer):
        found = load(answer)
        found.get("jetstream", {}).pop("config", None)
        return found

    monkeypatch.setattr(json, "load", without_settings)
    monitored = Servers([server.monitor])
    asyncio.run(monitored.ask())
    monitored.check_sync([])
    assert monitored.up == {server.monitor: 1}
