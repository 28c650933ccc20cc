"""A cluster keeps its sessions, and stays cheap, when it is old and its stores are full."""

import ast
import asyncio
import importlib
import inspect
import itertools
import pkgutil
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from highway.broker import Broker
from highway.broker.publishing import requests
from highway.broker.publishing.large_tables import LargeTables
from highway.errors import StorageError
from highway.foundations.stored_keys import PRODUCER
from highway.jetstream import JetStream, checkpoints, connection
from highway.jetstream.link import Link
from highway.server.engines import EarlyLoad
from highway.server.health import census as census_module
from highway.server.health.census import Census, Depth
from tests.harness import packets, packets5
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.broker_process import ROOT
from tests.jetstream.nodes import SESSION, take_over
from tests.jetstream.short_periods import PERIODS

PACKAGES = ("highway.jetstream", "highway.broker.cluster", "highway.server.cluster", "highway.server.http.cluster")
FAR = 1100  # more than a backlog holds


def long_periods_in(module):
    """Yield the constants of a minute or more. They are read from the source, because the harness changes some."""
    for parent in ast.walk(ast.parse(inspect.getsource(module))):
        for statement in parent.body if isinstance(parent, ast.Module | ast.ClassDef) else ():
            name = ast.unparse(statement.targets[0]) if isinstance(statement, ast.Assign) else ""
            minute = {"s": 60, "ms": 60_000}.get(name.lower().rpartition("_")[2])
            if minute and "_PER_" not in name and eval(ast.unparse(statement.value), vars(module)) >= minute:
                yield f"{module.__name__}:{getattr(parent, 'name', '')}.{name}".replace(":.", ":")


def test_every_long_period_is_shortened_in_tests_and_listed_in_the_readme():
    found = set()
    for package in PACKAGES:
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}."):
            found.update(long_periods_in(importlib.import_module(module.name)))
    assert found == set(PERIODS)
    readme = (ROOT / "highway/jetstream/README.md").read_text("utf-8")
    assert [name for name in found if f"`{name.partition(':')[2]}`" not in readme] == []


# Purges.


def test_only_the_link_sends_purges():
    senders = [path.name for path in (ROOT / "highway").rglob("*.py") if "STREAM.PURGE" in path.read_text("utf-8")]
    assert senders == ["link.py"]


@pytest.mark.parametrize(
    ("limits", "sent"),
    [
        ({"below": 0}, []),
        ({"below": 1}, []),
        ({"below": 1, "subject": "a"}, []),
        ({"below": 2}, [{"seq": 2}]),
        ({"below": 2, "subject": "a"}, [{"seq": 2, "filter": "a"}]),
        ({"subject": "a"}, [{"filter": "a"}]),
    ],
)
def test_a_purge_of_nothing_is_not_sent(limits, sent):
    link = AsyncMock()
    asyncio.run(Link.purge(link, "HW_state", **limits))
    assert [call.args[1] for call in link.request.call_args_list] == sent


def test_a_purge_without_a_limit_is_an_error():
    with pytest.raises(ValueError, match="needs a sequence number or a subject"):
        asyncio.run(Link.purge(AsyncMock(), "HW_state"))


def test_a_half_written_checkpoint_keeps_the_whole_state(pair, monkeypatch):
    one, other = pair
    other.connect5("sensor", **SESSION)
    other.engine.complete(other.storage._checkpoints.clients._append(b"the first part"))
    one.follow()
    monkeypatch.setattr(checkpoints, "_FOLLOWED_S", -1)
    one.storage.link.request = request = AsyncMock(wraps=one.storage.link.request)
    one.engine.complete(one.storage.copy_state())
    assert "STREAM.PURGE.HW_state" not in [call.args[0] for call in request.call_args_list]


@pytest.mark.parametrize(("version", "warnings"), [((2, 14, 0), 1), ((2, 14, 1), 1), ((2, 14, 2), 0), ((2, 15, 0), 0)])
def test_servers_with_the_fault_in_purges_get_one_warning(caplog, version, warnings):
    connection._warn_of_version.cache_clear()
    for server in "abca":
        connection._check_version(server, version)
    assert caplog.text.count("2.15.4 or later") == warnings


def test_an_earlier_server_is_refused():
    with pytest.raises(StorageError, match=r"has version 2\.12"):
        connection._check_version("a", (2, 12, 9))


# A starting node.


def produce(client, producer, sequence=1, payload=b"1", **options):
    properties = [("highway-producer", producer), ("highway-sequence", str(sequence))]
    client.send(packets5.publish(f"plant/{producer}", payload, user_property=properties, **options))


def contents(tables):
    retained = tables.retained
    messages = [retained.messages.get(b"plant/" + name) for name in (b"kept", b"replaced", b"cleared", b"added")]
    return messages, retained.size_bytes, set(retained._expiry_ms), dict(tables.producers._last)


