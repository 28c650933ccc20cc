"""A node stores messages only in logs that the other nodes know, even if its reload can't change the cluster's entries."""

import asyncio
import json
import socket
from contextlib import suppress

import pytest

from highway.errors import ReloadRefusedError, StorageError
from tests.harness.broker_process import free_port
from tests.jetstream.entry_site import Site

pytestmark = pytest.mark.slow

PUMPS = {"topic": "pumps/#", "log": "pumps"}
VALVES = {"topic": "valves/#", "log": "valves"}


@pytest.fixture
def site(server, tmp_path, monkeypatch):
    """A site whose nodes learn of new entries only in `follow` and at the end of a reload."""
    monkeypatch.setattr("highway.server.reloader.CLUSTER_INTERVAL_S", 3600)
    return Site(server, tmp_path, monkeypatch)


def store_valve(node):
    log = node.reloader.broker.logs.find(b"valves/1").log
    log.append([b"valves/1"], [0], [b""], [b"open"])


async def messages_at(node):
    await node.follow()
    await node.storage.cluster.refresh()
    return {name: log.totals().records for name, log in node.storage.logs.items() if log.totals().records}


def fail_once(site, node, monkeypatch, *, is_stored):
    """Kill the NATS server just before or after it stores the node's next entries. No reply reaches the node."""
    bucket = node.storage.cluster._bucket
    put = bucket.put

    async def put_and_fail(*arguments):
        monkeypatch.setattr(bucket, "put", put)
        if is_stored:
            await put(*arguments)
        site.server.kill()
        try:
            with monkeypatch.context() as patch:
                patch.setattr("highway.jetstream.link.ANSWER_S", 0.1)
                return await put(*arguments)
        finally:
            site.server.start()

    monkeypatch.setattr(bucket, "put", put_and_fail)


async def reconnected(*nodes):
    for node in nodes:
        await asyncio.wait_for(wait_until_current(node), 60)


async def wait_until_current(node):
    while True:
        with suppress(StorageError):
            return await node.storage.link.describe("HW_state")
        await asyncio.sleep(0.05)


def test_simultaneous_reloads_hide_no_message(site):
    async def steps(one, two):
        one.write(PUMPS)
        await one.reloader.reload()
        two.write(VALVES)
        two.reloader.on_new_entries = lambda: store_valve(two)
        with suppress(ReloadRefusedError):
            await two.reloader.reload()
        await two.follow()
        await two.storage.settle()
        assert await messages_at(one) == await messages_at(two) == {"other": 1}

    site.run(steps)


def test_the_later_of_two_simultaneous_reloads_changes_nothing_and_can_be_repeated(site):
    async def steps(one, two):
        one.write(retention="8d")
        await one.reloader.reload()
        two.write(retention="9d")
        path, port = two.reloader.source.path, free_port()
        listeners = {"extra": {"bind": "127.0.0.1", "port": port}}
        path.write_text(json.dumps(json.loads(path.read_text()) | {"listeners": listeners}))
        before = two.reloader.settings
        with pytest.raises(ReloadRefusedError, match="another node has just changed"):
            await two.reloader.reload()
        assert two.reloader.settings is before
        with pytest.raises(ConnectionRefusedError), socket.socket() as probe:
            probe.connect(("127.0.0.1", port))
        assert await two.days() == 8
        two.write(retention="9d")
        await two.reloader.reload()
        assert await one.days() == 9

    site.run(steps)


def test_simultaneous_reloads_with_the_same_entries_both_succeed(site):
    async def steps(one, two):
        for node in one, two:
            node.write(VALVES, retention="9d")
            await node.reloader.reload()
        assert (await one.days(), await two.days()) == (9, 9)

    site.run(steps)


@pytest.mark.parametrize(("is_stored", "log"), [(False, "other"), (True, "valves")])
def test_an_outage_during_a_reload_hides_no_message(site, monkeypatch, is_stored, log):
    async def steps(one, two):
        fail_once(site, two, monkeypatch, is_stored=is_stored)
        two.write(VALVES)
        with pytest.raises(StorageError, match="topic entries"):
            await two.reloader.reload()
        await reconnected(one, two)
        await two.follow()
        store_valve(two)
        await two.storage.settle()
        assert await messages_at(one) == await messages_at(two) == {log: 1}

    site.run(steps)


def test_a_full_store_refuses_a_new_log_but_accepts_a_reload_that_frees_space(site):
    async def fill(node):
        await node.storage.link.create_stream({"name": "filler", "subjects": ["filler"], "storage": "file"})
        for size in 1 << 18, 1 << 12, 1 << 6:
            with suppress(StorageError):
                while True:
                    await node.storage.link.store("filler", bytes(size))

    async def steps(one, two):
        await fill(one)
        one.write(VALVES)
        with pytest.raises(StorageError, match="topic entries can't be stored"):
            await one.reloader.reload()
        assert "valves" not in one.storage.logs
        one.write()
        await one.reloader.reload()
        one.write(retention="1d")
        await one.reloader.reload(allow_trim=True)
        assert one.storage.logs["plant"].settings.retention_ms == 86_400_000
        await one.storage.link.request("STREAM.DELETE.filler")
        assert (await one.days(), await two.days()) == (1, 1)

    account = "accounts { site { jetstream { max_file: 1MB }, users: [{ user: node }] } }\nno_auth_user: node"
    site.server.restart_with(account)
    site.run(steps)
