"""A message counts as a repetition only if it is known to be stored."""

import asyncio
from types import SimpleNamespace

from highway.bridge.handshake import Peer
from highway.bridge.messages import Encoder, Identities
from highway.bridge.outbound import Outbound
from highway.bridge.remote_values import RemoteValues
from highway.bridge.send_rate import SendPace
from highway.broker.extensions.generations import Generations
from highway.broker.extensions.replay_requests import user_property
from highway.config.forwarders.bridges import BridgeSection
from highway.forwarding.filter_periods import Selector
from highway.forwarding.forwarder import ForwarderCounters
from highway.forwarding.positions import Positions
from highway.mqtt import V5, PubackPacket, PublishPacket, publish_first_byte
from tests.bridge.in_process import new_hops, new_inbound
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5
from tests.harness.timing import PATIENCE_S

CENTRE = Peer(highway="first")


def test_two_bridges_store_the_same_command_under_each_of_their_names(tmp_path):
    harness = BrokerHarness(tmp_path)
    device = harness.connect5("device")
    device.subscribe(("#", 0))
    other = SimpleNamespace(version=V5, write=lambda _: None)
    origin = user_property("highway-origin", "first 7 1 0")
    for name, prefix in (("a", "east/"), ("b", "west/"), ("c", "west/")):
        section = BridgeSection(addresses=["central:1883"], topics=[f'stop in 1 {prefix} ""'])
        inbound = new_inbound(harness, name, section, other, ForwarderCounters(), CENTRE)
        inbound.publish(PublishPacket(b"stop", publish_first_byte(1), b"", packet_id=1, properties=origin))
        harness.settle()
    assert [message.topic for message in device.messages()] == ["east/stop", "west/stop"]


async def forward(gateway, positions, link):
    """Send all that the gateway has to send through `link`, a client of the centre."""
    section = BridgeSection(addresses=["central:1"], topics=["# out 1"])
    encoder = Encoder(gateway.broker.core, section, CENTRE, "bridge up ", new_hops(gateway, "up", section, CENTRE))
    identities = Identities(Generations(gateway.storage, "old"), "up", positions)

    async def answer():
        for ack in link.acks():
            outbound.acknowledged(PubackPacket([ack.packet_id], ack.reason_code))
        if not positions.tracks[0].lag:
            outbound.stopped = "done"

    connection = SimpleNamespace(version=V5, write=link.send, drain=answer)
    outbound = Outbound(
        gateway.storage,
        section,
        positions,
        ForwarderCounters(),
        connection,
        CENTRE,
        encoder,
        identities,
        RemoteValues(positions, "up", []),
        SendPace(2000, 30),
    )
    await asyncio.wait_for(outbound.run(), PATIENCE_S)


def test_a_seek_makes_dead_letters_of_what_an_earlier_release_may_have_skipped(tmp_path_factory):
    gateway, centre = (BrokerHarness(tmp_path_factory.mktemp(name)) for name in ("gateway", "centre"))
    link = centre.connect5("up", user_property=[("bridge", "2"), ("bridge", "3")])
    # That release skipped denied messages, which left more gaps than the centre remembers.
    for sequence in range(10, 6000, 200):
        identity = [("producer", "up/old/other/0"), ("sequence", str(sequence))]
        link.send(packets5.publish("allowed", b"", qos=1, packet_id=1, user_property=identity)).take()
    gateway.connect("device").send(packets.publish("denied", b"1") + packets.publish("denied", b"2"))
    gateway.storage.put([(b"b/up", b'{"created_ms": 0, "is_paused": false, "subscriptions": []}')])
    gateway.advance(1)
    office = centre.connect5("office")
    office.subscribe(("denied", 0))

    async def seek_and_retry():
        positions = Positions(gateway.broker, "up", [Selector(b"#")], from_earliest=True)
        await positions.look_for_logs()
        (track,) = positions.tracks
        positions.seek(track, 0)
        await forward(gateway, positions, link)
        assert [run[:2] for run in track.refusals.dead_letters.runs()] == [(0, 1)]
        track.refusals.dead_letters.move_to(track.refusals.waiting)
        track.retry.send_everything()
        await forward(gateway, positions, link)

    asyncio.run(seek_and_retry())
    assert office.payloads() == [b"1", b"2"]
