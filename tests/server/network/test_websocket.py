"""WebSocket on raw sockets: the handshake, and valid and invalid frames."""

import asyncio
import base64
import hashlib
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiomqtt
import pytest

from highway.config.schema import ListenerSection
from highway.server.network.websocket import is_origin_allowed
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.certificates import tls_section
from tests.harness.raw_client import PUBACK, RawClient
from tests.harness.web_socket import BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT, WebSocket, frame, request
from tests.server.conftest import DASHBOARD

GIGABYTE = b"\x82\xff" + (1 << 30).to_bytes(8) + bytes(4)  # the header of a binary frame whose mask changes nothing


@pytest.fixture
def client(dial: Callable[..., RawClient]) -> RawClient:
    """A connected client whose socket is a WebSocket."""
    client = dial("web")
    client.login("web")
    return client


def web_socket(client: RawClient) -> WebSocket:
    assert isinstance(client.socket, WebSocket)
    return client.socket


def status_of(port: int, handshake: bytes) -> tuple[int, bytes]:
    """The status that a handshake is answered with, and everything after the first line; 0 for no answer at all."""
    raw = RawClient(port)
    raw.send(handshake)
    answer = b""
    while b"\r\n\r\n" not in answer:
        data = raw.socket.recv(4096)
        if not data:
            break
        answer += data
    first, _, rest = answer.partition(b"\r\n")
    if first and int(first.split()[1]) != 101:
        while data := raw.socket.recv(4096):  # and it is closed
            rest += data
    return (int(first.split()[1]) if first else 0), rest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offered", "chosen"),
    [
        ("mqtt", b"mqtt"),
        ("mqttv3.1", b"mqttv3.1"),
        ("mqttv3.1, mqtt", b"mqtt"),
        ("chat, mqtt", b"mqtt"),
    ],
)
@pytest.mark.usefixtures("broker")
def test_a_client_must_offer_an_mqtt_subprotocol(ports: dict[str, int], offered: str, chosen: bytes) -> None:
    status, rest = status_of(ports["web"], request(protocol=offered))
    assert status == 101
    assert b"\r\nSec-WebSocket-Protocol: " + chosen + b"\r\n" in b"\r\n" + rest  # [MQTT-6.0.0-4]
    assert b"Sec-WebSocket-Extensions" not in rest


def with_headers(*lines):
    return request().replace(b"Upgrade: ", "".join(f"{line}\r\n" for line in lines).encode() + b"Upgrade: ", 1)


# Situation -> what is sent, and the status of the answer; 0 for a bare close.
HANDSHAKES = {
    "no subprotocol": (request(protocol=None), 400),  # [MQTT-6.0.0-3]
    "another subprotocol": (request(protocol="chat"), 400),
    "no path": (request("/"), 404),
    "a slash more": (request("/mqtt/"), 404),
    "capitals": (request("/MQTT"), 404),
    "a query": (request("/mqtt?token=x"), 101),
    "an empty key": (request(key=b""), 400),
    "no key": (request().replace(b"Sec-WebSocket-Key", b"Key"), 400),
    "two keys": (with_headers("Sec-WebSocket-Key: c2hvcnQ="), 400),
    "a key that isn't ASCII": (request().replace(b"Key: ", b"Key: \xe4"), 400),
    "an empty body": (with_headers("Content-Length: 0"), 101),
    "an empty body, in another spelling": (with_headers("content-length:00 "), 101),
    "a body": (with_headers("Content-Length: 10"), 0),
    "a body behind an empty one": (with_headers("Content-Length: 0", "Content-Length: 01"), 0),
    "an old version": (request().replace(b"Version: 13", b"Version: 8"), 400),
    "no upgrade": (request().replace(b"Upgrade: websocket\r\n", b""), 426),
    "a browser": (b"GET /mqtt HTTP/1.1\r\nHost: x\r\n\r\n", 426),
    "POST": (request().replace(b"GET", b"POST"), 0),
    "HTTP 0.9": (b"GET /mqtt\r\n\r\n", 0),
    "MQTT": (packets.connect("x"), 0),
    "a page of a listed site": (request(origin=DASHBOARD), 101),
    "a page of another site": (request(origin="https://evil.example"), 403),
    "a page of no site": (request(origin="null"), 403),
    "a header name in lower case": (with_headers("origin: https://evil.example"), 403),
    "32 KiB of cookies": (with_headers(f"Cookie: {'x' * 32_768}"), 101),
    "a long token from a proxy": (with_headers(f"Authorization: {'x' * 20_000}", f"Cookie: {'x' * 20_000}"), 101),
    "a long query": (request(f"/mqtt?token={'x' * 20_000}"), 101),
    "too many cookies": (with_headers(f"Cookie: {'x' * 33_000}"), 431),
    "a part of a frame too early": (request() + b"\x82", 400),
    "a ping too early": (request() + frame(PING, b"x"), 400),
    "a CONNECT too early": (request() + frame(BINARY, packets.connect("x")), 400),
}


