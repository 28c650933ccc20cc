"""Over TLS, each packet has its own record, because many clients read one packet and then wait for the socket."""

import socket
import ssl

import pytest

from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.timing import PATIENCE_S
from tests.harness.web_socket import BINARY, WebSocket, frame

PINGREQ, PINGRESP, PUBLISH = b"\xc0\0", 0xD0, 0x30
SIZES = (10, 10, 400, 400, 3000, 10, 1370, 10)

both_transports = pytest.mark.parametrize("transport", ["tls", "wss"])


@pytest.fixture(scope="module")
def broker(tmp_path_factory, authority):
    certificate = authority.server("records")
    tls = {"certfile": str(certificate.certfile), "keyfile": str(certificate.keyfile)}
    ports = {name: free_port() for name in ("plain", "tls", "wss")}
    listeners = {
        "plain": {"port": ports["plain"]},
        "tls": {"port": ports["tls"], "tls": tls},
        "wss": {"port": ports["wss"], "tls": tls, "websocket": "/mqtt"},
    }
    process = BrokerProcess(tmp_path_factory.mktemp("broker"), listeners=listeners)
    process.port, process.ports = ports["plain"], ports
    process.context = ssl.create_default_context(cafile=str(authority.cafile))
    with process:
        yield process


class Device:
    """A client that notes how many packets each record has."""

    def __init__(self, broker, transport):
        plain = socket.create_connection(("127.0.0.1", broker.ports[transport]), PATIENCE_S)
        self.socket = broker.context.wrap_socket(plain, server_hostname="127.0.0.1")
        self.has_frames = transport == "wss"
        self.packet_counts = []
        if self.has_frames:
            WebSocket(self.socket)

    def send(self, data):
        self.socket.sendall(frame(BINARY, data) if self.has_frames else data)

    def read(self, first_byte, count=1):
        """Read until `count` packets of a type have arrived."""
        while count > 0:
            record = self.socket.recv(1 << 16)  # OpenSSL returns one record at a time
            assert record
            splitter = packets.PacketSplitter()
            inside = splitter.feed(without_frames(record) if self.has_frames else record)
            assert not splitter.pending
            self.packet_counts.append(len(inside))
            count -= sum(first & 0xF0 == first_byte for first, _ in inside)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()


def without_frames(record):
    payloads = b""
    while record:
        start, size = (2, record[1]) if record[1] < 126 else (4, int.from_bytes(record[2:4]))
        payloads, record = payloads + record[start : start + size], record[start + size :]
    return payloads


def publish_burst(broker, prefix, *, retain=False):
    burst = [packets.publish(f"{prefix}/{number}", b"." * size, retain=retain) for number, size in enumerate(SIZES)]
    with broker.client("office") as office:
        office.send(b"".join(burst))
        office.ping()


@pytest.mark.slow
@both_transports
def test_retained_live_and_missed_messages_have_a_record_each(broker, transport):
    login = packets.connect(transport, clean=False)
    publish_burst(broker, transport, retain=True)
    with Device(broker, transport) as device:
        device.send(login + packets.subscribe(1, (f"{transport}/#", 0)))
        device.read(PUBLISH, len(SIZES))
        publish_burst(broker, transport)
        device.read(PUBLISH, len(SIZES))
        device.send(b"\xe0\0")
        device.socket.recv(1 << 16)  # waits until the broker closes
    publish_burst(broker, transport)
    with Device(broker, transport) as returned:
        returned.send(login)
        returned.read(PUBLISH, len(SIZES))
    assert set(device.packet_counts + returned.packet_counts) == {1}


@both_transports
def test_the_answers_to_a_burst_have_a_record_each(broker, transport):
    readings = [packets.publish("readings/door", b"1", qos=1, packet_id=number) for number in range(1, 6)]
    with Device(broker, transport) as device:
        device.send(packets.connect("") + b"".join(readings) + PINGREQ)
        device.read(PINGRESP)
    assert device.packet_counts == [1] * 7


@both_transports
def test_the_packets_for_a_highway_gateway_share_records(broker, transport):
    prefix = f"gateway-{transport}"
    publish_burst(broker, prefix, retain=True)
    with Device(broker, transport) as gateway:
        gateway.send(packets5.connect(prefix, user_property=[("bridge", "2"), ("bridge", "3")]))
        gateway.send(packets5.subscribe(1, (f"{prefix}/#", 0)))
        gateway.read(PUBLISH, len(SIZES))
    assert max(gateway.packet_counts) > 1
