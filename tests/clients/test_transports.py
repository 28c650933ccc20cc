"""Every client with every transport and version that it supports.

Each client subscribes at QoS 2, gets a retained message, publishes at every QoS and receives its own messages. One of
them is larger than a TLS record and a usual WebSocket frame. mqtt.js also disconnects and gets its missed messages.
"""

import asyncio
import contextlib
import json
import os
import queue
import shutil
import ssl
import subprocess
import sys
import threading
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import aiomqtt
import gmqtt
import pytest
from amqtt.client import MQTTClient as AmqttClient
from paho.mqtt import client as paho, enums as paho_enums

from tests.clients.conftest import CLIENTS, Endpoint
from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.guides import ROOT, table_rows
from tests.harness.mosquitto import mosquitto_pub, mosquitto_sub, needs_mosquitto
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

TRANSPORTS = ["tcp", "tls", "ws", "wss"]
SOCKETS = ["tcp", "tls"]  # for clients without WebSocket support
VERSIONS = [4, 5]
ALL_VERSIONS = [3, *VERSIONS]
VERSION_NAMES = {3: "3.1", 4: "3.1.1", 5: "5"}
QOS = [0, 1, 2]
LARGE = bytes(range(256)) * 300
OLD_AIOMQTT = CLIENTS / "python_modules" / "old_aiomqtt"


class ReceivedMessage(NamedTuple):
    """A message as the client reports it."""

    topic: str
    payload: bytes
    qos: int
    retain: bool


def expected(base: str) -> list[ReceivedMessage]:
    return [
        ReceivedMessage(f"{base}/kept", b"retained", 1, True),
        *(ReceivedMessage(f"{base}/live", b"%d" % qos, qos, False) for qos in QOS),
        ReceivedMessage(f"{base}/large", LARGE, 1, False),
    ]


def check(got: list[ReceivedMessage], base: str) -> None:
    # A client may deliver a QoS 2 message when its PUBREL arrives, after later messages.
    assert sorted(got) == sorted(expected(base))


def messages(base: str) -> list[tuple[str, bytes, int]]:
    return [(got.topic, got.payload, got.qos) for got in expected(base)[1:]]


