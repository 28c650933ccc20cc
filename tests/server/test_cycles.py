"""No load leaves reference cycles, so the broker needs no full garbage collections: see `highway/server/garbage_collector.py`."""

import contextlib
import json
import os
import signal
import socket
import socketserver
import ssl
import struct
import sys
import threading
from pathlib import Path

import pytest

from highway.config.auth.passwords import change_users, hash_password
from tests.harness import packets, packets5
from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import request
from tests.harness.raw_client import CONNACK, SUBACK, RawClient, close_all
from tests.harness.raw_client5 import RawClient5
from tests.harness.staff import http_with_staff, token_of
from tests.harness.web_socket import WebSocket, frame

pytestmark = pytest.mark.slow

BRIDGE_KINDS = ("local", "secure", "web", "webs")
KINDS = (*BRIDGE_KINDS, "proxied")
PROXY_HEADER = b"PROXY TCP4 192.0.2.1 192.0.2.2 4000 1883\r\n"
TEXT_FRAME = 1
CLOSE_WITH_RESET = struct.pack("ii", 1, 0)  # a value of SO_LINGER
LIMITS = {"write_buffer": "16KiB"}
ACL = [
    {"deny": ["publish", "subscribe"], "topic": "secret/#"},
    {"allow": ["publish", "subscribe", "replay", "fetch"], "topic": "#"},
    {"allow": "subscribe", "topic": "$SYS/#"},
]


class Site(SiteBroker):
    """A broker with a listener of every kind, which reports its cycles."""

    def __init__(self, directory, authority, trusting):
        self.trusting = trusting
        self.authority = authority
        passwords = directory / "passwords"
        self.users = add_users(passwords, "device")
        change_users(passwords, {"person": hash_password(b"typed")})
        self.auth = {"anonymous": True, "password_file": str(passwords), "acl": ACL}
        tls = {"certfile": str(authority.server("cycles").both), "cafile": str(authority.cafile)}
        self.listeners = {
            "local": {},
            "secure": {"tls": tls},
            "web": {"websocket": "/mqtt"},
            "webs": {"tls": tls, "websocket": "/mqtt"},
            "proxied": {"proxy": {"trusted": ["127.0.0.1"]}},
        }
        topics = [{"topic": "safe/#", "log": "safe", "durability": "SAFE"}]
        self.http_port = free_port()
        http = http_with_staff(directory, self.http_port)
        settings = {"auth": self.auth, "limits": LIMITS, "topics": topics, "http": http}
        super().__init__(directory, self.listeners, insecure=True, **settings)
        self.program = [sys.executable, str(Path(__file__).with_name("cycle_finder.py"))]

    def open(self, kind, **settings):
        """Return a client that may send its CONNECT."""
        client = self.dial(kind, tls=self.trusting if kind in ("secure", "webs") else None, **settings)
        if kind.startswith("web"):
            client.socket = WebSocket(client.socket)
        if kind == "proxied":
            client.send(PROXY_HEADER)
        return client

    def cycles(self):
        """End all clients, and return the names of the objects in the cycles since the last call."""
        close_all()
        last = self.client("last", clean=False)
        last.publish("safe/last", b"")  # after this sync, the broker waits for nothing that the clients have caused
        last.disconnect()
        mark = len(self.stderr)
        self.process.send_signal(signal.SIGUSR1)
        self.client("wakes-the-event-loop").disconnect()
        return json.loads(self.wait_for_line("^cycles: ", since=mark).removeprefix("cycles: "))


@pytest.fixture(scope="module")
def site(tmp_path_factory, authority, trusting):
    with Site(tmp_path_factory.mktemp("cycles"), authority, trusting) as running:
        request(running.data / "admin.sock", "/metrics")
        running.cycles()  # those of the start, and of the imports for the first request
        yield running
    assert not running.lines("Traceback")


def wakes(site):
    for kind in KINDS:
        for leave in (RawClient.disconnect, RawClient.close):
            client = site.open(kind)
            client.login(f"sensor-{kind}", clean=False, will=("gone", b"", 1, False), **site.users["device"])
            client.subscribe((f"commands/{kind}/#", 1))
            for qos in (0, 1, 2):
                client.publish(f"safe/{kind}", b"1", qos=qos, retain=qos == 1)
            leave(client)


def resets(site):
    for kind in KINDS:
        for rest in (b"", packets.publish("safe/a", b"1", qos=2, packet_id=1), packets.publish("a", bytes(9))[:-1]):
            client = site.open(kind)
            client.login(f"reset-{kind}-{len(rest)}", clean=False, will=("gone", b"", 1, False))
            client.subscribe(("gone", 1))
            client.send(rest)
            client.reset()


