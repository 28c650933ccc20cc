"""The log lines of a real broker: each is one line with fields, and none contains secrets of clients."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from highway.config.auth.passwords import hash_password
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

PAYLOAD = b"S3CRET-PAYLOAD"
PASSWORD = b"S3CRET-PASSWORD"
STORM = "storm\u202e\u2028x"  # contains characters that reverse text on terminals and break lines in some viewers


def connect(client_id: str, username: str, password: bytes, will: bytes = b"") -> bytes:
    """Encode a CONNECT with a password, and with a will of this payload."""
    flags = 0xC2 | (0x04 if will else 0)
    fields = packets.text(client_id)
    if will:
        fields += packets.text("free/will") + packets.text(will)
    fields += packets.text(username) + packets.text(password)
    return packets.packet(0x10, packets.text("MQTT") + bytes([4, flags, 0, 60]) + fields)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    (tmp_path / "passwd").write_text(f"user:{hash_password(PASSWORD)}\n")
    (tmp_path / "passwd").chmod(0o600)
    process = BrokerProcess(
        tmp_path,
        topics=[{"topic": "#", "log": "all"}],
        auth={
            "anonymous": False,
            "password_file": str(tmp_path / "passwd"),
            "acl": [{"allow": ["publish", "subscribe"], "topic": "free/#"}],
        },
        logging={"format": "json", "level": "debug"},
    )
    yield process
    if process.process is not None:
        process.kill()


def log_lines(broker: BrokerProcess) -> list[dict[str, object]]:
    """Return the log lines as objects, without the plain line that says that the broker is ready."""
    return [json.loads(line) for line in broker.stderr if line != "highway: ready"]


def test_payloads_and_passwords_are_never_logged(broker: BrokerProcess) -> None:
    faults = [
        packets.publish("denied/x", PAYLOAD, qos=1, packet_id=1),
        packets.publish("free/x", PAYLOAD, qos=1, packet_id=0),
        packets.publish("free/#", PAYLOAD, qos=0),
        packets.publish("$SYS/x", PAYLOAD, qos=1, packet_id=1),
        packets.publish("free/x", PAYLOAD, qos=1, packet_id=1)[:-3] + b"\xff" * 4,
        packets.packet(0x36, packets.text("free/x") + b"\0\1" + PAYLOAD),
        b"\xf0\x0e" + PAYLOAD,
        PAYLOAD * 20,
    ]
    with broker:
        for number, fault in enumerate(faults):
            with RawClient(broker.port) as client:
                client.send(connect(f"faulty-{number}", "user", PASSWORD, will=PAYLOAD))
                assert client.expect(0x20)[1] == 0
                client.send(fault + packets.PINGREQ)
                while client.read_packet() not in (None, (0xD0, b"")):
                    pass
        for name, password in (("user", PASSWORD + b"-wrong"), ("nobody", PASSWORD)):
            with RawClient(broker.port) as client:
                client.send(connect("guesses", name, password))
                client.expect_closed()
        with RawClient(broker.port) as client:
            client.send(PAYLOAD)
            client.expect_closed()
        broker.wait_for_line("guesses")
    everything = "\n".join(broker.stderr)
    assert PAYLOAD.decode() not in everything
    assert PASSWORD.decode() not in everything
    assert any(line.get("client") == "faulty-0" and line.get("topic") == "denied/x" for line in log_lines(broker))


def test_a_client_that_repeats_an_error_is_logged_once_a_minute_with_a_count(broker: BrokerProcess) -> None:
    with broker:
        for _ in range(20):
            with RawClient(broker.port) as client:
                client.send(connect(STORM, "user", PASSWORD))
                client.expect(0x20)
                client.send("c100")
                client.expect_closed()
    about = [line for line in log_lines(broker) if line.get("client") == STORM and line["level"] != "debug"]
    assert [(line["level"], line.get("repeated")) for line in about] == [("warning", None), ("warning", 19)]
    assert all(line["peer"] for line in about)
    assert "\u202e" not in "\n".join(broker.stderr)


def test_a_connection_that_does_not_speak_mqtt_is_logged_with_its_address(broker: BrokerProcess) -> None:
    with broker:
        for _ in range(3):
            with socket.create_connection(("127.0.0.1", broker.port)) as client:
                client.sendall(b"GET / HTTP/1.1\r\nAuthorization: Bearer S3CRET\r\n\r\n")
                client.settimeout(PATIENCE_S)
                while client.recv(100):
                    pass
    lines = [line for line in log_lines(broker) if str(line["message"]).startswith("closed")]
    assert [line.get("repeated") for line in lines] == [None, 2]
    assert "S3CRET" not in "\n".join(broker.stderr)
