"""When a sink's output expires. Intervals count from the source message's arrival, so a late sink renews nothing."""

from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.message import expires, expiry_interval_s, split_publisher


class SourceExpiry(NamedTuple):
    """What decides the expiry of one source message's output."""

    age_s: int  # how long the source message has waited for the sink
    interval_s: int | None  # its whole expiry interval, if it has one
    is_split: bool  # false if the sink republishes the message as a whole

    def lifetime_s(self, expires_after_s: int | None) -> int | None:
        """Return the expiry interval of an output: 0 if it has expired already, and None if it never expires.

        `expires_after_s` is that of the output's topic entry. Without it, split readings outlast their batch, because
        some device libraries give every message a short expiry interval.
        """
        if expires_after_s is None:
            whole_s = None if self.is_split else self.interval_s
        else:
            whole_s = expires_after_s if self.interval_s is None else min(expires_after_s, self.interval_s)
        return None if whole_s is None else max(0, whole_s - self.age_s)


def expiry_of(core: Core, flags: int, commit_ms: int, stored: bytes, *, is_split: bool) -> SourceExpiry | None:
    """Return a record's expiry. Return None if the record is fresh and has no interval: its output needs no change."""
    _, block = split_publisher(flags, stored)
    age_s = core.time.older_age_ms(commit_ms) // 1000  # the age that `Core.unexpired` uses
    interval_s = expiry_interval_s(block) if expires(block) else None
    return SourceExpiry(age_s, interval_s, is_split) if age_s or interval_s is not None else None
