"""A bridge keeps the order of a topic that has moved to another log."""

import asyncio
import random
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.storage import Durability
from tests.bridge.in_process import Centre, forward, new_bridge, publish
from tests.bridge.moved_topics import LOGS, move
from tests.broker.harness import BrokerHarness
from tests.harness.depth import seeds


@pytest.fixture
def centre(tmp_path_factory):
    return Centre(tmp_path_factory.mktemp("centre"))


def deny(centre, *topic_names):
    rules = [AclRule(False, frozenset([Permission.PUBLISH]), name) for name in topic_names]
    centre.broker.reconfigure(replace(centre.settings, acl=(*rules, AclRule(True, frozenset(Permission), b"#"))))


def probe(bridge):
    for track in bridge.positions.tracks:
        track.retry.probe()


def test_a_moved_topic_waits_behind_its_refused_messages_and_holds_up_no_other(tmp_path, centre):
    gateway = BrokerHarness(tmp_path, LOGS)

    async def run():
        publish(gateway, "p/denied", b"1", b"2")
        deny(centre, b"p/denied")
        await forward(gateway, bridge := await new_bridge(gateway), centre)
        deny(centre)
        move(gateway, b"p/#", "a")
        publish(gateway, "p/denied", b"3")
        publish(gateway, "p/other", b"goes on")
        await forward(gateway, bridge, centre)
        assert centre.office.payloads() == [b"goes on"]
        await bridge.close()
        gateway.restart()
        bridge = await new_bridge(gateway)
        for _ in range(2):
            await forward(gateway, bridge, centre)
            probe(bridge)
        assert centre.office.payloads() == [b"1", b"2", b"3"]

    asyncio.run(run())


def test_a_topic_that_was_never_in_a_delayed_log_does_not_wait_for_it(tmp_path, centre):
    logs = ((b"p/alarm", "alarm", Durability.FAST), (b"p/#", "late", Durability.FAST), *LOGS)
    gateway = BrokerHarness(tmp_path, logs, delays={"late": 60_000})

    async def run():
        publish(gateway, "p/price", b"delayed")
        entries = tuple(entry for entry in gateway.settings.entries if entry.log != "late")
        gateway.broker.reconfigure(replace(gateway.settings, entries=entries))
        publish(gateway, "p/alarm", b"goes on")
        await forward(gateway, await new_bridge(gateway), centre)
        assert centre.office.payloads() == [b"goes on"]

    asyncio.run(run())


def test_a_delay_of_the_former_log_holds_up_only_the_moved_topic(tmp_path, centre):
    gateway = BrokerHarness(tmp_path, LOGS, delays={"other": 60_000})

    async def run():
        publish(gateway, "p/a", b"1")
        move(gateway, b"p/a", "a")
        publish(gateway, "p/a", b"2")
        publish(gateway, "unused/a", b"goes on")
        await forward(gateway, bridge := await new_bridge(gateway), centre)
        assert centre.office.payloads() == [b"goes on"]
        gateway.advance(61)
        for _ in range(2):
            await forward(gateway, bridge, centre)
            probe(bridge)
        assert centre.office.payloads() == [b"1", b"2"]

    asyncio.run(run())


def test_with_live_first_new_messages_overtake_the_backlog_of_both_logs(tmp_path, centre, monkeypatch):
    monkeypatch.setattr("highway.forwarding.positions.MIN_BACKLOG", 1)
    gateway = BrokerHarness(tmp_path, LOGS)

    async def run():
        bridge = await new_bridge(gateway, live_first=True)
        publish(gateway, "p", b"1", b"2", retain=True)
        move(gateway, b"p", "a")
        publish(gateway, "p", b"3", b"4", retain=True)
        await bridge.positions.look_for_logs()
        bridge.positions.put_live_first()
        publish(gateway, "p", b"5", retain=True)
        await forward(gateway, bridge, centre)

    asyncio.run(run())
    assert (b"".join(centre.office.payloads()), centre.broker.core.retained[b"p"].payload) == (b"51234", b"5")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_topics_that_move_back_and_forth_arrive_in_order(tmp_path, centre, seed):
    gateway, chance = BrokerHarness(tmp_path, LOGS), random.Random(seed)
    topics, published = ("p/a", "p/b", "q"), []

    async def run():
        bridge = await new_bridge(gateway, max_inflight=chance.choice([3, 2000]))
        for _ in range(20):
            move(gateway, chance.choice([b"p/#", b"p/a", b"q"]), chance.choice("ab"))
            for topic in chance.choices(topics, k=5):
                published.append((topic, b"%d" % len(published)))
                publish(gateway, *published[-1])
            if chance.random() < 0.3:
                deny(centre, *(topic.encode() for topic in topics if chance.random() < 0.3))
                probe(bridge)
                await forward(gateway, bridge, centre)
        deny(centre)
        for _ in range(20):
            probe(bridge)
            await forward(gateway, bridge, centre)

    asyncio.run(run())
    arrived = [(message.topic, message.payload) for message in centre.office.messages()]
    assert sorted(arrived, key=lambda one: one[0]) == sorted(published, key=lambda one: one[0])