def clients_that_do_not_wait(site):
    for number, leave in enumerate((RawClient.close, RawClient.reset)):
        for login in ({}, {"username": "person", "password": b"typed"}, {"username": "unknown", "password": b"x"}):
            client = site.dial()
            connect = packets.connect(f"hasty-{number}-{len(login)}", clean=False, **login)
            client.send(connect + packets.subscribe(1, ("$replay/-1/safe/#", 1)) + packets.publish("safe/a", b"1"))
            leave(client)
    assert return_code(site.dial(), username="unknown", password=b"x") == 4  # after the answers to the others


def returns(site):
    sensor = site.client("returns", clean=False)
    sensor.subscribe(("missed/#", 2))
    sensor.disconnect()
    service = site.client("service")
    for qos in (1, 2, 1):
        service.publish("missed/a", b"1", qos=qos)
    for acknowledges in (False, True):
        sensor = site.client("returns", clean=False)
        sensor.auto_ack = acknowledges
        sensor.messages(3)
        sensor.close()
    site.client("returns").disconnect()  # ends the session


def takeovers(site):
    for clean in (False, False, True, False, True):
        client = RawClient5.connected(site.port, "twin", clean_start=clean, session_expiry_interval=60)
        client.subscribe(("twin/#", packets5.option(1, no_local=True)), subscription_identifier=7)
        client.publish("twin/a", b"1", topic_alias=1, user_property=[("a", "b")])
    client.unsubscribe("twin/#")
    client.leave(session_expiry_interval=0)


def certificates(site):
    own = site.authority.client("gateway")
    context = ssl.create_default_context(cafile=str(site.authority.cafile))
    context.load_cert_chain(own.certfile, own.keyfile)
    site.dial("secure", tls=context).login("gateway")


def failed_handshakes(site):
    with pytest.raises(ssl.SSLCertVerificationError):
        site.dial("secure", tls=ssl.create_default_context())
    for kind in ("secure", "web", "proxied"):
        for start in (packets.connect("wrong"), b"GET /elsewhere HTTP/1.1\r\n\r\n", b"GET \0\r\n\r\n"):
            client = site.dial(kind)
            client.send(start)
            with contextlib.suppress(ConnectionResetError):
                while client.socket.recv(1000):
                    pass
        for leave in (RawClient.close, RawClient.reset):
            client = site.dial(kind)
            client.send({"secure": b"\x16\x03", "web": b"GET", "proxied": b"PROXY"}[kind])
            leave(client)


def timeouts(site):
    silent = [site.open(kind) for kind in KINDS]
    for kind, client in zip(KINDS, silent, strict=True):
        client.login(f"silent-{kind}", keep_alive=1)
    with site.limited(connect_timeout="2s"):
        silent += [site.dial(kind) for kind in KINDS] + [site.open(kind) for kind in KINDS]
        for client in silent:
            client.expect_closed()


def refusals(site):
    refused = [site.dial() for _ in range(3)]
    refused[0].send(packets.connect("a", username="device", password=b"wrong"))
    refused[1].send(packets.connect("b", will=("secret/will", b"", 0, False)))
    refused[2].send(packets.connect("c" * 600))
    assert all(client.expect(CONNACK)[1] for client in refused)
    client = RawClient5.connected(site.port, "denied")
    assert client.subscribe(("secret/#", 1)) == [0x87]
    client.send(packets5.publish("secret/a", b"1", qos=1, packet_id=1))
    assert client.expect_ack(0x40).reason_code == 0x87


def protocol_errors(site):
    for kind in KINDS:
        for bad in (b"\xf0\0", packets.publish("a/#", b""), packets.publish(b"\xff", b""), b"\x30\xff\xff\xff\x7f"):
            for start in (b"", packets.connect("breaks", will=("gone", b"", 0, False))):
                client = site.open(kind)
                client.send(start + bad)
                client.expect_closed()
    for bad in (frame(TEXT_FRAME, b"text"), frame(2, b"\xc0\0", masked=False)):
        client = site.open("web")
        client.socket.send_raw(bad)
        client.expect_closed()
    client = site.open("secure")
    socket.socket.sendall(client.socket, b"\x17\x03\x03\0\x20" + bytes(32))  # a record that can't be decrypted