@pytest.mark.parametrize(("handshake", "status"), HANDSHAKES.values(), ids=HANDSHAKES)
@pytest.mark.usefixtures("broker")
def test_handshakes_are_accepted_or_refused(ports: dict[str, int], handshake: bytes, status: int) -> None:
    assert status_of(ports["web"], handshake)[0] == status


@pytest.mark.parametrize(
    "key",
    [base64.b64encode(b"mqtt-1800000000"), base64.b64encode(bytes(18)), b"not base64!"],
    ids=["Paho Java 1.1.0", "Dart", "text"],
)
@pytest.mark.usefixtures("broker")
def test_any_key_is_hashed_as_it_is(ports, key):
    status, rest = status_of(ports["web"], request(key=b"").replace(b"Key: ", b"Key: " + key))
    digest = base64.b64encode(hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
    accepts = [line for line in rest.splitlines() if line.startswith(b"Sec-WebSocket-Accept")]
    assert (status, accepts) == (101, [b"Sec-WebSocket-Accept: " + digest])


LOCAL = ListenerSection(port=0, websocket="/")
EVIL = "https://evil.example"


@pytest.mark.parametrize(
    ("changes", "anonymous", "host", "origin", "allowed"),
    [
        ({}, True, "localhost:8083", None, True),
        ({}, True, "localhost:8083", EVIL, False),
        ({}, False, "localhost:8083", EVIL, True),
        ({"tls": tls_section(Path("a"))}, False, "localhost:8083", EVIL, True),
        ({"tls": tls_section(Path("a"), cafile=Path("a"))}, False, "localhost:8083", EVIL, False),
        ({"origins": (DASHBOARD,)}, False, "localhost:8083", EVIL, False),
        ({"origins": (DASHBOARD,)}, True, "localhost:8083", DASHBOARD, True),
        ({"origins": ("HTTPS://App.Example:443",)}, True, "localhost:8083", "https://app.example", True),
        ({"origins": ("http://app.example",)}, True, "localhost:8083", "http://APP.example:80", True),
        ({"origins": ("http://app.example:443",)}, True, "localhost:8083", "http://app.example", False),
        ({"origins": ("capacitor://localhost",)}, True, "localhost:8083", "capacitor://localhost", True),
        ({"origins": ("capacitor://localhost",)}, True, "localhost:8083", "http://localhost", False),
        ({"bind": "0.0.0.0"}, True, "Broker.lan:443", "https://broker.lan", True),
        # Arduino's WebSockets library sends `file://`.
        ({}, True, "localhost:8083", "file://", False),
        ({"origins": (DASHBOARD,)}, False, "localhost:8083", "file://", False),
        ({"origins": ("file://",)}, True, "localhost:8083", "file://", True),
        ({"origins": ("FILE:///",)}, True, "localhost:8083", "file://", True),
        ({"origins": ("file://",)}, True, "localhost:8083", "null", False),
        ({"origins": ("file://",)}, True, "localhost:8083", EVIL, False),
        # Starscream sends the URL's address, and always has a port in `Host`. A proxy may replace that header.
        ({"bind": "0.0.0.0"}, True, "broker.lan:443", "wss://broker.lan", True),
        ({"bind": "0.0.0.0"}, True, "broker.lan:80", "ws://broker.lan", True),
        ({}, True, "localhost:8083", "wss://broker.lan", False),
        ({"origins": ("wss://broker.lan:443",)}, True, "localhost:8083", "wss://broker.lan", True),
        ({"origins": ("wss://broker.lan",)}, True, "localhost:8083", "https://broker.lan", False),
        # A final slash doesn't matter, but a path does.
        ({"origins": ("https://app.example:443/",)}, True, "localhost:8083", "https://app.example", True),
        ({"origins": ("https://app.example",)}, True, "localhost:8083", "https://app.example:443/", True),
        ({"origins": ("https://app.example",)}, True, "localhost:8083", "https://app.example/page", False),
        ({}, True, "localhost:8083", "http://localhost:8083/", True),
        ({}, True, "evil.example:8083", "ws://evil.example:8083/", False),
        # Paho says the address that it connects to, as https; so does a page whose name resolves to this machine.
        ({}, True, "localhost:8083", "https://localhost:8083", True),
        ({}, True, "[::1]:8083", "https://[::1]:8083", True),
        ({}, True, "127.0.0.1", "http://127.0.0.1", True),
        ({}, True, "localhost:8083", "http://localhost:3000", False),
        ({}, True, "evil.example:8083", "http://evil.example:8083", False),
        ({"bind": "0.0.0.0"}, True, "broker.lan:8083", "https://broker.lan:8083", True),
        ({"bind": "0.0.0.0"}, True, "broker.lan:8083", EVIL, False),
    ],
)
def test_pages_of_any_site_may_connect_only_if_a_password_is_required(
    changes: dict[str, Any], host: str, origin: str | None, *, anonymous: bool, allowed: bool
) -> None:
    assert is_origin_allowed(LOCAL.model_copy(update=changes), host, origin, anonymous=anonymous) is allowed


def test_refused_handshake_is_logged_with_its_reason(broker: BrokerProcess, ports: dict[str, int]) -> None:
    status_of(ports["web"], request("/wrong"))
    broker.wait_for_line("closed: WebSocket: wrong path '/wrong'")
    status_of(ports["web"], request(protocol="chat"))
    broker.wait_for_line("closed: WebSocket: invalid subprotocol; expected one of mqtt, mqttv3.1")
    status_of(ports["web"], request(origin="https://evil.example"))
    broker.wait_for_line("closed: WebSocket: origin https://evil.example is not allowed; list it in `origins:` of")
    status_of(ports["web"], packets.connect("x"))
    broker.wait_for_line("closed: this listener expects WebSocket, but the client sent no HTTP request")


def tls_hello():
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname="a").do_handshake()
    return sent.read()


