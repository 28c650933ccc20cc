"""Backlogs over a simulated link, through the real `ServerConnection` and broker."""

import socket
import sys
from collections import deque

import pytest

from highway.server.network.connection import Connections, ServerConnection
from highway.server.network.pacing import LinkWindow
from highway.server.network.tcp_progress import TcpProgress, read_tcp_progress
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.server.manual_loop import Loop

STEP_S = 0.05
TOPIC = "commands/" + "long-name/" * 8 + "valve"
PAYLOAD = b"%30d"
PINGREQ = b"\xc0\0"


class Sensor:
    """A client, and the transport to it: a link with an unlimited queue, which TCP acknowledges a round trip later."""

    def __init__(self, harness, first_packets, rate=8000, round_trip_s=0.6):
        self.harness, self.rate, self.round_trip_s = harness, rate, round_trip_s
        self.queue, self.acknowledged, self.progress_reads = bytearray(), 0, 0
        self.in_transit = deque([b""] * round(round_trip_s / STEP_S))
        self.numbers, self.before_puback, self.splitter = [], None, packets.PacketSplitter()
        self.loop = Loop(harness.clock)
        shared = Connections(harness.broker, self.loop)
        self.loop.after_reads = shared.handle_reads
        self.connection = ServerConnection(shared, shared.slots.acquire(("peer", 1)), self.loop.time(), "")
        self.connection.connection_made(self)
        self.connection.data_received(first_packets)
        harness.settle()

    def delay_acks(self, seconds):
        """Let other traffic lengthen the round trip. The kernel still reports the minimum."""
        self.in_transit.extendleft([b""] * round(seconds / STEP_S))

    def write(self, data):
        self.queue += data

    def get_extra_info(self, name):
        if name != "tcp_progress":
            return None
        self.progress_reads += 1
        return TcpProgress(self.acknowledged, len(self.queue) + sum(map(len, self.in_transit)), self.round_trip_s)

    def set_write_buffer_limits(self, **_):
        pass

    pause_reading = resume_reading = set_write_buffer_limits

    def run(self, seconds):
        """Let time pass; return the longest time for which a PINGRESP would have been queued."""
        longest_s = 0
        for _ in range(round(seconds / STEP_S)):
            longest_s = max(longest_s, len(self.queue) / self.rate)
            self.in_transit.append(bytes(self.queue[: int(self.rate * STEP_S)]))
            del self.queue[: len(self.in_transit[-1])]
            self._receive(self.in_transit.popleft())
            self.loop.advance(STEP_S)
            self.harness.settle()
        return longest_s

    def _receive(self, data):
        self.acknowledged += len(data)
        for first, body in self.splitter.feed(data):
            if first >> 4 == 3:
                self.numbers.append(int(packets.parse_publish(first, body).payload))
            elif first == 0x40:
                self.before_puback = len(self.numbers)


def with_backlog(tmp_path, kind, count, qos=0, keep_alive=0):
    """Return a broker with a backlog of messages of about 130 bytes, and the packets that ask for it."""
    harness = BrokerHarness(tmp_path, max_inflight=10_000)
    connect = packets.connect("sensor", clean=kind in ("replay", "retained"), keep_alive=keep_alive)
    subscribe = packets.subscribe(1, ("$replay/earliest/" * (kind == "replay") + "commands/#", qos))
    earlier = harness.unsettled(connect + subscribe)
    harness.settle()
    if kind != "resent":
        earlier.drop()
    retain = kind == "retained"
    messages = [
        packets.publish(TOPIC + f"{number:04}" * retain, PAYLOAD % number, qos=qos, packet_id=number + 1, retain=retain)
        for number in range(count)
    ]
    harness.connect("office").send(b"".join(messages))
    earlier.drop()
    return harness, connect + subscribe * (kind in ("replay", "retained"))


KINDS = [(kind, qos) for kind in ("missed", "replay", "retained") for qos in (0, 1, 2)] + [("resent", 1), ("resent", 2)]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "qos"), KINDS)
def test_a_backlog_fills_a_slow_link_but_not_its_queue(tmp_path, kind, qos):
    sensor = Sensor(*with_backlog(tmp_path, kind, 1200, qos))
    assert sensor.run(7) < 8.5  # the first 64 KiB
    assert sensor.run(10) < 4.6
    assert sensor.acknowledged > 0.9 * 17 * sensor.rate
    sensor.run(10)
    assert (sorted(sensor.numbers) if kind == "retained" else sensor.numbers) == list(range(1200))


def test_the_first_64_kib_precede_the_puback_of_a_returning_sensor(tmp_path):
    harness, connect = with_backlog(tmp_path, "missed", 1000)
    sensor = Sensor(harness, connect + packets.publish("reading", b"1", qos=1, packet_id=1), 2500, 2)
    sensor.run(30)
    assert sensor.before_puback == pytest.approx(64 * 1024 / len(packets.publish(TOPIC, PAYLOAD % 0)), abs=2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["missed", "replay", "retained"])