@pytest.mark.parametrize("version", ALL_VERSIONS)
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_paho_works_over_each_transport(endpoints: dict[str, Endpoint], transport: str, version: int) -> None:
    endpoint, base = endpoints[transport], f"{transport}/paho{version}"
    client = paho.Client(
        paho_enums.CallbackAPIVersion.VERSION2,
        client_id=base,
        protocol=paho_enums.MQTTProtocolVersion(version),
        transport="websockets" if endpoint.websocket else "tcp",
    )
    if endpoint.tls:
        client.tls_set(ca_certs=endpoint.cafile)
    received: queue.Queue[ReceivedMessage] = queue.Queue()
    client.on_message = lambda _client, _data, m: received.put(ReceivedMessage(m.topic, m.payload, m.qos, m.retain))
    client.connect("localhost", endpoint.port)
    client.loop_start()
    try:
        wait_until(client.is_connected, what="CONNACK")
        client.publish(f"{base}/kept", b"retained", 1, retain=True).wait_for_publish(PATIENCE_S)
        client.subscribe(f"{base}/#", 2)
        got = [received.get(timeout=PATIENCE_S)]
        for topic, payload, qos in messages(base):
            client.publish(topic, payload, qos)
        check(got + [received.get(timeout=PATIENCE_S) for _ in messages(base)], base)
        assert received.empty()
    finally:
        client.disconnect()
        client.loop_stop()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_aiomqtt_works_over_each_transport(endpoints: dict[str, Endpoint], transport: str, version: int) -> None:
    endpoint, base = endpoints[transport], f"{transport}/aiomqtt{version}"

    async def exchange() -> list[ReceivedMessage]:
        got: list[ReceivedMessage] = []
        async with aiomqtt.Client(
            "localhost",
            endpoint.port,
            identifier=base,
            protocol=aiomqtt.ProtocolVersion(version),
            transport="websockets" if endpoint.websocket else "tcp",
            tls_context=endpoint.context,
        ) as client:
            await client.publish(f"{base}/kept", b"retained", qos=1, retain=True)
            await client.subscribe(f"{base}/#", qos=2)
            async for message in client.messages:
                if not got:
                    for topic, payload, qos in messages(base):
                        await client.publish(topic, payload, qos=qos)
                assert isinstance(message.payload, bytes)
                got.append(ReceivedMessage(str(message.topic), message.payload, message.qos, message.retain))
                if len(got) == len(expected(base)):
                    break
        return got

    check(asyncio.run(asyncio.wait_for(exchange(), PATIENCE_S)), base)


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("transport", SOCKETS)
def test_gmqtt_works_over_each_transport(endpoints: dict[str, Endpoint], transport: str, version: int) -> None:
    endpoint, base = endpoints[transport], f"{transport}/gmqtt{version}"

    async def exchange() -> list[ReceivedMessage]:
        received: asyncio.Queue[ReceivedMessage] = asyncio.Queue()
        client = gmqtt.Client(base)

        def on_message(_client: Any, topic: str, payload: bytes, qos: int, found: dict[str, Any]) -> int:
            received.put_nowait(ReceivedMessage(topic, payload, qos, bool(found["retain"])))
            return 0

        client.on_message = on_message
        await client.connect("localhost", endpoint.port, ssl=endpoint.context or False, version=version)
        client.publish(f"{base}/kept", b"retained", qos=1, retain=True)
        client.subscribe(f"{base}/#", qos=2)
        got = [await received.get()]
        for topic, payload, qos in messages(base):
            client.publish(topic, payload, qos=qos)
        got += [await received.get() for _ in messages(base)]
        with contextlib.suppress(ssl.SSLError):  # asyncio raises it if acknowledgements arrive while it closes
            await client.disconnect()
        return got

    check(asyncio.run(asyncio.wait_for(exchange(), PATIENCE_S)), base)


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_amqtt_works_over_each_transport(endpoints: dict[str, Endpoint], transport: str) -> None:
    endpoint, base = endpoints[transport], f"{transport}/amqtt4"

    async def exchange() -> list[ReceivedMessage]:
        client = AmqttClient(client_id=base, config={"auto_reconnect": False})
        await client.connect(endpoint.url, cafile=endpoint.cafile if endpoint.tls else None)
        try:
            await client.publish(f"{base}/kept", b"retained", qos=1, retain=True)
            await client.subscribe([(f"{base}/#", 2)])
            got = [await deliver(client)]
            for topic, payload, qos in messages(base):
                await client.publish(topic, payload, qos=qos)
            return got + [await deliver(client) for _ in messages(base)]
        finally:
            await client.disconnect()

    async def deliver(client: AmqttClient) -> ReceivedMessage:
        message = await client.deliver_message(timeout_duration=PATIENCE_S)
        assert message is not None
        packet = message.publish_packet
        assert packet is not None
        return ReceivedMessage(message.topic, bytes(message.data), packet.qos, packet.retain_flag)

    check(asyncio.run(asyncio.wait_for(exchange(), 2 * PATIENCE_S)), base)


@needs_mosquitto
@pytest.mark.parametrize("version", ALL_VERSIONS)
@pytest.mark.parametrize("transport", SOCKETS)
def test_mosquitto_pub_and_sub_work_over_each_transport(
    endpoints: dict[str, Endpoint], transport: str, version: int, tmp_path: Path
) -> None:
    endpoint, base = endpoints[transport], f"{transport}/mosquitto{version}"
    common = ["-h", "localhost", "-V", "mqttv" + VERSION_NAMES[version].replace(".", "")]
    if endpoint.tls:
        common += ["--cafile", endpoint.cafile]
    session = [*common, "-i", f"{base}/sub", "-c", *(["-x", "60"] if version == 5 else [])]
    large = tmp_path / "large"
    large.write_bytes(LARGE)
    mosquitto_pub(endpoint.port, *common, "-r", "-q", "1", "-t", f"{base}/kept", "-m", "retained")
    subscribe = [*session, "-q", "2", "-t", f"{base}/#", "-F", "%t %x %q %r"]
    code, first, error = mosquitto_sub(endpoint.port, *subscribe, "-C", "1", "-W", "20")
    assert code == 0, error
    for topic, payload, qos in messages(base):
        body = ["-f", str(large)] if payload == LARGE else ["-m", payload.decode()]
        mosquitto_pub(endpoint.port, *common, "-q", str(qos), "-t", topic, *body)
    # The broker also keeps QoS 0 messages for offline sessions.
    code, rest, error = mosquitto_sub(endpoint.port, *subscribe, "-C", str(len(QOS) + 2), "-W", "20")
    assert code == 0, error
    got = {
        ReceivedMessage(topic, bytes.fromhex(payload), int(qos), retain == "1")
        for topic, payload, qos, retain in (line.split(" ") for line in first + rest)
    }
    check(list(got), base)