# Situation -> the listener, what is sent, and what the log says.
ADVICE = {
    "a file in Chromium": ("web", request(origin="file://"), "file:// is not allowed; if the page is a local"),
    "an Arduino": ("web", request(origin="file://"), "Arduino's WebSockets library, list it in `origins:` of listener"),
    "Starscream": ("web", request(origin="wss://a.example"), "origin wss://a.example is not allowed; list it"),
    "a final slash": ("web", request(origin="http://a.example/"), "origin http://a.example/ is not allowed; list it"),
    "a path": ("web", request(origin="ws://a.example/secret"), "site. is not allowed; it can't be listed, so let the"),
    "a file in Firefox": ("web", request(origin="null"), "origin null is not allowed; if the page is a local file"),
    "a phone app": ("web", request(origin="ionic://app"), "ionic://app is not allowed; list it"),
    "an endless header": ("web", request()[:-2] + b"Cookie: " + b"x" * 40_000, "header is too large: more than 32768"),
    "endless headers": ("web", with_headers(*[f"Cookie: {'x' * 30_000}"] * 5), "more than 131072 bytes together"),
    "ws at the MQTT port": ("local", request(), "a browser needs a listener with `websocket`"),
    "wss at the MQTT port": ("local", tls_hello(), "a TLS handshake on a listener without `tls`"),
}


