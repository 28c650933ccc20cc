"""Pace a client's backlog by the speed of its network link.

A PINGRESP or PUBACK arrives after everything that was written before it, whether those bytes wait in the broker, in the
kernel or in a modem. So the bytes that TCP has not acknowledged are limited to a window: what the link carries in one
round trip plus `AHEAD_S`, but at least in `least_window_s`. While the link isn't full, that window grows.

MQTT acknowledgements are unsuitable for pacing, because QoS 0 has none, and clients send them in batches. Small socket
buffers are unsuitable too, because they slow down fast links.

Owner: the event loop.
"""

from collections.abc import Callable

from highway.broker.sessions.link import PacedSender, initial_credit

from .deadlines import Deadlines
from .tcp_progress import TcpProgress

# A link with a shorter round trip counts as a local network. Pacing would only cost CPU time there.
LOCAL_ROUND_TRIP_S = 0.02
AHEAD_S = 1.0
# An upload that fills a modem's queue delays ACKs by seconds. If they take longer than the window covers, the window and
# the measured rate shrink each other. The current round trip is no remedy, because the backlog itself lengthens it.
MIN_WINDOW_S = 4.0
# At the start of a backlog, rate samples aren't averaged. This phase lasts while each exceeds the last by this factor.
_STARTING_GROWTH = 1.2
# Added to every window, so that it exceeds two segments. A receiver delays its ACK for a single segment.
MIN_WINDOW_BYTES = 4 * 1024
# A large window is granted in parts, so that unused credit can't flood a link that has become slow.
MAX_GRANT_BYTES = 64 * 1024
# Each grant costs CPU time, so the next check of a full window is delayed. The delay is at most the time that the link
# needs for `_REFILL_BYTES`, and at most `_MAX_WAIT_S`.
_REFILL_BYTES, _MAX_WAIT_S = 10 * 1024, 1.2
# If a sender asks for credit before the next check is due, as after a PUBACK, the window is still checked at this
# interval. The resulting smaller grants fill the link more evenly.
_MIN_INTERVAL_S = 0.4
# A sample of the rate spans at least this time, because a throttled link lets a short burst pass at full speed.
_MIN_SAMPLE_S = 0.5
# A rate sample with few packets is noisy, so it is averaged with the previous rate. Its weight grows with its size, and
# is 1 from this many bytes or seconds on.
_AVERAGED_BYTES, _AVERAGED_S = 48 * 1024, 6.0
# After this time without a backlog, the measured rate is out of date.
_IDLE_S = 5.0


def least_window_s(keep_alive_s: float) -> float:
    """Return the time that a window covers at least, for a client with this keep alive (0 for none).

    Client libraries disconnect if a PINGRESP takes longer than the keep alive, some already after half of it.
    """
    return min(MIN_WINDOW_S, keep_alive_s / 3) if keep_alive_s else MIN_WINDOW_S


