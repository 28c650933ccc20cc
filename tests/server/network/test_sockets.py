"""The poller and the layers of a connection, with real sockets, and an event loop whose clock stands still."""

import contextlib
import os
import socket
import ssl

import pytest

from highway.config.tls.certificates import make_context
from highway.server.network import poller
from highway.server.network.deadlines import Deadlines
from highway.server.network.handshakes import Handshake
from highway.server.network.read_intervals import MIN_SOCKETS, WINDOW_S
from highway.server.network.tls import TlsTransport
from highway.server.network.transport import CLOSE_TIMEOUT_S, SocketTransport
from tests.harness.certificates import tls_section
from tests.harness.clock import ManualClock
from tests.server.manual_loop import Loop

MIB = 1024 * 1024
MS = 0.001


class Peer:
    """A client's socket, and the receiver at the broker's end, which records its calls."""

    def __init__(self, server):
        ours, self.socket = socket.socketpair()
        self.socket.setblocking(False)
        self.received = b""
        self.calls = []
        self.fd = ours.detach()
        self.transport = SocketTransport(server.poller, server.deadlines, self.fd, self)

    def data_received(self, data):
        self.received += data

    def eof_received(self):
        self.calls.append("eof")

    def pause_writing(self):
        self.calls.append("full")

    def resume_writing(self):
        self.calls.append("drained")

    def connection_lost(self, _error):
        self.calls.append("lost")


class Server:
    def __init__(self):
        self.loop = Loop(ManualClock())
        self.max_delay_ms = 2
        self.poller = poller.Poller(self.loop, lambda: None, lambda: self.max_delay_ms)
        self.deadlines = Deadlines(self.loop)
        self.peers = []

    def connect(self):
        self.peers.append(Peer(self))
        return self.peers[-1]

    def read_all(self, peer):
        """Return what the client gets until the broker has nothing more to do."""
        parts = []
        for _ in range(10_000):
            has_run = self.loop.run()
            try:
                parts.append(peer.socket.recv(MIB))
            except BlockingIOError:
                if has_run:
                    continue
                return b"".join(parts)
            if not parts[-1]:
                return b"".join(parts)
        raise AssertionError("the poller never comes to rest")

    def reads_at_once(self, peer):
        """Send a byte, and return whether the broker reads it while no time passes."""
        peer.received = b""
        peer.socket.send(b"x")
        self.loop.run()
        return peer.received.endswith(b"x")

    def close(self):
        for peer in self.peers:
            peer.transport.abort()
            peer.socket.close()
        self.poller.close()


@pytest.fixture(params=["native", "selector"])
def server(request, monkeypatch):
    if request.param == "selector":
        monkeypatch.setattr(poller, "KernelQueue", poller.SelectorQueue)
    with contextlib.closing(Server()) as made:
        yield made


# Gathering.


def keep_busy(server, each_ms=5):
    """Let a fleet send so many messages a millisecond, each device in its turn, until the broker must have noticed."""
    while len(server.peers) < 2 * MIN_SOCKETS:  # a second fleet would exceed the usual limit of open files
        server.connect()
    fleet = server.peers
    for number in range(int(3 * WINDOW_S / MS) * each_ms):
        fleet[number % len(fleet)].socket.send(b"1")
        server.loop.advance(MS / each_ms)
    return fleet[0]


def test_a_thousand_messages_a_second_are_read_at_once(server):
    assert server.reads_at_once(keep_busy(server, each_ms=1))


def test_a_busy_broker_reads_within_two_milliseconds(server):
    peer = keep_busy(server)
    assert not server.reads_at_once(peer)
    server.loop.advance(2.001 * MS)
    assert peer.received.endswith(b"x")


def test_a_lone_client_never_waits(server):
    for _ in range(100):
        server.connect()  # idle
    peer = server.connect()
    for _ in range(2000):
        assert server.reads_at_once(peer)
        server.loop.advance(MS / 10)


def test_a_lone_client_that_reconnects_never_waits(server):
    for _ in range(300):
        peer = server.connect()
        assert server.reads_at_once(peer)
        peer.socket.close()
        server.loop.advance(MS / 2)