@pytest.mark.parametrize(("listener", "data", "advice"), ADVICE.values(), ids=ADVICE)
def test_a_refused_browser_gets_advice_in_the_log(broker, ports, listener, data, advice):
    with RawClient(ports[listener]) as browser:
        browser.send(data)
        broker.wait_for_line(advice)


@pytest.mark.slow
@pytest.mark.parametrize("listener", ["web", "webs"])
@pytest.mark.parametrize("frame_bytes", [131_000, 10_000_000], ids=["Chromium", "Firefox"])
def test_a_burst_in_one_message_arrives_even_if_the_page_closes_at_once(dial, listener, frame_bytes):
    topic = f"burst/{listener}/{frame_bytes}"
    payloads = [(b"%d" % number).ljust(4096 if number < 800 else 0) for number in range(10_000)]
    burst = b"".join(packets.publish(topic, payload) for payload in payloads)
    starts = range(0, len(burst), frame_bytes)
    frames = [
        frame(CONTINUATION if at else BINARY, burst[at : at + frame_bytes], fin=at == starts[-1]) for at in starts
    ]
    page = dial(listener)
    page.login("burst")
    web_socket(page).send_raw(b"".join(frames) + frame(CLOSE))
    page.expect_closed()
    reader = dial("local")
    reader.login("burst-reader")
    reader.subscribe((f"$replay/earliest/{topic}", 0))
    assert [message.payload for message in reader.messages(len(payloads))] == payloads


def test_packets_are_handled_before_their_frame_is_complete(dial):
    page = dial("web")
    web_socket(page).send_raw(GIGABYTE + packets.connect("endless") + packets.publish("a", b"", qos=1, packet_id=9))
    page.expect_bytes("20020000")
    assert page.expect(PUBACK) == b"\x00\x09"


def test_a_connection_works_byte_by_byte(ports: dict[str, int], broker: BrokerProcess) -> None:
    del broker
    raw = RawClient(ports["web"])
    sent = frame(BINARY, packets.connect("drip")) + frame(BINARY, packets.subscribe(1, ("drip/x", 1)))
    sent += frame(BINARY, packets.publish("drip/x", b"drop", qos=1, packet_id=2))
    for byte in request():
        raw.socket.send(bytes([byte]))
    socket = WebSocket.__new__(WebSocket)
    socket.below, socket._received, socket.frames = raw.socket, b"", []
    assert socket.read_response()[0] == 101
    for byte in sent:
        raw.socket.send(bytes([byte]))
    raw.socket = socket
    raw.expect_bytes("20020000")
    raw.expect_bytes("9003000101")
    raw.expect_in_any_order("40020002", packets.publish("drip/x", b"drop", qos=1, packet_id=1).hex())


@pytest.mark.slow
def test_packets_may_span_frames(client: RawClient) -> None:
    stream = packets.subscribe(1, ("meet/x", 0))
    stream += b"".join(packets.publish("meet/x", b"%d" % n * n, qos=1, packet_id=n) for n in range(1, 100))
    socket = web_socket(client)
    for size in (1, 7, 1000, len(stream)):
        for start in range(0, len(stream), size):
            client.send(stream[start : start + size])
            if size == 7:
                socket.send_raw(frame(BINARY))  # an empty frame is no packet, and no fault
        assert [message.payload for message in client.messages(99)] == [b"%d" % n * n for n in range(1, 100)]
        client.ping()


