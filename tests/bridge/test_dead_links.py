"""A bridge gives up a connection only if no bytes move, and then waits longer on the next one."""

import asyncio
import socket
from types import SimpleNamespace

import pytest
import uvloop

from highway.bridge.connection import BridgeConnection, ConnectionFailedError
from highway.bridge.dead_links import Watchdog
from highway.bridge.handshake import BridgeHandshake
from highway.bridge.traffic import Traffic
from highway.config.forwarders.bridges import BridgeSection
from highway.mqtt import PINGREQ, V5, ConnectPacket
from tests.harness import packets
from tests.harness.timing import PATIENCE_S

TIMEOUT_S = 30


class Link:
    """Stands for the connection and the sender of a bridge. One message of a million bytes is on its way."""

    def __init__(self, watchdog):
        self.watchdog = watchdog
        self.now = self.progress_at = 0
        self.unsent = 1_000_000
        self.traffic = Traffic(SimpleNamespace(get_extra_info=lambda _: None, get_write_buffer_size=self._buffered))
        self.traffic.written = self.unsent
        self.reader = SimpleNamespace(position=7)
        self.inflight = {1: SimpleNamespace(reader=self.reader, offsets=[7])}
        self.unanswered_pings = self.answered_pings = 0
        self.is_paused = False
        self.fault = ""
        watchdog.begin(self.now, round_trip_s=0)

    def _buffered(self):
        return self.unsent

    def ping(self):
        self.unanswered_pings += 1

    def abort(self, why):
        self.fault = why

    def run(self, seconds, *, up=0, down=0, answers_pings=False):
        """Move so many bytes in each second; return the seconds until the connection was given up, or None."""
        for second in range(1, seconds + 1):
            self.now += 1
            self.unsent = max(0, self.unsent - up)
            self.traffic.received += down
            if answers_pings:
                self.answered_pings += self.unanswered_pings
                self.unanswered_pings = 0
            self.watchdog.check(self, self, self.now)
            if self.fault:
                return second
        return None


@pytest.mark.parametrize("direction", ["up", "down"])
def test_bytes_that_move_are_progress(direction):
    link = Link(Watchdog(TIMEOUT_S))
    link.ping()
    assert link.run(900, **{direction: 1000}) is None
    assert link.run(900) == TIMEOUT_S + 1


def test_bytes_that_follow_the_message_do_not_hide_a_peer_that_never_answers():
    link = Link(Watchdog(TIMEOUT_S))
    link.run(1, up=link.unsent)
    for _ in range(TIMEOUT_S + 1):
        link.traffic.written += 100
        link.run(1)
    assert link.fault == "no acknowledgement for 30 s"


def test_commands_do_not_hide_a_lost_acknowledgement():
    assert Link(Watchdog(TIMEOUT_S)).run(900, down=1000, answers_pings=True) < 3 * TIMEOUT_S


def test_the_time_limit_doubles_until_the_message_that_took_too_long_is_done():
    watchdog = Watchdog(TIMEOUT_S)
    assert [Link(watchdog).run(900) for _ in range(2)] == [31, 61]
    link = Link(watchdog)
    link.inflight = {}
    link.run(900)
    assert watchdog.limit_s == 4 * TIMEOUT_S
    link.reader.position = watchdog.overdue.reader.position = 8
    link.run(1)
    assert watchdog.limit_s == TIMEOUT_S


def test_the_time_limit_is_above_the_round_trip():
    watchdog = Watchdog(1)
    watchdog.begin(0, round_trip_s=4)
    assert watchdog.limit_s == 8


def test_bytes_count_as_delivered_when_the_other_end_has_them():
    async def run():
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)  # or the kernel may take all bytes
            _, writer = await asyncio.open_connection(*server.getsockname())
            traffic, far = Traffic(writer.transport), server.accept()[0]
            writer.write(bytes(20_000_000))
            traffic.written += 20_000_000
            before, received = traffic.delivered(), 0
            far.setblocking(False)
            while received < 8_000_000:
                received += len(await asyncio.get_running_loop().sock_recv(far, 65_536))
            assert before < traffic.delivered() < traffic.written
            writer.transport.abort()
            far.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_closed_early", [False, True], ids=["in use", "before the login"])
def test_a_closed_socket_is_a_lost_connection_and_no_internal_error(is_closed_early):
    """The broker runs on uvloop, whose closed sockets raise other errors than those of asyncio."""

    async def close(writer):
        writer.transport.abort()
        await writer.wait_closed()

    async def run():
        with socket.create_server(("127.0.0.1", 0)) as server:
            reader, writer = await asyncio.open_connection(*server.getsockname())
            if is_closed_early:
                await close(writer)
            connection = BridgeConnection(V5, reader, writer, None)
            await close(writer)
            connection.ping()
            Watchdog(TIMEOUT_S).check(connection, SimpleNamespace(inflight={}, progress_at=0), 0)
            await connection.drain()
            with pytest.raises(ConnectionFailedError, match="connection lost"):
                await anext(connection.packets)
            connection.close()

    uvloop.run(run())


def test_each_attempt_to_connect_that_timed_out_gives_the_next_one_more_time():
    async def answer_late(reader, writer):
        await asyncio.sleep(0.15)
        writer.write(packets.packet(0x20, b"\0\0\0"))
        writer.close()

    async def run():
        async with await asyncio.start_server(answer_late, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            handshake = BridgeHandshake(BridgeSection(addresses=[address], topics=["a out 1"], connect_timeout="100ms"))
            errors = []
            while True:
                try:
                    connection, _ = await handshake.connect(address, ConnectPacket(V5, "gateway"))
                except ConnectionFailedError as error:
                    errors.append(str(error))
                else:
                    connection.abort("done")
                    return errors

    errors = asyncio.run(asyncio.wait_for(run(), PATIENCE_S))
    assert errors == [f"no answer within {0.1 * 2**number:g} s" for number in range(len(errors))]


def test_an_idle_connection_has_one_ping_for_each_keepalive():
    async def run():
        near, far = socket.socketpair()
        connection = BridgeConnection(V5, *await asyncio.open_connection(sock=near), None)
        connection.received_at = connection.sent_at = 1000
        for second in range(1000, 1601):
            sent_at = connection.sent_at
            connection.ping_if_due(60, second)
            if connection.sent_at != sent_at:
                connection.received_at = connection.sent_at = second
                connection.unanswered_pings = 0
        connection.abort("done")
        with far:
            return far.recv(1000)

    assert asyncio.run(run()) == 10 * PINGREQ
