"""The window and the rate of a bridge shrink after a time-out or throttling, and grow again. The test sets the time."""

import asyncio
import math

import pytest

from highway.bridge.connection import ConnectionFailedError
from highway.bridge.handshake import Peer
from highway.bridge.send_rate import SendPace
from highway.mqtt import V5, PubackPacket, ReasonCode
from tests.bridge.in_process import new_bridge, publish, settled
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

TIMEOUT_S = 30
STEP_S = 0.25


class Throttling:
    """Stands for the connections to a broker that takes `rate` messages in a second, and discards further ones."""

    version = V5

    def __init__(self, rate, *, answers_pings=True, disconnects=False):
        self.rate, self.answers_pings, self.disconnects = rate, answers_pings, disconnects
        self.now, self.tokens, self.has_discarded = 0.0, rate, False
        self.unanswered_pings = self.answered_pings = 0
        self.taken, self.unanswered, self.most_at_once = [], [], []

    def write(self, data):
        for first_byte, body in packets.PacketSplitter().feed(data):
            message = packets5.parse_publish(first_byte, body)
            if self.tokens >= 1:
                self.tokens -= 1
                self.taken.append(int(message.payload))
                self.unanswered.append(message.packet_id)
            else:
                self.has_discarded = True

    def ping(self):
        self.answered_pings += self.answers_pings

    async def drain(self):
        pass

    async def serve(self, gateway, bridge):
        """Serve one connection, until all is sent or it fails."""
        peer = Peer(receive_maximum=100)
        outbound = bridge._new_outbound(self, peer)
        sending = asyncio.ensure_future(outbound.run())
        self.most_at_once.append(0)
        self.has_discarded, error = False, None
        while bridge.lag_records and error is None:
            for _ in range(5):
                await settled(gateway, asyncio.sleep(0))
            self.most_at_once[-1] = max(self.most_at_once[-1], len(outbound.inflight))
            if self.unanswered:
                answers, self.unanswered = self.unanswered, []
                self.tokens += self.has_discarded  # the answers take a moment
                outbound.acknowledged(PubackPacket(answers))
            elif self.has_discarded and self.disconnects:
                error = ConnectionFailedError("too fast", ReasonCode.MESSAGE_RATE_TOO_HIGH, by_peer=True)
            elif outbound.inflight and self.now - outbound.progress_at > TIMEOUT_S:
                error = ConnectionFailedError("no acknowledgement")
            else:
                self.now += STEP_S
                self.tokens = min(self.rate, self.tokens + self.rate * STEP_S)
        sending.cancel()
        if error is not None:
            bridge._judge(error, peer, outbound)
        bridge.positions.rewind()


def send(directory, other, count, most_connections):
    gateway = BrokerHarness(directory)
    publish(gateway, "a", *(b"%d" % number for number in range(count)))

    async def run():
        asyncio.get_running_loop().time = lambda: other.now
        bridge = await new_bridge(gateway)
        for _ in range(most_connections):
            if bridge.lag_records:
                await other.serve(gateway, bridge)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(("disconnects", "most_s"), [(False, 55), (True, 25)])
def test_a_backlog_follows_the_rate_of_a_broker_that_throttles(tmp_path, disconnects, most_s):
    other = Throttling(100, disconnects=disconnects)
    send(tmp_path, other, 1500, most_connections=2)
    assert other.taken == list(range(1500))
    assert other.now < most_s


def test_a_dead_link_halves_the_window_and_leaves_the_rate(tmp_path):
    other = Throttling(300, answers_pings=False)
    send(tmp_path, other, 600, most_connections=2)
    assert other.taken == list(range(600))
    assert other.most_at_once[1] < other.most_at_once[0] == 100
    assert other.now < TIMEOUT_S + 1


def test_rate_and_window_grow_again_and_more_slowly_after_each_throttling():
    pace = SendPace(2000, TIMEOUT_S)

    def rates(*seconds):
        pace.answered(100, 0)
        pace.throttled(0)
        return [pace.capacity(second, is_answered=True) for second in seconds]

    assert rates(1, 30, 60, 62) == [75, 87, 100, 400]
    assert rates(1, 60, 120, 150) == [75, 87, 100, math.inf]
    pace.window.shrink(2000)
    pace.answered(8000, 0)
    assert pace.window.size == 2000