def test_ping_in_the_middle_of_a_fragmented_message(client: RawClient) -> None:
    socket = web_socket(client)
    packet = packets.publish("frag/x", b"whole", qos=1, packet_id=5)
    socket.send_raw(frame(BINARY, packet[:3], fin=False))
    socket.send_raw(frame(PING, b"between"))
    socket.send_raw(frame(CONTINUATION, packet[3:8], fin=False))
    socket.send_raw(frame(PONG, b"asked by nobody"))
    socket.send_raw(frame(CONTINUATION, b"", fin=False))
    socket.send_raw(frame(CONTINUATION, packet[8:]))
    assert client.expect(PUBACK) == b"\x00\x05"
    assert socket.pongs == [b"between"]


# Situation -> frames, and the code of the close frame that answers; 0 for one without a code.
ENDS = {
    "text": (frame(TEXT, packets.PINGREQ), 1003),  # [MQTT-6.0.0-1]
    "the begin of a text": (frame(TEXT, b"", fin=False), 1002),  # as a whole message comes next
    "text and a goodbye": (frame(TEXT) + frame(CLOSE, b"\x03\xe8"), 1000),
    "no mask": (frame(BINARY, packets.PINGREQ, masked=False), 1002),
    "the end of nothing": (frame(CONTINUATION, packets.PINGREQ), 1002),
    "a message in a message": (frame(BINARY, b"\xc0", fin=False) + frame(BINARY, b"\x00"), 1002),
    "a reserved data opcode": (frame(3), 1002),
    "a reserved control opcode": (frame(11), 1002),
    "a ping in fragments": (frame(PING, fin=False), 1002),
    "a long ping": (frame(PING, bytes(126)), 1002),
    "a reserved bit": (b"\xc2\x80\x00\x00\x00\x00", 1002),
    "1 GiB of text": (b"\x81" + GIGABYTE[1:], 1003),
    "a ping of 1 GiB": (b"\x89" + GIGABYTE[1:], 1002),
    "a negative length": (b"\x82\xff\xff\xff\xff\xff\xff\xff\xff\xff", 1009),
    "a goodbye": (frame(CLOSE, b"\x03\xe8"), 1000),
    "a goodbye without a code": (frame(CLOSE), 0),
    "half a code": (frame(CLOSE, b"\x03"), 1002),
}


@pytest.mark.parametrize(("data", "code"), ENDS.values(), ids=ENDS)
def test_invalid_frames_close_the_connection(dial: Callable[..., RawClient], data: bytes, code: int) -> None:
    watcher = dial("local")
    watcher.login("watcher")
    watcher.subscribe(("ends/x", 0))
    client = dial("web")
    client.login("ends", will=("ends/x", b"gone", 0, False))
    socket = web_socket(client)
    before, after = (frame(BINARY, packets.publish("ends/x", payload)) for payload in (b"in time", b"too late"))
    socket.send_raw(before + data + after)
    assert client.expect_closed() == []
    assert socket.close_code == code
    assert socket.below.recv(1) == b""  # the server goes first
    assert [message.payload for message in watcher.messages(2)] == [b"in time", b"gone"]


def test_the_broker_sends_a_close_frame_and_waits_for_the_answer(client: RawClient) -> None:
    socket = web_socket(client)
    client.send("f000")
    assert client.expect_closed() == []
    assert socket.close_code == 1000
    socket.send_raw(frame(PING, b"still here"))
    socket.send_raw(frame(CLOSE, b"\x03\xe8"))
    assert socket.read_frame() == (PONG, b"still here")
    assert socket.read_frame() is None


@pytest.mark.slow
def test_each_packet_has_a_frame_of_its_own(client: RawClient, dial: Callable[..., RawClient]) -> None:
    client.subscribe(("turn/#", 0))
    publisher = dial("local")
    publisher.login("turns")
    web_socket(client).frames.clear()
    publisher.send(b"".join(packets.publish(f"turn/{n % 7}", b"%d" % n) for n in range(1000)))
    assert [int(message.payload) for message in client.messages(1000)] == list(range(1000))
    assert len(web_socket(client).frames) == 1000