@pytest.mark.parametrize("steps", [0, 1, 4, 99])
def test_changes_during_the_load_reach_the_tables(pair, steps):
    running, starting = pair
    plant = running.connect5("plant")
    for name in "kept", "replaced", "cleared":
        produce(plant, name, retain=True, message_expiry_interval=600)
    starting.follow()
    tables = LargeTables(starting.storage)
    list(itertools.islice(tables.steps, steps))
    for name, payload in ("replaced", b"longer"), ("cleared", b""), ("added", b"2"):
        produce(plant, name, 2, payload, retain=True)
    starting.follow()
    tables.finish()

    fresh = LargeTables(starting.storage)
    fresh.finish()
    assert contents(tables) == contents(fresh)
    assert [message and message.payload for message in contents(tables)[0]] == [b"1", b"longer", None, b"2"]


def test_a_node_loads_its_tables_before_it_is_a_member(pair, monkeypatch):
    running, starting = pair
    produce(running.connect5("plant"), "kept", retain=True)
    early = EarlyLoad()

    async def before_join(engine):
        await early.load(engine)
        assert not engine._checkpoints.clients.exists, "joining writes the first checkpoint"
        assert len(early.tables.retained.messages) == len(early.tables.producers._last) == 1

    monkeypatch.setattr(JetStream, "open", partial(JetStream.open, before_join=before_join))
    starting.engine.close()
    storage = starting.engine.open()
    broker = Broker(
        starting.settings, storage, starting.scheduler, starting.clock, EveryoneAuthenticator(), tables=early.tables
    )
    assert broker.core.retained is early.tables.retained.messages


# Producers.


def producers_at(node):
    node.follow()
    in_memory = set(node.broker.dispatcher.producers._last)
    assert in_memory == {key for key, _ in node.storage.meta.items(PRODUCER)}
    return {key.rpartition(b"\0")[2].decode() for key in in_memory}


def test_a_node_keeps_the_producer_that_is_active_at_another_node(pair, monkeypatch):
    monkeypatch.setattr(requests, "MAX_PRODUCERS", 3)
    gateway, jobs = pair[0].connect5("gateway"), pair[1].connect5("jobs")
    for number in range(6):
        produce(gateway, "gateway", number)
        pair[1].follow()
        produce(jobs, f"job{number}")
        assert "gateway" in producers_at(pair[0])
    assert producers_at(pair[0]) == producers_at(pair[1]) == {"gateway", "job4", "job5"}


def test_nodes_that_evict_the_same_producer_return_to_the_limit(pair, monkeypatch):
    monkeypatch.setattr(requests, "MAX_PRODUCERS", 3)
    clients = [node.connect5(f"c{index}") for index, node in enumerate(pair)]
    for number in range(10):
        for index, client in enumerate(clients):
            produce(client, f"job{index}-{number}")
        assert max(len(producers_at(node)) for node in pair) <= 4
    produce(clients[0], "last")
    assert [len(producers_at(node)) for node in pair] == [3, 3]


# The expiry of sessions.


def test_the_expiry_counts_from_the_takeover_until_the_next_login(pair):
    oldest, dying = pair
    dying.connect5("pod", **SESSION)
    dying.engine.kill()
    take_over(oldest, dying)
    taken_ms = oldest.broker.sessions["pod"].since_ms
    oldest.kill()
    assert oldest.broker.sessions["pod"].since_ms == taken_ms

    oldest.connect5("pod", **SESSION)
    oldest.kill()
    restarted_ms = oldest.broker.core.started_ms
    assert oldest.broker.sessions["pod"].since_ms == restarted_ms
    oldest.run_timers()
    oldest.kill()
    assert oldest.broker.sessions["pod"].since_ms == restarted_ms


# Health checks.


@pytest.mark.parametrize(("topic_filter", "is_behind"), [("reading", True), ("command", False)])
def test_a_node_without_online_subscribers_scans_its_log_once(pair, monkeypatch, topic_filter, is_behind):
    quiet, busy = pair
    monkeypatch.setattr(census_module, "FAR_BEHIND", FAR)
    monkeypatch.setattr(census_module, "FIRST_SLICE_S", 60)
    quiet.connect("absent", clean=False).send(packets.subscribe(1, (topic_filter, 1))).drop()
    plant, census = busy.connect("plant"), Census(quiet.broker)
    refill = quiet.broker.router.refills.refill = Mock(wraps=quiet.broker.router.refills.refill)
    for _ in range(3):
        plant.send(packets.publish("reading", b"1") * FAR)
        quiet.follow()
        census.start(Depth.PROBLEMS)
        quiet.settle()
        assert bool(census.far_behind()) == is_behind
    assert refill.call_count == 1
    assert quiet.broker.logs.feeds["all"]._needs_records() != is_behind
