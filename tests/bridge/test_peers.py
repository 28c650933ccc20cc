"""The bridge as an MQTT client of mosquitto, nats-server and amqtt, and Highway as the centre of mosquitto's bridge."""

import asyncio
import socket
import ssl

import pytest

from highway.bridge.connection import BridgeConnection
from highway.mqtt import PINGREQ, V5, encode_publish
from tests.bridge.device import publish
from tests.bridge.messages import numbers
from tests.bridge.peers import running
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.fake_broker import FakeBroker
from tests.harness.fault_proxy import FaultProxy
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow


def subscriber(port, *topic_filters, qos=0):
    client = RawClient.connected(port, "subscriber")
    client.subscribe(*((topic_filter, qos) for topic_filter in topic_filters))
    return client


def payloads(client, count):
    return [message.payload for message in client.messages(count)]


@pytest.mark.parametrize("make", ["nats-server", "amqtt"])
def test_a_broker_without_the_bridge_bit_gets_readings_and_sends_commands(new_gateway, tmp_path, make):
    port = free_port()
    with running(make, tmp_path, port):
        office = subscriber(port, "plant/a", "state/site7")
        topics = ["plant/# out 1", "commands/# in 1"]
        gateway = new_gateway(port, protocol="3.1.1", topics=topics, state_topic="state/site7", ack_timeout="20s")
        assert (office.message().topic, gateway.status()["error"]) == ("state/site7", None)
        machine = subscriber(gateway.process.port, "commands/#")
        publish(gateway, *numbers(20))
        assert payloads(office, 20) == numbers(20)
        office.publish("commands/valve", b"close")
        assert machine.message().payload == b"close"


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_a_mosquitto_gateway_gets_no_echo_and_keeps_retained_settings(tmp_path, version):
    port = free_port()
    with BrokerProcess(tmp_path) as central:
        lines = f"connection up\naddress 127.0.0.1:{central.port}\nbridge_protocol_version {version}\ntopic # both 1"
        office = subscriber(central.port, "toggle")
        office.publish("setting", b"20", retain=True)
        with running("mosquitto", tmp_path, port, lines):
            machine = subscriber(port, "#")
            assert machine.message().payload == b"20"
            machine.publish("toggle", b"on")
            assert office.message().payload == b"on"
            office.publish("setting", b"21", retain=True)
            assert payloads(machine, 2) == [b"on", b"21"]
            assert subscriber(port, "setting").message().payload == b"21"


def test_the_bridge_keeps_to_the_limits_in_the_connack(new_gateway, tmp_path):
    port = free_port()
    limits = "max_qos 0\nretain_available false\nmax_packet_size 300"
    with running("mosquitto", tmp_path, port, limits):
        office = subscriber(port, "site7/#")
        gateway = new_gateway(port)
        with gateway.process.client("device") as device:
            for payload in (b"first", bytes(300), bytes(200)):
                device.publish("plant/a", payload, retain=True)
        assert payloads(office, 2) == [b"first", bytes(200)]
        assert gateway.wait_until_sent()["set_aside"] == 1
        assert not gateway.process.lines("next attempt")


@pytest.mark.parametrize(("limit", "protocol"), [("message_size_limit 1000", 5), ("max_packet_size 1000", "3.1.1")])
def test_a_message_above_a_limit_that_was_not_announced_is_a_dead_letter(new_gateway, tmp_path, limit, protocol):
    port = free_port()
    with running("mosquitto", tmp_path, port, limit):
        office = subscriber(port, "site7/#")
        gateway = new_gateway(port, protocol=protocol)
        publish(gateway, bytes(20_000), b"next")
        assert office.message().payload == b"next"
        assert gateway.wait_until_sent()["set_aside"] == 1


def test_a_link_that_breaks_within_a_large_message_is_no_refusal(new_gateway):
    with FakeBroker() as other, FaultProxy(other.port) as proxy:
        proxy.max_bytes = 2000
        gateway = new_gateway(proxy.port, protocol="3.1.1", backoff="10ms")
        publish(gateway, b"first", bytes(3000), b"last")
        wait_until(lambda: proxy.connections > 20)
        proxy.max_bytes = 4000  # enough for the message, but not for the pings
        assert gateway.wait_until_sent()["skipped"] == 0
        assert list(dict.fromkeys(other.received)) == [b"first", bytes(3000), b"last"]