def test_only_messages_up_to_the_maximum_size_are_accepted(client: RawClient) -> None:
    largest = 1024 * 1024 - 4 - 2 - len("large/x")
    client.send(packets.publish("large/x", bytes(largest - 2), qos=1, packet_id=1))
    assert client.expect(PUBACK) == b"\x00\x01"
    client.send(packets.publish("large/x", bytes(largest), qos=1, packet_id=2))
    assert client.expect_closed() == []


@pytest.mark.parametrize(
    ("listener", "is_logged_in", "data", "key"),
    [
        ("local", False, b"\x10\xff\xff\x7f", "max_connect_packet"),
        ("local", True, b"\x30\xff\xff\x7f", "max_packet"),
        ("web", False, GIGABYTE + b"\x10\xfe\xff\x7f", "max_connect_packet"),
        ("web", True, frame(BINARY, b"\x30\xff\xff\x7f"), "max_packet"),
        ("web", True, GIGABYTE + b"\x30\xff\xff\x7f", "max_packet"),
    ],
    ids=["CONNECT", "PUBLISH", "CONNECT in a huge frame", "PUBLISH in a frame", "PUBLISH in a huge frame"],
)
def test_the_log_line_of_an_oversized_packet_names_the_key(
    dial: Callable[..., RawClient], broker: BrokerProcess, listener: str, *, is_logged_in: bool, data: bytes, key: str
) -> None:
    client, mark = dial(listener), len(broker.stderr)
    if is_logged_in:
        client.login(f"oversized-{mark}")
    (web_socket(client).send_raw if listener == "web" else client.send)(data)
    broker.wait_for_line(rf" \(limits.{key}\)", since=mark)


def test_data_before_connect_is_limited(dial: Callable[..., RawClient], broker: BrokerProcess) -> None:
    client = dial("web")
    socket = web_socket(client)
    mark = len(broker.stderr)
    socket.send_raw(frame(PONG, bytes(125)) * 1100)
    assert client.expect_closed() == []
    assert socket.close_code == 1009
    broker.wait_for_line(
        r"closed: no complete CONNECT in the first 131072 bytes \(limits.max_connect_packet", since=mark
    )


def test_a_client_that_does_not_wait_for_connack_is_served(dial: Callable[..., RawClient]) -> None:
    client = dial("web")
    socket = web_socket(client)
    large = packets.publish("eager/x", bytes(500 * 1024), qos=1, packet_id=9)
    socket.send_raw(frame(BINARY, packets.connect("eager")) + frame(BINARY, large))
    client.expect_bytes("20020000")
    assert client.expect(PUBACK) == b"\x00\x09"


@pytest.mark.slow
def test_an_unfinished_handshake_times_out(ports: dict[str, int], broker: BrokerProcess) -> None:
    with broker.limited(connect_timeout="1s"):
        start = time.monotonic()
        raw = RawClient(ports["web"])
        raw.send(request()[:-2])
        raw.expect_closed()
    assert time.monotonic() - start > 0.75


@pytest.mark.usefixtures("broker")
def test_aiomqtt_over_websocket(ports: dict[str, int]) -> None:
    async def exchange() -> list[bytes]:
        async with aiomqtt.Client(
            "127.0.0.1", ports["web"], transport="websockets", websocket_path="/mqtt", identifier="aio"
        ) as client:
            await client.subscribe("aio/#", qos=2)
            for number in range(30):
                await client.publish("aio/x", b"%d" % number, qos=number % 3)
            return sorted([bytes((await anext(client.messages)).payload) for _ in range(30)])

    assert asyncio.run(exchange()) == sorted(b"%d" % number for number in range(30))


def test_no_traceback_was_logged(broker: BrokerProcess) -> None:
    """Of all that came before in this module, too."""
    assert not broker.lines("Traceback|Exception in callback|never retrieved|parser failed")
