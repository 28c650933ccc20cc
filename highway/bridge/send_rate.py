"""Adapt a bridge's send rate after timeouts and throttling. Owner: the event loop.

Some brokers limit the messages per second, and either discard the excess without a response or disconnect. The bridge
then sends in rounds, starting with fewer messages per round than that broker accepted. The next round starts once a
second has passed and all messages are acknowledged. If a round is too large, only its last messages are discarded, so
the order is preserved.
"""

import math
from collections import deque

from highway.forwarding.window import Window

ROUND_S = 1.0
FIRST_SHARE = 0.75  # after throttling, sending resumes at this share of the rate that was throttled
MAX_CAUTION = 16  # the ramp back to the throttled rate takes at most this many times `ack_timeout`
MAX_DOUBLINGS = 20  # the rate limit is lifted after the rate has doubled this many times


class SendPace:
    """The window and the rate of one bridge, over several connections. Times are those of the event loop."""

    def __init__(self, max_inflight: int, timeout_s: float) -> None:
        self.window = Window(max_inflight)
        self._timeout_s = timeout_s
        # (time, message count) of the recent acknowledgements, going back at most `ROUND_S` from the latest.
        self._answers: deque[tuple[float, int]] = deque()
        self._ceiling = 0  # messages in a round at which the other broker has throttled; 0 if there is no limit
        self._throttled_at = 0.0
        self._caution_s = 0.0  # the rate takes this long to get back to the ceiling, and then doubles in each round
        self.round_ends_at = 0.0
        self._left = 0  # the number of messages that may still be sent in this round

    def capacity(self, now: float, *, is_answered: bool) -> float:
        """Return how many messages the rate allows now. `is_answered` means that no message is in flight."""
        if self._ceiling and is_answered and now >= self.round_ends_at:
            self._begin_round(now)
        return self._left if self._ceiling else math.inf

    def _begin_round(self, now: float) -> None:
        elapsed_s = now - self._throttled_at
        doublings = (elapsed_s - self._caution_s) / ROUND_S
        if doublings > MAX_DOUBLINGS:
            self._ceiling, self._caution_s = 0, 0.0
            return
        share = 2**doublings if doublings > 0 else FIRST_SHARE + (1 - FIRST_SHARE) * elapsed_s / self._caution_s
        self._left = max(1, int(self._ceiling * share))
        self.round_ends_at = now + ROUND_S
        self._answers.clear()

    def sent(self, count: int) -> None:
        self._left -= count

    def answered(self, count: int, now: float) -> None:
        self.window.grow(count)
        self._answers.append((now, count))
        while self._answers[0][0] < now - ROUND_S:
            self._answers.popleft()

    def throttled(self, now: float) -> None:
        """Lower the rate. Hitting the limit can cost a timeout, so each repetition doubles the time to ramp back up."""
        taken = sum(count for _, count in self._answers)
        self._answers.clear()
        # Lower the ceiling to no less than an eighth, because the round may have failed early for another reason.
        self._ceiling = max(1, taken, self._ceiling // 8)
        self._throttled_at, self._left = now, 0
        self.round_ends_at = now + ROUND_S  # the other broker needs a pause
        self._caution_s = min(2 * max(self._caution_s, self._timeout_s), MAX_CAUTION * self._timeout_s)
