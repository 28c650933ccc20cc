"""The centre ends up with the retained values of the gateway, also if their messages were never sent."""

import asyncio
from dataclasses import replace

import pytest

from tests.bridge.in_process import CENTRE, Centre, delete_everything, forward, new_bridge, publish, settled


@pytest.fixture
def centre(tmp_path_factory):
    return Centre(tmp_path_factory.mktemp("centre"))


def retained(harness):
    values = harness.broker.core.retained
    return {name: values[name].payload for name in values.find(b"p/#")}


def seek_to_latest(gateway, bridge):
    for track in bridge.positions.logs.values():
        bridge.positions.seek(track, track.source.end)


CAUSES = {
    "retention": ({}, lambda gateway, _: delete_everything(gateway)),
    "max_age": ({"topics": [{"from": "#", "max_age": "1m"}]}, lambda gateway, _: gateway.advance(61)),
    "seek": ({}, seek_to_latest),
    "start": ({"start": "latest"}, lambda *_: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("cause", CAUSES)
def test_new_values_and_deletions_arrive_although_their_messages_do_not(gateway, centre, cause, restarts):
    settings, lose = CAUSES[cause]

    async def run():
        bridge = await new_bridge(gateway, **settings)
        for topic in ("p/changed", "p/deleted", "p/same"):
            publish(gateway, topic, b"old", retain=True)
        await forward(gateway, bridge, centre)
        assert len(centre.office.payloads()) == 3
        publish(gateway, "p/changed", b"between", b"new", retain=True)
        publish(gateway, "p/deleted", b"", retain=True)
        lose(gateway, bridge)
        if restarts:
            await bridge.close()
            gateway.restart()
            bridge = await new_bridge(gateway, **settings)
        before = bridge.counters.acknowledged
        for _ in range(2):
            await forward(gateway, bridge, centre)
            assert bridge.counters.acknowledged - before == 2

    asyncio.run(run())
    assert retained(centre) == retained(gateway) == {b"p/changed": b"new", b"p/same": b"old"}
    assert sorted(centre.office.payloads()) == [b"", b"new"]
    assert len(list(gateway.storage.meta.items(b"R/up\0"))) == 2


def test_a_value_that_expires_unsent_takes_its_predecessor_with_it(gateway, centre):
    async def run():
        bridge = await new_bridge(gateway)
        publish(gateway, "p/gate", b"closed", retain=True)
        await forward(gateway, bridge, centre)
        publish(gateway, "p/gate", b"open", retain=True, message_expiry_interval=1)
        gateway.advance(2)
        await forward(gateway, bridge, centre)

    asyncio.run(run())
    assert retained(centre) == {}


def test_a_wider_filter_brings_the_values_of_the_new_topics(gateway, centre):
    async def run():
        publish(gateway, "p/a", b"1", retain=True)
        publish(gateway, "p/b", b"2", retain=True)
        for topic_filter in ("p/a", "p/#"):
            await forward(gateway, bridge := await new_bridge(gateway, topics=[{"from": topic_filter}]), centre)
            await bridge.close()

    asyncio.run(run())
    assert (retained(centre), centre.office.payloads()) == (retained(gateway), [b"1", b"2"])


def test_the_first_address_gets_the_values_that_went_to_the_second(gateway, centre, tmp_path):
    async def run():
        bridge = await new_bridge(gateway, addresses=["first:1", "second:1"])
        for bridge.address, other, payload in (("first:1", centre, b"1"), ("second:1", Centre(tmp_path), b"2")):
            publish(gateway, "p/a", payload, retain=True)
            await forward(gateway, bridge, other, replace(CENTRE, highway=bridge.address))
        bridge.address = "first:1"
        await forward(gateway, bridge, centre, replace(CENTRE, highway=bridge.address))

    asyncio.run(run())
    assert retained(centre) == {b"p/a": b"2"}


@pytest.mark.slow
@pytest.mark.parametrize("expiry", [{}, {"message_expiry_interval": 9000}], ids=["lasting", "expiring"])
@pytest.mark.parametrize("cause", [*CAUSES, "filter", "address", "upgrade"])
def test_a_value_that_has_arrived_never_replaces_a_newer_one_of_the_centre(gateway, centre, cause, expiry):
    settings, lose = CAUSES.get(cause, CAUSES["retention"])
    changes = {"filter": {"topics": ["p/# out 1", "q out 1"]}, "address": {"addresses": ["other:1"]}}

    async def run():
        bridge = await new_bridge(gateway, **settings)
        publish(gateway, "p/a", b"old", retain=True, **expiry)
        await forward(gateway, bridge, centre)
        publish(centre, "p/a", b"new", retain=True)
        await bridge.close()
        if cause == "upgrade":
            gateway.broker.core.store([(key, None) for key, _ in gateway.storage.meta.items(b"R/")])
        gateway.restart()
        bridge = await new_bridge(gateway, **settings, **changes.get(cause, {}))
        publish(gateway, "p/b", b"left out", retain=True)
        lose(gateway, bridge)
        await forward(gateway, bridge, centre)

    asyncio.run(run())
    assert retained(centre) == {b"p/a": b"new", b"p/b": b"left out"}


@pytest.mark.slow
@pytest.mark.parametrize("last", [b"3", b""], ids=["value", "deletion"])
def test_a_value_that_is_a_dead_letter_comes_only_from_its_log(gateway, centre, last):
    async def run():
        bridge = await new_bridge(gateway)
        publish(gateway, "p/a", b"1", retain=True)
        await forward(gateway, bridge, centre)
        publish(gateway, "p/a", b"2", last, retain=True)
        (track,) = bridge.positions.logs.values()
        seek_to_latest(gateway, bridge)
        for offset in (1, 2):
            track.refusals.dead_letters.add(offset, "refused")
        await bridge.close()
        gateway.restart()
        bridge = await new_bridge(gateway, topics=["p/# out 1"])
        await forward(gateway, bridge, centre)
        assert centre.office.payloads() == [b"1"]
        await settled(gateway, bridge.retry())
        await forward(gateway, bridge, centre)

    asyncio.run(run())
    assert centre.office.payloads() == [b"2", last]


def test_a_new_name_brings_the_values_again(gateway, centre):
    async def run():
        publish(gateway, "a", b"1", retain=True)
        for name in ("p/old/%t", "p/new/%t"):
            await forward(gateway, bridge := await new_bridge(gateway, topics=[{"from": "a", "to": name}]), centre)
            await bridge.close()

    asyncio.run(run())
    assert retained(centre) == {b"p/old/a": b"1", b"p/new/a": b"1"}
