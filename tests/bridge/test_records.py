"""What a bridge remembers outlasts restarts and retention, and stays right on a copy of the gateway."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from highway.forwarding.policy import SendFailure
from tests.bridge.in_process import CENTRE, Centre, delete_everything, forward, new_bridge, publish, settled
from tests.broker.harness import BrokerHarness


@pytest.fixture
def centre(tmp_path_factory):
    return Centre(tmp_path_factory.mktemp("centre"))


def test_dead_letters_are_lost_when_retention_deletes_them(gateway, centre):
    async def run():
        bridge = await new_bridge(gateway)
        publish(gateway, "photo", bytes(2000), bytes(2000), b"small")
        await forward(gateway, bridge, centre, replace(CENTRE, max_packet_bytes=1000))
        assert (bridge.dead_letter_count, bridge.results()["lost"]) == (2, 0)
        delete_everything(gateway)
        await settled(gateway, bridge.tick())
        for _ in range(2):
            gateway.kill()
            status = (await new_bridge(gateway)).status()
            assert (status["set_aside"], status["skipped"], status["lost"]) == (0, 2, 2)

    asyncio.run(run())


def test_a_loss_is_stored_with_the_position_behind_it_and_never_without(gateway):
    async def run():
        positions = (await new_bridge(gateway)).positions
        publish(gateway, "a", b"0", b"1", b"2")
        (track,) = positions.logs.values()
        (reader,) = track.ranges
        await reader.read(1)
        reader.hold("on its way", 0)
        delete_everything(gateway)
        track.count_deleted()
        positions.store()
        gateway.kill()
        positions = (await new_bridge(gateway)).positions
        assert positions.lost == 3
        publish(gateway, "a", b"3")
        delete_everything(gateway)
        positions.tracks[0].count_deleted()
        await settled(gateway, positions.store_durably(positions.logs))
        gateway.kill()
        assert (await new_bridge(gateway)).positions.lost == 4

    asyncio.run(run())


def test_refused_messages_of_a_log_that_was_removed_while_the_bridge_was_away_are_lost(gateway):
    async def run():
        positions = (await new_bridge(gateway)).positions
        track = positions.tracks[0]
        track.source.name = "plant/gone"
        track.refusals.refuse(0, b"gone", SendFailure.UNFIT, "too large")
        track.refusals.refuse(1, b"gone", SendFailure.CORRECTABLE, "denied")
        positions.close()
        for _ in range(2):
            gateway.restart()
            assert (await new_bridge(gateway)).positions.lost == 2

    asyncio.run(run())


def test_a_copy_with_another_client_id_repeats_no_old_reading_and_has_all_new_ones_stored(gateway, centre, tmp_path):
    async def run():
        await new_bridge(gateway)
        publish(gateway, "a", b"old")
        gateway.restart()
        copy = BrokerHarness(shutil.copytree(gateway.directory, tmp_path / "copy"))
        for harness, name in ((gateway, "up-data"), (copy, "second")):
            bridge = await new_bridge(harness, client_id=name)
            harness.advance(1)
            publish(harness, "a", name.encode())
            await forward(harness, bridge, centre)
        copy.restart()
        bridge = await new_bridge(copy, client_id="third")
        bridge.positions.seek(bridge.positions.tracks[0], 0)
        await forward(copy, bridge, centre)

    asyncio.run(run())
    assert centre.office.payloads() == [b"old", b"up-data", b"second"]
