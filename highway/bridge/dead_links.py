"""Distinguish a slow link from a dead one, and abort the connection if a response is overdue.

A response isn't overdue while data ahead of it is still being transferred, such as the outgoing message itself or a
large incoming message. The bridge can't see progress inside the buffers of a proxy or a modem, so each timeout also
doubles the time limit for the next connection.

Owner: the event loop.
"""

from dataclasses import dataclass

from .connection import BridgeConnection
from .outbound import InflightPublish, Outbound

# An acknowledgement counts as lost after this many answered pings, sent `Watchdog.limit_s` apart. The first PINGRESP
# proves that the message has arrived, and the second that the other broker has had time to acknowledge it.
PROBES = 2


@dataclass(slots=True)
class _Wait:
    """The wait for one answer. Times are those of the event loop."""

    token: float  # identifies the wait: `Outbound.progress_at`, or the number of answered pings
    needed: int  # bytes written when the wait started; only the delivery of these bytes counts as progress
    sent_at: float  # when the delivery of the `needed` bytes last made progress
    probed_at: float = 0.0
    probes: int = 0


class Watchdog:
    """Ends the connections of one bridge that make no progress."""

    def __init__(self, timeout_s: float) -> None:
        self.limit_s = timeout_s
        self.overdue: InflightPublish | None = (
            None  # the PUBLISH that timed out; `limit_s` stays raised until it is done
        )
        self._timeout_s = self._least_s = timeout_s
        self._began_at = self._received_at = 0.0
        self._delivered = self._received = 0
        self._acknowledgement: _Wait | None = None
        self._ping: _Wait | None = None

    def begin(self, now: float, round_trip_s: float) -> None:
        """Watch a new connection, whose CONNACK has taken `round_trip_s`."""
        self._least_s = max(self._timeout_s, 2 * round_trip_s)
        self.limit_s = max(self.limit_s, self._least_s)
        self._began_at = self._received_at = now
        self._delivered = self._received = 0
        self._acknowledgement = self._ping = None

    def check(self, connection: BridgeConnection, outbound: Outbound, now: float) -> None:
        """Abort the connection if an answer is overdue. Call this about once a second."""
        if connection.is_paused:  # no answer can arrive while the bridge isn't reading
            self._began_at = now
            self._acknowledgement = self._ping = None
            return
        self._follow(connection, outbound, now)
        if self._acknowledgement is not None and self._is_lost(self._acknowledgement, connection, now):
            self.overdue = next(iter(outbound.inflight.values()))
            self._give_up(connection, "no acknowledgement")
        elif self._ping is not None and self._is_silent(self._ping, now):
            self._give_up(connection, "no sign of life")
        elif now - self._began_at > self.limit_s and self._is_overdue_done():
            self.limit_s, self.overdue = self._least_s, None

    def _follow(self, connection: BridgeConnection, outbound: Outbound, now: float) -> None:
        """Start or end the waits for a PUBACK and a PINGRESP, and record the progress in each direction."""
        traffic = connection.traffic
        if not outbound.inflight:
            self._acknowledgement = None
        elif self._acknowledgement is None or self._acknowledgement.token != outbound.progress_at:
            since = max(outbound.progress_at, self._began_at)
            self._acknowledgement = _Wait(outbound.progress_at, traffic.written, since)
        if not connection.unanswered_pings:
            self._ping = None
        elif self._ping is None or self._ping.token != connection.answered_pings:
            self._ping = _Wait(connection.answered_pings, traffic.written, now)
        before, self._delivered = self._delivered, traffic.delivered()
        for wait in (self._acknowledgement, self._ping):
            if wait is not None and before < min(wait.needed, self._delivered):
                wait.sent_at = now
        if traffic.received > self._received:
            self._received, self._received_at = traffic.received, now

    def _is_silent(self, wait: _Wait, now: float) -> bool:
        return now - max(wait.sent_at, self._received_at) > self.limit_s

    def _is_lost(self, wait: _Wait, connection: BridgeConnection, now: float) -> bool:
        """Return whether an acknowledgement is lost.

        While other data still arrives, this sends pings to test whether the acknowledgement is only delayed.
        """
        if self._is_silent(wait, now):
            return True
        if connection.unanswered_pings:
            wait.probed_at = now if wait.probes else 0.0
        elif wait.probes == PROBES:
            return True
        elif now - max(wait.sent_at, wait.probed_at) > self.limit_s:
            wait.probed_at, wait.probes = now, wait.probes + 1
            connection.ping()
        return False

    def _is_overdue_done(self) -> bool:
        return self.overdue is None or self.overdue.reader.position > self.overdue.offsets[0]

    def _give_up(self, connection: BridgeConnection, what: str) -> None:
        connection.abort(f"{what} for {self.limit_s:.4g} s")
        self.limit_s *= 2
