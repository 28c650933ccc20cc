"""An invalid message of the other broker is acknowledged, logged and counted as lost, and holds up no other."""

from types import SimpleNamespace

import pytest

from highway.bridge.handshake import Peer
from highway.bridge.read_ahead import ReadAhead
from highway.broker.recent_losses import recent_losses
from highway.errors import DiskFullError
from highway.foundations.log_lines import _TextFormatter
from highway.mqtt import V5, V311, PubackPacket, PubcompPacket, PubrecPacket, PubrelPacket, encode_publish
from highway.mqtt.client import ClientProtocol
from tests.bridge.commands import in_loop
from tests.bridge.connected_gateway import ConnectedGateway
from tests.bridge.in_process import new_bridge
from tests.bridge.peers import running
from tests.harness.broker_process import free_port
from tests.harness.raw_client5 import RawClient5


class Link:
    """A bridge's connection to a third party, whose packets the test writes."""

    def __init__(self, gateway, bridge, version=V5):
        self.version, self.written = version, []
        self.write = self.written.append
        self.after_round_trip = lambda _: None
        self._gateway, self._bridge = gateway, bridge
        self.inbound = bridge._new_inbound(self, Peer()) if bridge._subscriptions.wanted else None

    def publish(self, topic, packet_id, qos=1, **keys):
        return encode_publish(self.version, topic, b"open", qos=qos, packet_id=packet_id, **keys)

    async def receive(self, *packets):
        async def decoded():
            for packet in ClientProtocol(self.version).receive_data(b"".join(packets)):
                yield packet

        self.packets = decoded()
        await self._bridge._receive(self, None, self.inbound)
        self._gateway.settle()

    @property
    def counts(self):
        """The numbers of stored and lost messages."""
        return self._gateway.storage.logs["other"].log_end_offset, self._bridge.status()["lost"]


async def new_link(gateway, item="valves/# in 1", version=V5, **keys):
    return Link(gateway, await new_bridge(gateway, topics=[item], **keys), version)


@pytest.mark.slow
@pytest.mark.parametrize("version", [V311, V5])
@pytest.mark.parametrize(("qos", "answer"), [(0, None), (1, PubackPacket), (2, PubrecPacket)])
@in_loop
async def test_invalid_messages_are_acknowledged_in_their_turn(gateway, version, qos, answer):
    link = await new_link(gateway, version=version)
    topics = [b"valves/1", b"valves/+", b"", b"valves/\xff", b"valves/2"]
    await link.receive(*(link.publish(topic, number, qos) for number, topic in enumerate(topics, 1)))
    assert link.written == [answer([number]).encode(version) for number in range(1, 6) if qos]
    assert link.counts == (2, 3)


@in_loop
async def test_an_invalid_qos_2_message_is_completed(gateway):
    link = await new_link(gateway)
    await link.receive(link.publish(b"valves/+", 7, qos=2))
    await link.receive(PubrelPacket([7]).encode(V5))
    assert link.written == [PubrecPacket([7]).encode(V5), PubcompPacket([7]).encode(V5)]
    assert (link.inbound.queue._to_acknowledge, link.inbound.queue._acknowledged) == (1, 1)


@in_loop
async def test_an_acknowledged_loss_survives_a_kill(gateway):
    link = await new_link(gateway)
    await link.receive(link.publish(b"valves/+", 1))
    assert link.written
    gateway.kill()
    assert (await new_link(gateway)).counts == (0, 1)
    assert [(loss.name, loss.messages) for loss in recent_losses(gateway.broker.core)] == [("bridge up", 1)]


@in_loop
async def test_a_loss_that_can_not_be_stored_is_not_acknowledged(gateway, monkeypatch):
    link = await new_link(gateway)
    with monkeypatch.context() as patch:
        patch.setattr(type(gateway.storage), "fault", DiskFullError("the disk is full"))
        await link.receive(link.publish(b"valves/+", 1))
    assert (link.written, link.counts) == ([], (0, 0))


@pytest.mark.parametrize("item", [{"direction": "in", "from": "#", "exclude": ["valves/#"]}, "plant/# out 1"])
@in_loop
async def test_an_unwanted_invalid_message_is_no_loss(gateway, item):
    link = await new_link(gateway, item)
    await link.receive(link.publish(b"valves/\0", 1))
    assert (link.written, link.counts) == ([PubackPacket([1]).encode(V5)], (0, 0))


@in_loop
async def test_on_refused_stop_leaves_an_invalid_message_at_the_other_broker(gateway):
    link = await new_link(gateway, on_refused="stop")
    await link.receive(link.publish(b"valves/\xff\n", 1), link.publish(b"valves/2", 2))
    assert (link.written, link.counts) == ([], (0, 0))
    assert (
        link.inbound.stopped == "a message of the other broker on 'valves/\ufffd\\n': ill-formed UTF-8 in a topic name"
    )


@in_loop
async def test_a_new_message_is_not_taken_for_the_copy_of_an_invalid_retained_one(gateway):
    link = await new_link(gateway)
    await link.receive(link.publish(b"valves/1", 1, retain=True))
    link = Link(gateway, link._bridge)
    link.inbound.copies.expect(b"valves/#")
    invalid = link.publish(b"valves/1", 1, retain=True, properties=b"\x08\0\0")
    await link.receive(invalid, link.publish(b"valves/1", 2, retain=True))
    assert link.counts == (2, 1)


def test_the_handshake_keeps_an_invalid_message_that_is_never_resent():
    held = list(ClientProtocol(V311).receive_data(encode_publish(V311, b"#", b"")))
    assert ReadAhead.unrepeated(SimpleNamespace(_held=held)) == held


@in_loop
async def test_the_topic_stays_text_in_the_log(gateway, caplog):
    link = await new_link(gateway)
    await link.receive(link.publish(b"valves/%s\n\x1b[2J\xff", 1))
    (record,) = [record for record in caplog.records if record.name == "highway.bridge"]
    assert _TextFormatter(with_time=False).format(record) == (
        "WARNING highway.bridge: bridge up: message of the other broker lost: it is invalid: "
        r'ill-formed UTF-8 in a topic name topic="valves/%s\n\u001b[2J\\xff"'
    )


@pytest.mark.slow
@in_loop
async def test_mosquitto_completes_an_inherited_backlog_with_an_invalid_message(tmp_path):
    port = free_port()
    with running("mosquitto", tmp_path, port), ConnectedGateway(tmp_path / "gateway", port) as gateway:
        with RawClient5.connected(port, "site7", clean_start=False, session_expiry_interval=600) as earlier:
            earlier.subscribe(("valves/#", 2), subscription_identifier=7)
        with RawClient5.connected(port, "office") as office:
            office.publish("valves/1", b"open", qos=2)
            try:
                office.publish("valves/2", b"open", qos=2, response_topic="")
            except AssertionError, OSError:
                pytest.skip("this mosquitto refuses an empty Response Topic")
            office.publish("valves/3", b"open", qos=2)
        for _ in range(2):
            await gateway.start_bridge(topics=["valves/# in 2"])
            await gateway.connect()
            assert gateway.stored == [("valves/1", b"open"), ("valves/3", b"open")]
            assert (gateway.logins, gateway.bridge.status()["lost"]) == (1, 1)
        await gateway.stop_bridge()