def slow_readers(site):
    for kind in KINDS:
        reader = site.open(kind, receive_buffer=4096)
        reader.login(f"slow-{kind}")
        reader.subscribe(("large", 0))
    publisher = site.client("publisher")
    for _ in range(12):
        publisher.publish("large", bytes(500_000))


def replays(site):
    client = RawClient5.connected(site.port, "replays")
    client.publish("history/a", b"1", retain=True)
    for topic_filter in ("$replay/earliest/history/#", "$replay/-1/history/#", "$replay/1h/history/a", "history/#"):
        assert client.subscribe((topic_filter, 1)) == [1]
        client.message()
    client.unsubscribe("$replay/earliest/history/#")
    client.send(packets5.subscribe(9, ("$range/history/a", 0), ("$fetch/0/history/a", 1), ("$SYS/#", 0)))
    client.expect(SUBACK)


def groups(site):
    members = [site.client(f"member-{number}", clean=not number) for number in range(3)]
    for member in members:
        member.subscribe(("$share/workers/jobs/#", 1))
    publisher = site.client("publisher")
    for _ in range(6):
        publisher.publish("jobs/a", b"1")
    members[0].close()
    members[1].unsubscribe("$share/workers/jobs/#")
    for number in (1, 2):
        site.client(f"member-{number}").disconnect()


def http_requests(site):
    client = site.client("watched", clean=False)
    client.subscribe(("safe/#", 1))
    paths = [
        "status",
        "sessions",
        "sessions/watched",
        "sessions/none",
        "topics",
        "tree",
        "devices",
        "retained",
        "config",
    ]
    for path in (*paths, "logs/safe", "logs/safe/records", "logs/safe/records/x", "history?topic=safe/%23", "none"):
        request(site.data / "admin.sock", f"/api/v1/{path}")
    request(site.data / "admin.sock", "/metrics")
    assert request(site.data / "admin.sock", "/api/v1/sessions/watched", method="DELETE").status < 300


def reloads(site):
    site.client("stays").subscribe(("safe/#", 1))
    listeners = {**site.listeners, "added": site.listeners["secure"]}
    site.reload(listeners=listeners, auth={**site.auth, "acl": ACL[1:]}, limits={**LIMITS, "publish_rate": "1/s"})
    site.dial("added", tls=site.trusting).login("ends")
    site.dial("added")
    site.client("throttled").send(packets.publish("a", b"1") * 100)
    site.reload(listeners=site.listeners, auth=site.auth, limits=LIMITS)
    site.config.write_text("{wrong")
    assert site.run("reload").code != 0
    site.edit()


def plugins(site):
    site.reload(auth={**site.auth, "plugins": {"tests.harness.plugins.OnePassword": {"word": "sesame"}}})
    assert return_code(site.dial(), "known", username="guest", password=b"sesame") == 0
    assert return_code(site.dial(), "unknown", username="guest", password=b"wrong") == 4
    site.reload(auth=site.auth)


def bridges(site):
    directory = site.directory / "central"
    directory.mkdir()
    with BrokerProcess(directory) as central:
        far, near = central.client("far"), site.client("near")
        far.subscribe(("up/#", 1))
        near.subscribe(("down/#", 1))
        far.publish("down/a", b"1", retain=True)
        topics = [{"from": "up/#"}, {"direction": "in", "from": "down/#"}]
        site.reload(bridges={"central": {"addresses": [f"127.0.0.1:{central.port}"], "topics": topics}})
        near.message()
        near.publish("up/a", b"1")
        far.message()
        mark = len(site.stderr)
    wait_until(lambda: len(site.lines("bridge central.*next attempt", since=mark)) > 1, what="two failures")


def sinks(site):
    mark = len(site.stderr)
    away = {"topics": ["safe/#"], "influxdb": {"url": f"http://127.0.0.1:{free_port()}/write?db=plant"}}
    site.reload(sinks={"away": away})
    site.client("publisher").publish("safe/a", b'{"speed": 1}')
    site.wait_for_line("sink away.*next attempt", since=mark)


def reset_http_requests(site):
    headers = f"Host: localhost\r\nAuthorization: Bearer {token_of('token')}\r\nContent-Length: 9"
    half_body = f"POST /api/v1/publish?topic=a HTTP/1.1\r\n{headers}\r\n\r\n1".encode()
    for start in (b"GET /api", half_body):
        client = RawClient(site.http_port)
        client.send(start)
        request(site.http_port, "/livez")  # by now, the broker has read the start
        client.reset()
    request(site.http_port, "/livez")


