"""Clients behind a proxy: the parsers of its headers, and a real HAProxy."""

import random
import shutil
import socket
import struct
import sys
from ipaddress import ip_address

import pytest

from highway.config.schema import ProxySection
from highway.server.network.proxies import ProxyHeaderError, forwarded_client, parse_header
from tests.harness import packets
from tests.harness.access import SiteBroker, return_code, serving
from tests.harness.broker_process import free_port
from tests.harness.depth import scaled
from tests.harness.raw_client import CONNACK, RawClient
from tests.harness.web_socket import WebSocket, request

FUZZ_ROUNDS = scaled(20000)
TEXT = b"PROXY TCP4 192.0.2.1 192.0.2.2 4000 1883\r\n"


def binary(command, family, *addresses, more=b""):
    ports = struct.pack(">HH", 4000, 1883) if addresses else b""
    rest = b"".join(ip_address(address).packed for address in addresses) + ports + more
    return bytes.fromhex("0d0a0d0a000d0a515549540a") + struct.pack(">BBH", command, family, len(rest)) + rest


VALID = {
    TEXT: ("192.0.2.1", 4000),
    b"PROXY TCP6 2001:DB8::1 ::1 65535 0\r\n": ("2001:db8::1", 65535),
    b"PROXY TCP6 ::ffff:192.0.2.1 ::1 1 1\r\n": ("192.0.2.1", 1),
    b"PROXY UNKNOWN\r\n": None,
    b"PROXY UNKNOWN ".ljust(105, b"f") + b"\r\n": None,
    binary(0x21, 0x11, "192.0.2.1", "192.0.2.2", more=b"\x04\0\x02ab"): ("192.0.2.1", 4000),
    binary(0x21, 0x21, "2001:db8::1", "::1"): ("2001:db8::1", 4000),
    binary(0x21, 0x31, more=bytes(216)): None,
    binary(0x20, 0x11, "192.0.2.1", "192.0.2.2"): None,
    binary(0x20, 0x00): None,
}


@pytest.mark.parametrize(
    "data",
    [
        b"\x10",
        b"PROXY ".ljust(107),
        TEXT.replace(b"TCP4", b"TCP6"),
        TEXT.replace(b"4000", b"65536"),
        TEXT.replace(b"2.1 ", b"2.01 "),
        TEXT.replace(b" 1883", b""),
        binary(0x11, 0x00),
        binary(0x22, 0x00),
        binary(0x21, 0x41),
        binary(0x21, 0x21, "192.0.2.1", "192.0.2.2"),
        binary(0x21, 0x00, more=bytes(60_000))[:16],
    ],
)
def test_invalid_headers_are_refused(data):
    with pytest.raises(ProxyHeaderError):
        parse_header(data)


def mutated(rng, original):
    data = bytearray(original)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(data) + 1)
        new = rng.choice([b"", rng.randbytes(1), bytes(rng.choices(original, k=rng.randint(1, 3)))])
        data[at : at + rng.randint(0, 2)] = new
    return bytes(data)


def outcome(data):
    try:
        return parse_header(data)
    except ProxyHeaderError:
        return "refused"


@pytest.mark.slow
def test_damaged_headers_give_the_same_result_however_they_arrive():
    rng, kinds = random.Random(1), set()
    for _ in range(FUZZ_ROUNDS):
        data = mutated(rng, rng.choice(list(VALID)))
        whole = outcome(data)
        kinds.add(type(whole))
        assert outcome(data[: rng.randrange(len(data) + 1)]) in (None, whole), data
        if isinstance(whole, tuple):
            assert outcome(data[: whole.length]) == whole, data
            assert outcome(data[: whole.length - 1]) is None, data
            assert whole.client is None or str(ip_address(whole.client[0])) == whole.client[0], data
    assert len(kinds) == 3


@pytest.mark.parametrize(
    ("values", "client"),
    [
        (["invented, 198.51.100.9, 192.0.2.1"], "192.0.2.1"),
        (["198.51.100.9", "192.0.2.1,10.0.0.7"], "192.0.2.1"),
        (["192.0.2.1:4000"], "192.0.2.1"),
        (["[2001:db8::1]:4000"], "2001:db8::1"),
        (["2001:db8::1"], "2001:db8::1"),
        (["10.0.0.8, 10.0.0.7"], "10.0.0.8"),
    ],
)
def test_the_forwarded_client_is_the_last_address_that_is_no_proxy(values, client):
    assert forwarded_client(values, ProxySection(trusted=["10.0.0.0/24"]).trusts) == (client, 0)