@pytest.mark.skipif(shutil.which("paho_c_sub") is None, reason="paho_c_sub is not installed (paho.mqtt.c-examples)")
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_paho_c_receives_many_packets_that_are_sent_together(endpoints: dict[str, Endpoint], transport: str) -> None:
    endpoint, base = endpoints[transport], f"{transport}/paho-c"
    payloads = [b"%03d" % number for number in range(200)]
    with RawClient.connected(endpoints["tcp"].port, base) as publisher:
        for payload in payloads:
            publisher.publish(f"{base}/{payload.decode()}", payload, retain=True)
        publisher.ping()
    url = endpoint.url.replace("mqtts:", "ssl:").replace("mqtt:", "tcp:")
    command = ["paho_c_sub", "-c", url, "-i", f"{base}/sub", "-k", "60", "-q", "1", "-t", f"{base}/+"]
    with subprocess.Popen([*command, "--cafile", endpoint.cafile], stdout=subprocess.PIPE) as subscriber:
        assert subscriber.stdout is not None
        watchdog = threading.Timer(PATIENCE_S, subscriber.kill)
        watchdog.start()
        lines = (line for line in subscriber.stdout if b"\t" in line)  # "LENGTH TOPIC\tPAYLOAD"
        received = sorted(line.split()[-1] for line in islice(lines, len(payloads)))
        watchdog.cancel()
        subscriber.terminate()
    assert received == payloads