@pytest.mark.parametrize(("answer", "protocol"), [("close", "3.1.1"), ("not authorized", 5)])
def test_a_topic_that_closes_each_connection_waits_and_the_others_go_on(new_gateway, answer, protocol):
    with FakeBroker(lambda payload: 0 if payload == b"allowed" else answer) as other:
        gateway = new_gateway(other.port, protocol=protocol, backoff="10ms")
        publish(gateway, *numbers(100))
        gateway.process.client("device").publish("plant/b", b"allowed")
        status = gateway.wait_for(lambda status: status["acknowledged"])
        assert status["waiting"] + status["set_aside"] == 100
        assert status["waiting"] > (90 if answer == "close" else 99)
        other.answer = lambda _: 0
        gateway.command("retry", "up")
        assert gateway.wait_until_sent()["acknowledged"] == 101


def test_a_mosquitto_that_has_lost_its_state_gets_the_retained_messages_once(new_gateway, tmp_path):
    port = free_port()
    with FaultProxy(port) as proxy:
        with running("mosquitto", tmp_path, port):
            gateway = new_gateway(proxy.port)
            device = gateway.process.client("device")
            device.publish("plant/sent", b"sent", retain=True)
            gateway.wait_until_sent()
            proxy.refuse()
        device.publish("plant/unsent", b"unsent", retain=True)
        with running("mosquitto", tmp_path, port):
            office = subscriber(port, "site7/#")
            proxy.flow()
            assert sorted(payloads(office, 2)) == [b"sent", b"unsent"]
            gateway.wait_until_sent()
            proxy.cut()
            device.publish("plant/a", b"after a reset")
            gateway.wait_until_sent()
            assert [message.payload for message in office.waiting_messages()] == [b"after a reset"]


def test_the_bridge_returns_to_the_first_address_after_a_reset(new_gateway):
    with FakeBroker() as first, FakeBroker() as backup, FaultProxy(first.port) as proxy:
        gateway = new_gateway(0, addresses=[f"127.0.0.1:{proxy.port}", f"127.0.0.1:{backup.port}"])
        for payload in numbers(3):
            gateway.wait_until_sent()
            proxy.cut()
            publish(gateway, payload)
        gateway.wait_until_sent()
        assert (first.received, backup.connections) == (numbers(3), 0)


def test_the_bridge_pings_as_often_as_the_other_broker_demands(new_gateway):
    with FakeBroker(server_keep_alive=1, wildcard_subscription_available=0) as other:
        gateway = new_gateway(other.port, keepalive="1h", topics=["commands/# in 1"])
        wait_until(lambda: other.pings)
        assert gateway.status()["error"].endswith("'commands/#': wildcard subscriptions not supported")


@pytest.mark.parametrize("is_paused", [False, True])
def test_the_bridge_pings_while_it_only_receives_and_while_it_does_not_read(is_paused):
    async def run():
        near, far = socket.socketpair()
        connection = BridgeConnection(V5, *await asyncio.open_connection(sock=near), None)
        reader, writer = await asyncio.open_connection(sock=far)
        if is_paused:
            connection.pause_reading()
        pinging = asyncio.create_task(connection.keep_alive(0.02))
        pings = asyncio.create_task(reader.readexactly(5 * len(PINGREQ)))
        while not is_paused and not pings.done():
            writer.write(encode_publish(V5, b"a", b""))
            await anext(connection.packets)
        assert await pings == 5 * PINGREQ
        pinging.cancel()
        connection.abort("done")
        writer.close()

    asyncio.run(asyncio.wait_for(run(), PATIENCE_S))


def test_the_bridge_names_its_protocol_in_the_tls_handshake(new_gateway, tmp_path):
    authority = Authority(tmp_path)
    files = authority.server()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certfile, files.keyfile)
    context.set_alpn_protocols(["x-amzn-mqtt-ca"])
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        new_gateway(server.getsockname()[1], tls={"cafile": str(authority.cafile), "alpn": "x-amzn-mqtt-ca"})
        with context.wrap_socket(server.accept()[0], server_side=True) as connection:
            assert connection.selected_alpn_protocol() == "x-amzn-mqtt-ca"