# Listener -> how HAProxy passes clients to it. Its health checks name no client.
HAPROXY = {
    "one": "server highway {} send-proxy check",
    "two": "server highway {} send-proxy-v2 proxy-v2-options crc32c check",
    "secure": "server highway {} send-proxy-v2",
    "web": "mode http\n option forwardfor\n server highway {}",
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, authority):
    if sys.platform != "linux":
        pytest.skip("only Linux has all loopback addresses")
    proxy = {"trusted": ["127.0.0.1"]}
    listeners = {
        "one": {"proxy": proxy},
        "two": {"proxy": proxy},
        "secure": {"proxy": proxy, "tls": {"certfile": str(authority.server("proxied").both)}},
        "web": {"proxy": proxy | {"header": "x-forwarded-for"}, "websocket": "any"},
    }
    limits = {"max_connections_per_address": 1}
    with SiteBroker(tmp_path_factory.mktemp("proxied"), listeners, insecure=True, limits=limits) as running:
        yield running
    assert not running.lines("Traceback")


@pytest.fixture(scope="module")
def haproxy(broker):
    """The ports of a running HAProxy, by listener."""
    if shutil.which("haproxy") is None:
        pytest.skip("haproxy is not installed")
    ports = {name: free_port() for name in HAPROXY}
    text = "global\n maxconn 100\ndefaults\n timeout connect 30s\n timeout client 30s\n timeout server 30s\n"
    for name, lines in HAPROXY.items():
        target = f"127.0.0.1:{broker.ports[name]}"
        text += f"listen {name}\n bind 127.0.0.1:{ports[name]}\n {lines.format(target)}\n"
    path = broker.directory / "haproxy.cfg"
    path.write_text(text)
    with serving(["haproxy", "-db", "-f", path], ports["web"]):
        yield ports


def connect_from(source, port):
    return RawClient(socket.create_connection(("127.0.0.1", port), 10, (source, 0)))


@pytest.mark.slow
@pytest.mark.parametrize(("network", "listener"), list(enumerate(HAPROXY, 1)))
def test_sessions_limits_and_bans_use_the_address_behind_haproxy(broker, haproxy, trusting, network, listener):
    def log_in(source):
        client = connect_from(source, haproxy[listener])
        if listener == "secure":
            client.socket = trusting.wrap_socket(client.socket, server_hostname="localhost")
        if listener == "web":
            client.socket = WebSocket(client.socket)
        client.login(source)
        assert broker.session(source)["peer"].startswith(f"{source}:")
        return client

    first, second = f"127.0.{network}.1", f"127.0.{network}.2"
    staying, banned = log_in(first), log_in(second)
    with pytest.raises((AssertionError, OSError)):
        log_in(first)
    broker.wait_for_line(f"max_connections_per_address is reached.*{first}")
    assert broker.run("ban", "address", second).code == 0
    banned.expect_closed()
    staying.ping()


@pytest.mark.parametrize("header", [TEXT, binary(0x21, 0x11, "192.0.2.3", "192.0.2.2")])
def test_only_a_listed_peer_may_send_a_header_and_it_must(broker, header):
    for source, start, code in (("127.0.9.9", header, None), ("127.0.0.1", b"", None), ("127.0.0.1", header, 0)):
        client = connect_from(source, broker.ports["one"])
        client.send(start)
        assert return_code(client) == code
    broker.wait_for_line("not in listeners.one.proxy.trusted")


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("header", VALID, ids=range(len(VALID)))
def test_a_header_is_read_in_any_two_parts_and_what_follows_is_kept(broker, header):
    witness = connect_from("127.0.0.1", broker.ports["two"])
    witness.send(TEXT.replace(b"192.0.2.1", b"192.0.2.99"))
    witness.login("witness")
    host = "127.0.0.1" if VALID[header] is None else VALID[header][0]
    for cut in range(len(header)):
        client = connect_from("127.0.0.1", broker.ports["one"])
        client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.send(header[:cut])
        witness.ping()  # the broker accepts the client
        witness.ping()  # and reads the first part
        client.send(header[cut:] + packets.connect(f"cut-{cut}"))
        assert client.expect(CONNACK) == b"\0\0"
        if cut == len(header) - 1:
            assert broker.session(f"cut-{cut}")["peer"].rpartition(":")[0].strip("[]") == host
        client.disconnect()
    witness.disconnect()


def test_a_tls_handshake_may_arrive_together_with_the_header(broker, trusting):
    plain = connect_from("127.0.0.1", broker.ports["secure"]).socket
    plain.send(TEXT.replace(b"192.0.2.1", b"192.0.2.98"), socket.MSG_MORE)  # the kernel holds it until the next send
    client = RawClient(trusting.wrap_socket(plain, server_hostname="localhost"))
    client.login("together")
    assert broker.session("together")["peer"] == "192.0.2.98:4000"


def test_a_forwarded_address_must_be_valid_and_from_a_listed_peer(broker):
    for header in (b"", b"X-Forwarded-For: unknown\r\n"):
        client = broker.dial("web")
        client.send(request()[:-2] + header + b"\r\n")
        assert b" 403 " in client.socket.recv(100)
    stranger = connect_from("127.0.9.8", broker.ports["web"])
    stranger.send(request()[:-2] + b"X-Forwarded-For: 192.0.2.9\r\n\r\n")
    stranger.expect_closed()
    broker.wait_for_line("not in listeners.web.proxy.trusted")