class LinkWindow:
    """The measured rate of a link during one backlog, and the window that follows from it. Times are monotonic."""

    __slots__ = (
        "_empty_at",
        "_first_window",
        "_is_starting",
        "_least_s",
        "_rate",
        "_round_trip_s",
        "_sample_start",
        "updated_at",
        "wait_s",
    )

    def __init__(self, progress: TcpProgress, first_window: int, now: float, least_s: float = MIN_WINDOW_S) -> None:
        self._first_window = first_window  # in bytes; it applies until the rate is known
        self._least_s = least_s
        self.updated_at = now
        self._is_starting = True  # the rate is still rising, as in TCP's slow start
        self.wait_s = 0.0  # how long after `updated_at` the next call of `grant` is due
        self._empty_at = now  # when the link last ran out of data, which means that it may be faster than measured
        self._sample_start = now, progress.acknowledged_bytes
        self._round_trip_s = progress.round_trip_s
        self._rate = 0.0  # bytes per second, from the complete samples

    def grant(self, progress: TcpProgress, unwritten_bytes: int, now: float) -> int:
        """Return how many more bytes may be sent now; 0 if the window is nearly full."""
        acknowledged, outstanding, round_trip_s = progress
        # Keep the lowest round-trip time seen. The kernel's minimum covers only the last few minutes, so during a long
        # backlog it would include the queueing delay that the backlog itself causes.
        self._round_trip_s = min(self._round_trip_s, round_trip_s)
        rate, is_complete = self._measure_rate(acknowledged, now)
        window = MIN_WINDOW_BYTES + int(rate * max(self._least_s, self._round_trip_s + AHEAD_S))
        if self._is_starting and not rate:
            window = self._first_window
        free_bytes = window - outstanding - unwritten_bytes

        if not outstanding:
            self._empty_at = now
        backoff_s = max(now - self._empty_at, self._round_trip_s) / (8 if self._is_starting else 2)
        self.updated_at = now
        self.wait_s = 0 if free_bytes > MAX_GRANT_BYTES else min(backoff_s, _REFILL_BYTES / (rate + 1), _MAX_WAIT_S)
        if free_bytes < MIN_WINDOW_BYTES // 2:
            return 0
        # End a rate sample only when credit is granted. After a lost packet, the ACKs pause and then jump ahead; this
        # way, one sample includes both the pause and the jump.
        if is_complete:
            self._is_starting &= rate > _STARTING_GROWTH * self._rate
            self._rate, self._sample_start = rate, (now, acknowledged)
        return min(free_bytes, MAX_GRANT_BYTES)

    def _measure_rate(self, acknowledged: int, now: float) -> tuple[float, bool]:
        """Return the rate in bytes per second, and whether the current sample is complete.

        An incomplete sample can raise the returned rate above the previous rate, but can't lower it.
        """
        began, acknowledged_before = self._sample_start
        size, elapsed_s = acknowledged - acknowledged_before, now - began
        sample_s = max(self._round_trip_s, _MIN_SAMPLE_S)
        self._is_starting &= elapsed_s < 4 * sample_s  # a rising rate would have led to a grant by now
        is_averaged = self._rate and not self._is_starting
        weight = min(1, max(size / _AVERAGED_BYTES, elapsed_s / _AVERAGED_S)) if is_averaged else 1
        rate = self._rate + weight * (size / max(elapsed_s, sample_s) - self._rate)
        return (rate, True) if elapsed_s >= sample_s else (max(rate, self._rate), False)


class Pacer:
    """Grants credit to one connection. No event reports a TCP acknowledgement, so it polls while the window is full."""

    __slots__ = ("_deadlines", "_keep_alive_s", "_monotonic", "_read_progress", "_window")

    def __init__(
        self,
        read_progress: Callable[[], TcpProgress | None],
        keep_alive_s: float,
        deadlines: Deadlines,
        monotonic: Callable[[], float],
    ) -> None:
        """`read_progress` returns None once the connection is closed."""
        self._read_progress = read_progress
        self._keep_alive_s = keep_alive_s
        self._deadlines = deadlines
        self._monotonic = monotonic
        self._window: LinkWindow | None = None

    def request_credit(self, sender: PacedSender) -> int:
        """See `Link.request_credit`."""
        now, window = self._monotonic(), self._window
        if window is None or now - window.updated_at >= min(window.wait_s, _MIN_INTERVAL_S):
            progress = self._read_progress()
            if progress is None:
                return 0
            if window is None or now - window.updated_at > _IDLE_S:
                first_window = initial_credit(self._keep_alive_s)
                window = self._window = LinkWindow(progress, first_window, now, least_window_s(self._keep_alive_s))
            if credit := window.grant(progress, sender.unwritten_bytes, now):
                self._deadlines.cancel(self)
                return credit
        if self not in self._deadlines:
            self._deadlines.set(self, window.updated_at + window.wait_s, lambda: self._poll(sender))
        return 0

    def _poll(self, sender: PacedSender) -> None:
        if credit := self.request_credit(sender):
            sender.credit_granted(credit)
