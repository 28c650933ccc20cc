"""The centre ends up with the retained values of the gateway, also if their messages were never sent."""

import asyncio

import pytest

from tests.bridge.in_process import Centre, delete_everything, forward, new_bridge, publish
from tests.broker.harness import BrokerHarness


@pytest.fixture
def gateway(tmp_path_factory):
    return BrokerHarness(tmp_path_factory.mktemp("gateway"))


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
            assert bridge.counters.acknowledged - before == (3 if restarts or cause == "seek" else 2)
        assert not bridge.positions.memory.owes_retained

    asyncio.run(run())
    assert retained(centre) == retained(gateway) == {b"p/changed": b"new", b"p/same": b"old"}
    assert sorted(centre.office.payloads()) == [b"", b"new"]
    assert len(list(gateway.storage.meta.items(b"R/"))) == 2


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
            await forward(gateway, bridge, other)
        bridge.address = "first:1"
        await forward(gateway, bridge, centre)

    asyncio.run(run())
    assert retained(centre) == {b"p/a": b"2"}
