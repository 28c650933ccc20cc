"""After a gap at the centre, the gateway ends with the centre's retained values."""

import random
from dataclasses import replace
from functools import partial

import pytest

from tests.bridge.commands import ALL, FRESH, PRESS, command, end_session, in_loop, losses, stored
from tests.bridge.conftest import LAYOUTS
from tests.bridge.in_process import CENTRE, Centre, Fetching, delete_everything, fetch, forward, new_bridge, publish
from tests.harness.depth import seeds


def retained(harness):
    return {name.decode(): one.payload for name, one in harness.broker.core.retained.items() if name[:1] != b"$"}


async def miss_changes(gateway, centre, *entries, **settings):
    """Let a gateway get three values, and then miss a change, a deletion and a new value."""
    for topic in ("same", "press/changed", "press/deleted"):
        command(centre, topic, b"old", retain=True)
    await fetch(gateway, centre, *entries, **settings)
    publish(centre, "commands/press/changed", b"new", retain=True)
    command(centre, "press/deleted", b"", retain=True)
    command(centre, "added", b"new", retain=True)
    delete_everything(centre)


@pytest.mark.slow
@pytest.mark.parametrize("centre", LAYOUTS, indirect=True)
@pytest.mark.parametrize("has_ended", [False, True], ids=["session", "no session"])
@pytest.mark.parametrize("entries", [[ALL], [PRESS, ALL]], ids=["one filter", "two filters"])
@in_loop
async def test_changes_and_deletions_arrive_once(gateway, centre, has_ended, entries):
    await miss_changes(gateway, centre, *entries)
    if has_ended:
        end_session(centre)
    for _ in range(2):
        await fetch(gateway, centre, *entries)
        assert retained(gateway) == retained(centre)
        assert sorted(stored(gateway)) == [b"", b"new", b"new", b"old", b"old", b"old"]
    assert not list(gateway.storage.meta.items(b"U/"))


@in_loop
async def test_a_wider_filter_deletes_no_value_that_the_centre_has(gateway, centre):
    command(centre, "press/same", b"old", retain=True)
    await miss_changes(gateway, centre, PRESS)
    end_session(centre)
    await fetch(gateway, centre, ALL)
    assert retained(gateway) == retained(centre)


@in_loop
async def test_only_fetched_values_are_deleted_under_their_names_here(gateway, centre):
    entry = "# in 1 here/ commands/"
    publish(gateway, "here/own", b"own", retain=True)
    await miss_changes(gateway, centre, entry)
    await fetch(gateway, centre, entry)
    assert retained(gateway) == {
        "here/own": b"own",
        "here/same": b"old",
        "here/press/changed": b"new",
        "here/added": b"new",
    }


@in_loop
async def test_a_change_of_the_gateway_that_waits_in_its_backlog_stays(gateway, centre, tmp_path):
    both = "commands/# both 1"
    for topic in ("changed here", "deleted here", "changed there"):
        command(centre, topic, b"old", retain=True)
    bridge = await fetch(gateway, centre, both)
    peer = replace(CENTRE, highway=bridge.positions.memory.peers[bridge.address])
    await forward(gateway, bridge, Centre(tmp_path), peer)  # so nothing waits when the outage begins
    bridge.positions.store()
    command(gateway, "changed here", b"new", retain=True)
    command(gateway, "deleted here", b"", retain=True)
    gateway.restart()
    command(centre, "changed there", b"new", retain=True)
    delete_everything(centre)
    await fetch(gateway, centre, both)
    assert retained(gateway) == {"commands/changed here": b"new", "commands/changed there": b"new"}


@in_loop
async def test_the_values_arrive_if_the_gateway_is_killed_after_the_notice(gateway, centre):
    await miss_changes(gateway, centre, ALL)
    bridge = await new_bridge(gateway, topics=[ALL])
    bridge._subscriptions.tick = lambda *_: None
    connection = Fetching(gateway, bridge, centre)
    await connection.begin()
    connection.end()
    assert losses(bridge) == {"lost": 3}
    assert retained(gateway) != retained(centre)
    gateway.kill()
    await fetch(gateway, centre, ALL)
    assert retained(gateway) == retained(centre)


@in_loop
async def test_a_value_beyond_max_age_does_not_arrive_and_one_that_is_here_stays(gateway, centre):
    await miss_changes(gateway, centre, FRESH)
    assert losses(await fetch(gateway, centre, FRESH)) == {"lost": 3, "expired": 2}
    assert retained(gateway) == {"commands/same": b"old", "commands/press/changed": b"old"}


@in_loop
async def test_a_gateway_that_retains_nothing_gets_no_command_again(gateway, centre):
    await miss_changes(gateway, centre, ALL, retain="drop")
    await fetch(gateway, centre, ALL, retain="drop")
    assert stored(gateway) == [b"old"] * 3


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("centre", LAYOUTS, indirect=True)
@pytest.mark.parametrize("seed", seeds(2))
@in_loop
async def test_after_random_faults_each_command_has_come_once_or_is_counted(gateway, centre, seed):
    rng, sent = random.Random(seed), []
    entries = rng.choice([[ALL], [PRESS, ALL], ["commands/# in 0"]])

    def send():
        topic, retain = rng.choice(["commands/a", "commands/b", "commands/press/a"]), rng.random() < 0.5
        payload = b"" if retain and rng.random() < 0.3 else b"%d" % len(sent)
        sent.append(payload)
        publish(centre, topic, payload, qos=rng.randrange(2), packet_id=1, retain=retain)
        centre.advance(0.01)

    await fetch(gateway, centre, *entries)
    for _ in range(6):
        connection = Fetching(gateway, await new_bridge(gateway, topics=entries), centre)
        if rng.random() < 0.7:
            await connection.begin()
            send()
            await connection.flow()
        for _ in range(rng.randrange(3)):
            send()
        connection.end()
        for fault in rng.choices([send, centre.restart, gateway.kill, partial(end_session, centre)], k=2):
            fault()
        if rng.random() < 0.3:
            delete_everything(centre)
    lost = losses(await fetch(gateway, centre, *entries)).get("lost", 0)
    arrived = [payload for payload in stored(gateway) if payload]
    assert retained(gateway) == retained(centre)
    assert len(arrived) == len(set(arrived))
    assert len(set(sent) - {b"", *arrived}) <= lost