def test_a_quiet_fleet_never_waits(server):
    fleet = [server.connect() for _ in range(2 * MIN_SOCKETS)]
    for peer in fleet * 3:
        assert server.reads_at_once(peer)
        server.loop.advance(5 * MS)


@pytest.mark.slow
def test_many_clients_that_each_wait_for_their_answer_never_wait(server):
    fleet = [server.connect() for _ in range(2 * MIN_SOCKETS)]
    for _ in range(int(3 * WINDOW_S / MS)):
        for peer in fleet[1:]:
            peer.socket.send(b"1")
        assert server.reads_at_once(fleet[0])
        server.loop.advance(MS)


def test_a_client_does_not_wait_because_of_a_burst_long_ago(server):
    fleet = [server.connect() for _ in range(2 * MIN_SOCKETS)]
    for peer in fleet:
        peer.socket.send(b"1")
    server.loop.run()
    server.loop.advance(1.0)
    assert server.reads_at_once(fleet[0])
    assert server.reads_at_once(fleet[0])


def test_gathering_ends_when_the_fleet_is_quiet(server):
    peer = keep_busy(server)
    for _ in range(int(2.2 * WINDOW_S / MS)):
        server.loop.advance(MS)
    assert server.reads_at_once(peer)
    assert all(timer.cancelled for timer in server.loop.timers)


def test_the_setting_turns_gathering_off_and_on_in_a_running_broker(server):
    peer = keep_busy(server)
    server.max_delay_ms = 0
    server.loop.advance(2.001 * MS)
    assert server.reads_at_once(peer)
    assert server.reads_at_once(keep_busy(server))
    server.max_delay_ms = 2
    assert not server.reads_at_once(keep_busy(server))


# Sockets.


def test_the_writes_of_a_turn_share_a_system_call(server, monkeypatch):
    peer, calls, write = server.connect(), [], os.write
    monkeypatch.setattr(os, "write", lambda fd, data: calls.append(fd) or write(fd, data))
    for part in (b"a", b"b", b"c"):
        peer.transport.write(part)
    assert server.read_all(peer) == b"abc"
    assert calls.count(peer.fd) == 1


def test_a_slow_client_gets_everything_in_order(server):
    peer, parts = server.connect(), [os.urandom(size) for size in (3, MIB, 5, 2 * MIB, 7)]
    for part in parts:
        peer.transport.write(part)
    assert peer.calls == ["full"]
    assert server.read_all(peer) == b"".join(parts)
    assert (peer.calls, peer.transport.get_write_buffer_size()) == (["full", "drained"], 0)


def test_close_sends_the_write_buffer_and_nothing_later(server):
    peer = server.connect()
    peer.transport.write(bytes(MIB))
    peer.transport.write(b"last")
    peer.transport.close()
    peer.transport.write(b"late")
    assert server.read_all(peer) == bytes(MIB) + b"last"
    assert peer.calls == ["full", "lost"]


@pytest.mark.parametrize("closer", ["broker", "client"])
def test_closing_does_not_wait_for_ever_for_a_client_that_does_not_read(server, closer):
    peer = server.connect()
    peer.transport.write(bytes(MIB))
    if closer == "broker":
        peer.transport.close()
    else:
        peer.socket.shutdown(socket.SHUT_WR)
    server.loop.run()
    server.loop.advance(CLOSE_TIMEOUT_S - 0.1)
    assert "lost" not in peer.calls
    assert not server.loop.run()
    server.loop.advance(0.2)
    server.loop.run()
    assert peer.calls[-1] == "lost"


def test_a_paused_socket_causes_no_turns_and_loses_nothing(server):
    peer = server.connect()
    peer.transport.pause_reading()
    peer.socket.send(b"last")
    peer.socket.close()
    server.loop.run()
    assert not server.loop.run()
    assert (peer.received, peer.calls) == (b"", [])
    peer.transport.resume_reading()
    while server.loop.run():
        pass
    assert (peer.received, peer.calls) == (b"last", ["eof", "lost"])


def test_a_failed_write_is_reported_later(server):
    peer = server.connect()
    peer.socket.close()
    peer.transport.write(bytes(MIB))
    assert (peer.transport.is_closing(), peer.calls) == (True, [])
    server.loop.run()
    assert peer.calls == ["lost"]