@pytest.mark.parametrize(("keep_alive", "size"), [(0, 65_536), (26, 65_536), (15, 37_500), (1, 14_336)])
def test_the_first_part_of_a_backlog_is_written_at_once(tmp_path, kind, keep_alive, size):
    sensor = Sensor(*with_backlog(tmp_path, kind, 600, keep_alive=keep_alive))
    assert 0 <= len(sensor.queue) - (65_536 if kind == "missed" else size) < 1000


@pytest.mark.slow
@pytest.mark.parametrize(("keep_alive", "longest_s"), [(2, 1.6), (3, 1.6), (6, 2.1), (9, 3.1), (60, 4.1)])
def test_a_pingresp_waits_for_a_fraction_of_a_short_keep_alive(tmp_path, keep_alive, longest_s):
    sensor = Sensor(*with_backlog(tmp_path, "replay", 2000, keep_alive=keep_alive))
    waits_s = []
    for _ in range(20):
        sensor.connection.data_received(PINGREQ)
        waits_s.append(sensor.run(1))
    assert longest_s - 1 < max(waits_s[10:]) < longest_s
    assert max(waits_s) < keep_alive
    assert sensor.acknowledged > 0.9 * 20 * sensor.rate


@pytest.mark.parametrize("round_trip_s", [0.05, 0.6])
def test_a_short_keep_alive_does_not_slow_down_a_fast_link(tmp_path, round_trip_s):
    sensor = Sensor(*with_backlog(tmp_path, "replay", 4000, keep_alive=3), rate=10**7, round_trip_s=round_trip_s)
    sensor.run(6 * (round_trip_s + STEP_S))  # as long as TCP's slow start takes
    assert sensor.acknowledged > 14_000 * (2**5 - 1)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [1, 2])
def test_acks_that_wait_behind_an_upload_do_not_starve_a_fast_link(tmp_path, delay_s):
    sensor = Sensor(*with_backlog(tmp_path, "replay", 6000), rate=10**6, round_trip_s=0.05)
    sensor.delay_acks(delay_s)
    sensor.run(6 * (delay_s + 0.05))  # TCP's slow start needs six round trips for these 780 kB
    assert len(sensor.numbers) == 6000


def test_the_window_follows_a_link_that_slows_down_stops_and_recovers(tmp_path):
    sensor = Sensor(*with_backlog(tmp_path, "replay", 6000), rate=16_000)
    sensor.run(10)
    sensor.rate = 4000
    sensor.run(12)
    assert sensor.run(10) < 5.5
    sensor.rate = 1
    sensor.run(20)
    sensor.rate = 16_000
    sensor.run(15)
    before = sensor.acknowledged
    sensor.run(5)
    assert sensor.acknowledged - before > 0.8 * 5 * sensor.rate


def test_a_fast_distant_link_gets_data_as_quickly_as_tcp_could_send_it(tmp_path):
    sensor = Sensor(*with_backlog(tmp_path, "replay", 4000), rate=10**7)
    sensor.run(5 * 0.6 * 1.2)
    assert sensor.acknowledged > 14_000 * (2**5 - 1)


def test_the_large_ack_after_a_lost_packet_is_not_taken_for_a_fast_link():
    window = LinkWindow(TcpProgress(0, 65_000, 2), 14_336, 0)
    for second in range(1, 28):
        acknowledged = 2400 * min(second, 11)
        assert not window.grant(TcpProgress(acknowledged, 65_000 - acknowledged, 2), 0, second)
    assert 12_000 < window.grant(TcpProgress(65_000, 0, 2), 0, 28) < 15_000


def test_a_local_network_is_asked_once_and_not_paced(tmp_path):
    sensor = Sensor(*with_backlog(tmp_path, "missed", 3000), round_trip_s=0.001)
    assert len(sensor.queue) > 3000 * 128
    assert sensor.progress_reads == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports it")
def test_the_kernel_reports_each_written_byte_as_acknowledged_or_outstanding():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        accepted, _ = server.accept()
        with accepted:
            accepted.setblocking(False)
            written = accepted.send(bytes(20_000_000))
            wait_until(lambda: sum(read_tcp_progress(accepted.fileno(), 7)[:2]) == written + 7)
            progress = read_tcp_progress(accepted.fileno(), 0)
    assert progress.outstanding_bytes > 0
    assert 0 < progress.round_trip_s < 5


def test_a_unix_socket_has_no_progress():
    with socket.socket(socket.AF_UNIX) as local:
        assert read_tcp_progress(local.fileno(), 0) is None
