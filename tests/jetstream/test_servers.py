"""When a NATS server counts as down, and which errors of the NATS client are logged."""

import asyncio
import logging

import pytest
from nats.errors import Error as NatsError, SlowConsumerError, UnexpectedEOF

from highway.jetstream import servers as servers_module
from highway.jetstream.connection import _log_error
from highway.jetstream.monitors import MonitorClient
from highway.jetstream.servers import Servers
from tests.harness.clock import ManualClock

NAMES = {"http://a": "nats-1", "http://b": "nats-2", "http://c": "nats-3"}
STORE = {"config": {"max_storage": 1 << 30}, "stats": {"storage": 0}}
ALL_UP = dict.fromkeys(NAMES, 1)


@pytest.fixture
def poll(monkeypatch):
    """Return a function that polls every two seconds, while the monitors in `names` answer."""
    clock, servers = ManualClock(), Servers(list(NAMES))
    monkeypatch.setattr(servers_module, "time", clock)

    def poll(times, absent=(), names=NAMES):
        answers = {monitor: {"name": name, **STORE} for monitor, name in names.items()}
        monkeypatch.setattr(MonitorClient, "ask", lambda _, monitor: answers.get(monitor))
        for _ in range(times):
            clock.advance(2)
            asyncio.run(servers.ask())
            servers.check_replicas(absent)
        return servers

    return poll


def test_a_replica_that_is_absent_during_an_election_is_no_failure(poll, caplog):
    for _ in range(3):
        assert poll(2, ["nats-2", "nats-3"]).up == ALL_UP
        poll(1)
    assert caplog.messages == []


def test_a_server_that_answers_is_down_while_its_replica_stays_absent(poll, caplog):
    assert poll(10, ["nats-3"]).up == ALL_UP | {"http://c": 0}
    assert poll(10).up == ALL_UP
    failure, recovery = caplog.messages
    assert "doesn't store its replicas: nats-3" in failure
    assert "no longer missing from its streams: nats-3" in recovery


def test_a_server_that_was_replaced_under_another_name_stays_down(poll, caplog):
    assert poll(10, ["nats-3"], NAMES | {"http://c": "new"}).up == ALL_UP | {"nats-3": 0}
    assert "server_name" in caplog.text


def test_a_dead_server_is_reported_once_and_hides_no_other_failure(poll):
    servers = poll(10, ["nats-2", "nats-3"], {"http://a": "nats-1", "http://b": "nats-2"})
    assert servers.up == {"http://a": 1, "http://b": 0, "http://c": 0}
    assert servers.silent().keys() == {"nats-2", "http://c"}


@pytest.mark.parametrize(
    ("error", "level"),
    [
        (NatsError("nats: permissions violation for publish"), logging.ERROR),
        (SlowConsumerError("hw.stored", "", 1, None), logging.WARNING),
        (UnexpectedEOF(), logging.DEBUG),
        (ConnectionRefusedError(), logging.DEBUG),
    ],
)
def test_only_errors_that_leave_the_connection_open_need_their_own_line(error, level, caplog):
    with caplog.at_level(logging.DEBUG, "highway.jetstream.connection"):
        asyncio.run(_log_error(error))
    assert [record.levelno for record in caplog.records] == [level]


def test_a_failed_callback_is_a_warning_without_the_message(node, caplog):
    connection = node.storage.link.connection

    async def decode(message):
        message.data.decode()

    async def send():
        await connection.subscribe("hw.test", decode)
        async with connection.request("test", 15) as client:
            await client.publish("hw.test", b"secret\xff")

    node.complete(send())
    node.run_until(lambda: "UnicodeDecodeError" in caplog.text)
    assert "secret" not in caplog.text
