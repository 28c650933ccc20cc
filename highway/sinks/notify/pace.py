"""Rate limits per URL (`NotificationPace`) and per sensor field (`Repeats`). Callers pass in the time."""

from typing import NamedTuple

from highway.alarms.alarm import Alarm, Latest, Subject

# A burst is over after this long without a message. It exceeds the one-second interval of the silence check.
QUIET_S = 1.5
FREE_CHANGES = 5  # tokens in a full bucket: an alarm may fire and clear twice, and fire again
REPEAT_MS = 20 * 60_000  # a bucket gains one token per interval


class NotificationPace:
    """Schedules a URL's notifications. The pause between them doubles, up to a limit, while messages keep coming."""

    def __init__(self, first_ms: int, longest_ms: int) -> None:
        self._first_s, self._longest_s = first_ms / 1000, longest_ms / 1000
        self._pause_s = 0.0
        self._pause_ends = -float("inf")

    def due_at(self, first_at: float, last_at: float) -> float:
        """Return when to send the pending messages, given the arrival times of the first and the last."""
        gathered_at = min(last_at + QUIET_S, first_at + self._first_s)
        return max(gathered_at, self._pause_ends)

    def note_sent(self, first_at: float, now: float) -> None:
        """Begin the pause after a notification whose first message came at `first_at`."""
        was_quiet = first_at > self._pause_ends + self._pause_s
        self._pause_s = self._first_s if was_quiet else min(2 * self._pause_s, self._longest_s)
        self._pause_ends = now + self._pause_s


class _Bucket(NamedTuple):
    """The token bucket of one topic and field, and the alarm states recently sent for it."""

    full_at_ms: int = 0
    is_open: bool = False  # the last notification reported an open alarm
    kinds: tuple[str, ...] = ()  # the alarm kinds sent since the bucket was last full

    @property
    def has_token_at_ms(self) -> int:
        return self.full_at_ms - (FREE_CHANGES - 1) * REPEAT_MS

    def knows(self, alarm: Alarm) -> bool:
        return self.is_open and alarm.state in self.kinds


class Repeats:
    """Rate-limits the notifications of a flapping alarm, with a token bucket for each topic and field.

    A firing alarm that is new to the recipient needs no token. An all-clear may therefore be up to `REPEAT_MS` late,
    but an open alarm never appears cleared. The times are monotonic.
    """

    def __init__(self) -> None:
        self._buckets: dict[Subject, _Bucket] = {}

    def held_until_ms(self, subject: Subject, latest: Latest) -> int:
        """Return the earliest time at which a topic and field's alarm state may be sent. It may be in the past."""
        bucket = self._buckets.get(subject)
        if bucket is None or not all(map(bucket.knows, latest.open)):
            return 0
        return bucket.has_token_at_ms

    def begins_hold(self, subject: Subject, latest: Latest, now_ms: int) -> bool:
        """Return whether sending this change now would leave no token in the subject's bucket."""
        return self._after(subject, latest, now_ms).has_token_at_ms > now_ms

    def note_sent(self, subject: Subject, latest: Latest, now_ms: int) -> None:
        """Take a token for a change that was delivered."""
        self._buckets[subject] = self._after(subject, latest, now_ms)

    def _after(self, subject: Subject, latest: Latest, now_ms: int) -> _Bucket:
        bucket = self._buckets.get(subject)
        if bucket is None or bucket.full_at_ms <= now_ms:
            bucket = _Bucket(now_ms)
        full_at_ms = min(bucket.full_at_ms + REPEAT_MS, now_ms + FREE_CHANGES * REPEAT_MS)
        return _Bucket(full_at_ms, bool(latest.open), tuple({*bucket.kinds, *(alarm.state for alarm in latest.open)}))

    def forget_quiet(self, now_ms: int) -> None:
        """Free the memory of the full buckets."""
        self._buckets = {subject: bucket for subject, bucket in self._buckets.items() if bucket.full_at_ms > now_ms}