def connect_bridges(site, stack):
    """Connect a bridge over each transport, and return the proxies through which they connect."""
    directory = site.directory / "central"
    directory.mkdir()
    listeners = {kind: site.listeners[kind] for kind in BRIDGE_KINDS}
    central = stack.enter_context(SiteBroker(directory, listeners, insecure=True))
    proxies = {kind: stack.enter_context(FaultProxy(central.ports[kind])) for kind in BRIDGE_KINDS}
    settings = {kind: bridge_to(site, kind, f"127.0.0.1:{proxy.port}") for kind, proxy in proxies.items()}
    site.reload(bridges=settings)
    for name in settings:
        site.wait_for_line(f"bridge {name} connected")
    return proxies.values()


def bridge_to(site, kind, address):
    bridge = {"addresses": [address], "topics": [{"from": "up/#"}], "client_id": kind}
    if "tls" in site.listeners[kind]:
        bridge["tls"] = {"cafile": str(site.authority.cafile)}
    if "websocket" in site.listeners[kind]:
        bridge["transport"] = "websocket"
    return bridge


def reset_all(proxies):
    before = {proxy: proxy.connections for proxy in proxies}
    for proxy in proxies:
        proxy.cut()
        proxy.flow()
    wait_until(lambda: all(proxy.connections > before[proxy] for proxy in proxies), what="new connections")


def idle_bridges(site, stack):
    reset_all(connect_bridges(site, stack))


def sending_bridges(site, stack):
    proxies = connect_bridges(site, stack)
    for proxy in proxies:
        proxy.stall()
    publisher = site.client("publisher")
    for _ in range(12):  # more than the sockets hold
        publisher.publish("up/large", os.urandom(500_000))
    reset_all(proxies)


@contextlib.contextmanager
def resetting_server():
    """Yield the address of a server that resets each connection after its first byte."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError), self.request as connection:
                connection.recv(1)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, CLOSE_WITH_RESET)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def connecting_bridges(site, stack):
    address = stack.enter_context(resetting_server())
    settings = {kind: bridge_to(site, kind, address) for kind in BRIDGE_KINDS}
    settings["tunnel"] = bridge_to(site, "local", address) | {"proxy": {"url": f"http://{address}"}, "client_id": "t"}
    site.reload(bridges=settings)
    wait_until(lambda: all(len(site.lines(f"bridge {name}:.*next attempt")) > 1 for name in settings), what="failures")


def failing_sinks(site, stack):
    pytest.importorskip("apprise", reason="Apprise is not installed")
    address = stack.enter_context(resetting_server())
    urls = site.directory / "notify.urls"
    urls.touch(0o600)
    urls.write_text(f"json://{address}\n")
    targets = {"influxdb": {"url": f"http://{address}/write?db=plant"}, "notify": {"urls": {"file": str(urls)}}}
    site.reload(sinks={name: {"topics": ["safe/#"], name: target} for name, target in targets.items()})
    site.client("publisher").publish("safe/a", b'{"speed": 1}')
    wait_until(lambda: all(len(site.lines(f"sink {name}: .*Connection")) > 1 for name in targets), what="failures")


CLIENT_LOADS = [
    wakes,
    resets,
    clients_that_do_not_wait,
    returns,
    takeovers,
    certificates,
    failed_handshakes,
    timeouts,
    refusals,
    protocol_errors,
    slow_readers,
    replays,
    groups,
]


@pytest.mark.sampled
@pytest.mark.parametrize("load", CLIENT_LOADS)
def test_clients_leave_no_cycles(site, load):
    load(site)
    cycles = site.cycles()
    assert not cycles, " ".join(cycles)


@pytest.mark.sampled
@pytest.mark.parametrize("load", [http_requests, reset_http_requests, reloads, plugins, bridges, sinks])
def test_operations_leave_only_cycles_of_libraries(site, load):
    load(site)
    cycles = site.cycles()
    assert not any(name.startswith("highway.") for name in cycles), " ".join(cycles)


@pytest.mark.sampled
@pytest.mark.parametrize("load", [idle_bridges, sending_bridges, connecting_bridges, failing_sinks])
def test_reset_connections_of_forwarders_leave_only_cycles_of_libraries(tmp_path, authority, trusting, load):
    """Each load has its own broker, because removing a bridge or a sink leaves cycles, once."""
    with Site(tmp_path, authority, trusting) as site, contextlib.ExitStack() as stack:
        site.reload()
        site.cycles()  # those of the start
        load(site, stack)
        cycles = site.cycles()
    assert not any(name.startswith("highway.") for name in cycles), " ".join(cycles)
