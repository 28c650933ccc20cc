"""Usual, unusual and invalid WebSocket handshakes and frames, for the comparison with mosquitto."""

import base64
from collections.abc import Iterator

from tests.clients.packet_variants import Encoder, Variant
from tests.harness.web_socket import BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT, frame

WEBSOCKET = "WebSocket"  # in the place of an MQTT version
KEY, PROTOCOL, VERSION = "Sec-WebSocket-Key", "Sec-WebSocket-Protocol", "Sec-WebSocket-Version"
HEADERS = {
    "Host": "localhost",
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    KEY: base64.b64encode(b"0123456789abcdef").decode(),
    VERSION: "13",
    PROTOCOL: "mqtt",
}
OTHER_HEADERS = {
    "other spelling of a header's value": [
        {"Upgrade": "WebSocket"},
        {"Connection": "upgrade"},
        {"Connection": "keep-alive, Upgrade"},
        {"Host": "localhost:80"},
        {"Host": "broker.example"},
    ],
    "further header": [
        {"User-Agent": "arduino-WebSocket-Client"},
        {"Authorization": "Basic YTpi"},
        {"Cookie": "a=" + "b" * 500},
        {"Pragma": "no-cache", "Cache-Control": "no-cache"},
        {"X-Empty": ""},
        {"X-Forwarded-For": "127.0.0.1"},
        {"Sec-WebSocket-Origin": "http://localhost"},
    ],
    "offer of compression": [{"Sec-WebSocket-Extensions": "permessage-deflate; client_max_window_bits"}],
    "`Cookie` of 16 KiB": [{"Cookie": "a=" + "b" * 16_384}],
    "`Content-Length: 0`": [{"Content-Length": "0"}],
    "`Transfer-Encoding`": [{"Transfer-Encoding": "chunked"}],
    "`Upgrade` to another protocol": [{"Upgrade": "other"}],
    "`Connection` without `Upgrade`": [{"Connection": "keep-alive"}],
    "WebSocket version 8": [{VERSION: "8"}],
    "key of another length": [{KEY: base64.b64encode(b"k" * size).decode()} for size in (1, 15, 18, 36)],
    "key that isn't base64": [{KEY: "not-base64!"}],
    "empty key": [{KEY: ""}],
    "subprotocol `mqttv3.1`": [{PROTOCOL: "mqttv3.1"}],
    "`mqtt` first among subprotocols": [{PROTOCOL: "mqtt, mqttv3.1"}, {PROTOCOL: "mqtt,other"}],
    "`mqtt` after an unknown subprotocol": [{PROTOCOL: "other, mqtt"}],
    "`mqtt` after `mqttv3.1`": [{PROTOCOL: "mqttv3.1, mqtt"}],
    "unknown subprotocol": [{PROTOCOL: name} for name in ("other", "MQTT", "mqttv3.1.1", "mqttv5")],
    "`Origin` of the broker's address": [{"Origin": f"{scheme}://localhost"} for scheme in ("http", "https", "ws")],
    "`Origin` of the broker's address with a slash": [{"Origin": "http://localhost/"}],
    "listed `Origin`": [{"Origin": origin} for origin in ("https://app.example", "https://app.example/", "file://")],
    "unlisted `Origin`": [{"Origin": origin} for origin in ("https://other.example", "null")],
}
LISTED_ORIGINS = ["https://app.example", "file://"]


def handshake(changes: dict[str, str | None] | None = None, *, line: str = "GET /mqtt HTTP/1.1") -> bytes:
    """Return the usual request with changed headers. None removes a header."""
    headers = [f"{name}: {value}" for name, value in (HEADERS | (changes or {})).items() if value is not None]
    return "\r\n".join([line, *headers, "", ""]).encode()


def web_socket_variants() -> Iterator[Variant]:
    """Yield variants whose first part is the handshake. The second part has the frames, with a CONNECT in them."""
    encoder = Encoder("3.1.1")
    yield from (Variant(name, WEBSOCKET, data, frame(BINARY, encoder.connect())) for name, data in _handshakes())
    yield from (Variant(name, WEBSOCKET, handshake(), data) for name, data in _frames(encoder))


def _handshakes() -> Iterator[tuple[str, bytes]]:
    usual = handshake()
    yield "usual handshake", usual
    for name, changes in OTHER_HEADERS.items():
        yield from ((name, handshake(change)) for change in changes)
    for header, value in HEADERS.items():
        yield f"no `{header}`", handshake({header: None})
        yield f"repeated `{header}`", handshake({header.lower(): value})
        yield "header name in lower case", handshake({header: None, header.lower(): value})
    yield "no space after a header's colon", usual.replace(b": ", b":")
    yield "space after a header's value", handshake({header: f"{value} " for header, value in HEADERS.items()})
    yield "line feeds without carriage returns", usual.replace(b"\r\n", b"\n")
    yield "HTTP/1.0", handshake(line="GET /mqtt HTTP/1.0")
    yield "query string", handshake(line="GET /mqtt?token=a%20b&c HTTP/1.1")
    for path in ("/", "/ws", "/mqtt/"):
        yield "another path", handshake(line=f"GET {path} HTTP/1.1")
    yield "method other than GET", handshake(line="POST /mqtt HTTP/1.1")


def _frames(encoder: Encoder) -> Iterator[tuple[str, bytes]]:
    connect, publish = encoder.connect, encoder.publish()
    yield "unmasked frame", frame(BINARY, connect(), masked=False)
    yield "several packets in a frame", frame(BINARY, connect() + publish + encoder.subscribe("b"))
    yield "a frame for each byte", b"".join(frame(BINARY, bytes([byte])) for byte in connect() + publish)
    yield "frames that end inside packets", frame(BINARY, connect() + publish[:3]) + frame(BINARY, publish[3:])
    start, end = frame(BINARY, publish[:3], fin=False), frame(CONTINUATION, publish[3:])
    whole = frame(BINARY, publish, key=bytes(4))
    after_connect = {
        "mask of zeros": [whole],
        "long frame": [frame(BINARY, encoder.publish(payload=bytes(size))) for size in (126, 70_000)],
        "padded frame length": [whole[:1] + b"\xfe" + len(publish).to_bytes(2) + whole[2:]],
        "fragmented message": [start + end],
        "ping between fragments": [start + frame(PING) + end],
        "empty frame": [frame(BINARY) + whole],
        "ping or pong": [frame(opcode, payload) + whole for opcode in (PING, PONG) for payload in (b"", b"." * 125)],
        "ping of 126 bytes": [frame(PING, b"." * 126) + whole],
        "close frame": [frame(CLOSE), frame(CLOSE, (1000).to_bytes(2))],
        "text frame": [frame(TEXT, publish)],
        "reserved frame bit": [bytes([whole[0] | 0x40]) + whole[1:]],
        "reserved opcode": [frame(3, publish)],
        "continuation without a start": [frame(CONTINUATION, publish)],
        "new message between fragments": [start + frame(BINARY, publish[3:])],
    }
    for name, cases in after_connect.items():
        yield from ((name, frame(BINARY, connect()) + frames) for frames in cases)