def test_what_a_client_sent_before_it_left_arrives_although_a_write_fails_first(server):
    peer = server.connect()
    peer.socket.send(b"a reading and DISCONNECT")
    peer.socket.close()
    peer.transport.write(b"a command")
    peer.transport.flush()
    assert (peer.received, peer.calls) == (b"", [])
    server.loop.run()
    assert (peer.received, peer.calls) == (b"a reading and DISCONNECT", ["lost"])


def test_a_closed_socket_causes_no_turns_while_a_copy_is_open(server):
    peer = server.connect()
    with socket.socket(fileno=os.dup(peer.fd)):  # as in a forked process
        peer.socket.send(b"unread")
        peer.transport.abort()
        server.loop.run()
        assert not server.loop.run()


def test_an_internal_error_closes_only_its_socket(server, caplog):
    bad, good = server.connect(), server.connect()
    bad.data_received = bad.connection_lost = lambda _: 1 / 0
    good.data_received = good.transport.write
    for peer in (bad, good):
        peer.socket.send(b"echo")
    assert server.read_all(good) == b"echo"
    assert bad.socket.recv(1) == b""
    assert caplog.text.count("internal error") == 2


# TLS.


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def secure(request, server, authority):
    """A peer after its handshake. `socket` has the records, which `seal` makes."""
    context = ssl.create_default_context(cafile=str(authority.cafile))
    context.maximum_version = request.param
    handshake = Handshake(make_context(tls_section(authority.server("layer").both)))
    peer = server.connect()
    peer.incoming, peer.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    peer.tls = context.wrap_bio(peer.incoming, peer.outgoing, server_hostname="localhost")
    for _ in range(4):
        with contextlib.suppress(ssl.SSLWantReadError):
            peer.tls.do_handshake()
        handshake.incoming.write(peer.outgoing.read())
        handshake.advance()
        peer.incoming.write(handshake.outgoing.read())
    assert handshake.is_complete
    below = peer.transport
    peer.transport = below.receiver = TlsTransport(server.loop, below, handshake, peer)
    return peer


def seal(peer, data, *, is_last=False):
    if data:
        peer.tls.write(data)
    if is_last:
        with contextlib.suppress(ssl.SSLWantReadError):
            peer.tls.unwrap()
    return peer.outgoing.read()


def test_records_may_arrive_in_any_parts(server, secure):
    content = os.urandom(40_000)
    records = seal(secure, content) + seal(secure, b"end")
    for start in range(0, len(records), 997):
        secure.socket.send(records[start : start + 997])
        server.loop.run()
    assert secure.received == content + b"end"


def test_close_notify_ends_the_connection_only_when_reading_goes_on(server, secure):
    secure.eof_received = secure.transport.pause_reading  # as when the packets before it make the client wait
    secure.socket.send(seal(secure, b"last", is_last=True))
    secure.socket.shutdown(socket.SHUT_WR)
    server.read_all(secure)
    assert (secure.received, secure.calls) == (b"last", [])
    del secure.eof_received
    secure.transport.resume_reading()
    server.read_all(secure)
    assert secure.calls == ["eof", "lost"]


def test_an_invalid_record_ends_the_connection_after_the_valid_ones(server, secure):
    secure.socket.send(seal(secure, b"valid") + b"\x17\x03\x03\0\x20" + bytes(32) + seal(secure, b"later"))
    server.read_all(secure)
    assert (secure.received, secure.calls) == (b"valid", ["eof", "lost"])


@pytest.mark.slow
@pytest.mark.parametrize("answers", [True, False])
def test_close_waits_a_while_for_the_close_notify_of_the_client(server, secure, answers):
    secure.transport.write(b"goodbye")
    secure.transport.close()
    secure.socket.send(seal(secure, b"ignored"))
    secure.incoming.write(server.read_all(secure))
    assert (secure.tls.read(), secure.tls.read()) == (b"goodbye", b"")
    assert (secure.received, secure.calls) == (b"", [])
    if answers:
        secure.socket.send(seal(secure, b"", is_last=True))
    else:
        server.loop.advance(CLOSE_TIMEOUT_S + 0.1)
    server.loop.run()
    assert secure.calls == ["lost"]
