"""Find out whether the other broker closes the connection because of one message, or the link is bad.

Before MQTT 5, a broker can refuse a message only by disconnecting. After a disconnect, the oldest unacknowledged
message is therefore suspect. On the next connections, it is sent first and alone, after the other broker has answered a
ping. If that broker then disconnects with a reason code for a refused message, the message counts as refused.

Without a reason code, a refusal looks the same as a link that breaks after some bytes or seconds. So every second
connection first sends pings that total twice the message's size, up to `MAX_PING_BYTES`. The message counts as refused
only if all of these pings are answered, and the message never is. The other connections skip this load test, so that
the message can still cross a link that carries little more than its size.

Such a refusal has no reason, so `highway.forwarding.suspects` decides whether the message or the other broker is at
fault. While that broker accepts nothing, a refusal counts against no message, and needs none of these tests.
"""

import time

from highway.forwarding.policy import MQTT_FAILURES, SendFailure
from highway.forwarding.readers import SourceReader
from highway.mqtt import PINGREQ

from .connection import BridgeConnection, ConnectionFailedError
from .outbound import InflightPublish, Outbound

MAX_STRIKES = 6  # a suspect message counts as refused after it has ended this many consecutive connections
RETRY_STRIKES = 2  # the same for a retry: one connection without the load test, and one with it
MAX_PING_BYTES = 1024 * 1024  # a link that carries this much counts as healthy
PINGS_AT_ONCE = 4096


class RefusalDetector:
    """Watches the suspect message of one bridge over several connections."""

    def __init__(self, prompt_s: float) -> None:
        """A disconnect is a refusal only within `prompt_s` of a message's arrival. Later ones may be overload."""
        self._prompt_s = prompt_s
        self._suspect: InflightPublish | None = None
        self._strikes = 0
        self._is_checked = False  # whether this connection has proved healthy
        # The monotonic deadline for a disconnect to count as a refusal; None if the link's speed wasn't measured.
        self._prompt_until: float | None = None

    async def check(self, connection: BridgeConnection) -> SourceReader | None:
        """Test a new connection with pings if a message is suspect, and return that message's reader."""
        if self._suspect is None:
            return None
        strikes, self._strikes = self._strikes, 0  # the strikes are restored only if all pings are answered
        is_loaded = strikes % 2 == 1
        left = min(2 * self._suspect.size, MAX_PING_BYTES) // len(PINGREQ) if is_loaded else 1
        began = time.monotonic()
        while left > 0:
            connection.ping(min(left, PINGS_AT_ONCE))
            left -= PINGS_AT_ONCE
            await connection.pings_answered()
        now = time.monotonic()
        transfer_s = (now - began) * max(1.0, self._suspect.size / MAX_PING_BYTES)
        self._prompt_until = now + transfer_s + self._prompt_s if is_loaded else None
        self._strikes, self._is_checked = strikes, True
        return self._suspect.reader

    def judge(self, error: ConnectionFailedError, outbound: Outbound, *, gives_reasons: bool) -> bool:
        """Analyse a failed connection, and refuse the suspect message once it is proven to be the cause.

        Return whether the suspect message, and not the link, seems to have caused the failure.
        """
        was_checked, self._is_checked = self._is_checked, False
        before, self._suspect = self._suspect, None
        strikes, self._strikes = self._strikes, 0
        failure = MQTT_FAILURES.get(error.reason_code)
        is_silent = not error.reason_code and not gives_reasons
        if not error.by_peer or not outbound.inflight or (failure is None and not is_silent):
            return False
        packet_id, flight = next(iter(outbound.inflight.items()))
        self._suspect = flight
        is_same = before is not None and (before.reader, before.offsets[:1]) == (flight.reader, flight.offsets)
        is_prompt = self._prompt_until is None or time.monotonic() < self._prompt_until
        track, offset = flight.reader.track, flight.offsets[0]
        needs_tests = track.evidence.is_working or failure not in (None, SendFailure.UNEXPLAINED)
        if outbound.packets_sent != 1 or (needs_tests and not (is_same and was_checked and is_prompt)):
            return False
        needed = RETRY_STRIKES if flight.reader is track.retry else MAX_STRIKES
        if needs_tests and failure is None and strikes + 1 < needed:
            self._strikes = strikes + 1
            return strikes > 0  # the first strike says nothing about the link
        self._suspect = None
        reason = "the other broker closes the connection" if failure is None else str(error)
        outbound.refuse_packet(packet_id, failure or SendFailure.UNEXPLAINED, reason)
        track.evidence.shorten_look_ahead()
        if failure in (None, SendFailure.UNFIT) and offset in track.refusals.dead_letters:
            track.refusals.note_closed(offset, flight.routes[0].local_name, reason)
        return True