@pytest.mark.skipif(not OLD_AIOMQTT.is_dir(), reason="aiomqtt 2.3.0 is not installed (.ci/install-programs)")
@pytest.mark.parametrize("burst", ["retained", "missed", "live"])
@pytest.mark.parametrize("transport", ["tls", "wss"])
def test_a_client_that_reads_one_packet_per_socket_event_gets_a_whole_burst(
    endpoints: dict[str, Endpoint], transport: str, burst: str
) -> None:
    endpoint, base = endpoints[transport], f"{transport}/{burst}-burst"
    payloads = [b"%02d" % number for number in range(50)]

    def publish_burst() -> None:
        # With QoS 0, no acknowledgement makes the broker send more, which would wake the client again.
        data = (packets.publish(f"{base}/{int(payload)}", payload, retain=burst == "retained") for payload in payloads)
        with RawClient.connected(endpoints["tcp"].port, f"{base}/pub") as publisher:
            publisher.send(b"".join(data))
            publisher.publish(f"{transport}/stored", b"")

    if burst == "missed":
        with RawClient.connected(endpoints["tcp"].port, base, clean=False) as earlier:
            earlier.subscribe((f"{base}/+", 1))
            earlier.disconnect()
    if burst != "live":
        publish_burst()
    words = [transport, str(endpoint.port), endpoint.cafile, base, "" if burst == "missed" else f"{base}/+"]
    command = [sys.executable, str(CLIENTS / "one_packet_reader.py"), *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONPATH": str(OLD_AIOMQTT)}) as reader:
        assert reader.stdout is not None
        watchdog = threading.Timer(PATIENCE_S, reader.kill)
        watchdog.start()
        try:
            assert reader.stdout.readline() == b"aiomqtt 2.3.0 is ready\n"
            if burst == "live":
                publish_burst()
            received = [line.strip() for line in islice(reader.stdout, len(payloads))]
        finally:
            watchdog.cancel()
            reader.kill()
    assert (sorted(received) if burst == "retained" else received) == payloads


@needs_mosquitto
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("transport", SOCKETS)
def test_mosquitto_rr_works_over_each_transport(endpoints: dict[str, Endpoint], transport: str, version: int) -> None:
    endpoint, base = endpoints[transport], f"{transport}/rr{version}"

    async def answer() -> bytes:
        async with aiomqtt.Client(
            "localhost",
            endpoint.port,
            identifier=base,
            protocol=aiomqtt.ProtocolVersion(version),
            tls_context=endpoint.context,
        ) as answerer:
            await answerer.subscribe(f"{base}/ask", qos=1)
            words = ["-h", "localhost", "-p", str(endpoint.port), "-W", "15", *secure, "-V", f"mqttv{protocol}"]
            asker = await asyncio.create_subprocess_exec(
                *("mosquitto_rr", *words, "-q", "1", "-t", f"{base}/ask", "-e", f"{base}/answer", "-m", "what time"),
                stdout=subprocess.PIPE,
            )
            request = await anext(answerer.messages)
            assert request.payload == b"what time"
            if version == 5:
                assert request.properties is not None
                assert request.properties.ResponseTopic == f"{base}/answer"
            await answerer.publish(f"{base}/answer", b"noon", qos=1)
            out, _ = await asker.communicate()
            assert asker.returncode == 0
            return out

    secure = ["--cafile", endpoint.cafile] if endpoint.tls else []
    protocol = "5" if version == 5 else "311"
    assert asyncio.run(asyncio.wait_for(answer(), PATIENCE_S)) == b"noon\n"


def run_js(program: str, script: str, endpoint: Endpoint, *words: str) -> list[dict[str, Any]]:
    trust = [endpoint.cafile] if endpoint.tls else []
    done = subprocess.run(
        [program, str(Path(__file__).parent / script), endpoint.url, *words, *trust],
        check=False,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_mqtt_js_works_over_each_transport(
    endpoints: dict[str, Endpoint], mqtt_js: str, transport: str, version: int
) -> None:
    got = run_js(mqtt_js, "exchange.js", endpoints[transport], str(version))
    base = f"mqttjs/{version}"
    assert [(row["situation"], row["topic"], row["payload"], row["qos"], row["retain"]) for row in got] == [
        *(("live", f"{base}/live", f"live {qos}", qos, False) for qos in QOS),
        ("missed", f"{base}/kept", "missed", 1, False),
        ("retained", f"{base}/kept", "missed", 0, True),
    ]
    for row in got[:3]:
        found = row["properties"]
        assert found.get("userProperties") == ({"name": "value"} if version == 5 else None)
        assert found.get("responseTopic") == (f"{base}/answer" if version == 5 else None)


def test_the_manual_lists_the_versions_and_transports_of_these_tests() -> None:
    tests = {
        "Paho Python": test_paho_works_over_each_transport,
        "Paho C (`paho_c_sub`)": test_paho_c_receives_many_packets_that_are_sent_together,
        "aiomqtt": test_aiomqtt_works_over_each_transport,
        "aiomqtt 2.3.0": test_a_client_that_reads_one_packet_per_socket_event_gets_a_whole_burst,
        "gmqtt": test_gmqtt_works_over_each_transport,
        "amqtt": test_amqtt_works_over_each_transport,
        "MQTT.js in Node.js": test_mqtt_js_works_over_each_transport,
        "libmosquitto (`mosquitto_pub`, `mosquitto_sub`)": test_mosquitto_pub_and_sub_work_over_each_transport,
        "libmosquitto (`mosquitto_rr`)": test_mosquitto_rr_works_over_each_transport,
    }
    tried = {}
    for library, test in tests.items():
        values = dict(mark.args for mark in test.pytestmark if mark.name == "parametrize")
        versions = [VERSION_NAMES[version] for version in values.get("version", [4])]
        tried[library] = (", ".join(versions), ", ".join(values["transport"]).upper())
    rows = table_rows((ROOT / "docs/conformance.md").read_text("utf-8"), "library")
    assert {library: (versions, transports) for library, versions, transports, _ in rows} == tried
