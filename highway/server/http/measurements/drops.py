"""Dropped messages by reason, and whether each reason needs an operator's attention now."""

from collections.abc import Iterable
from typing import Any

from highway.broker.core import Core

RECENT_S = 3600.0  # the period of the overview's charts
_INTENDED = ("expired",)  # the publisher has asked for it


class Drops:
    """Notes when messages were last dropped for each reason. It samples the counters, which costs a message nothing."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._last: dict[str, tuple[int, float]] = {}  # by reason: the count, and the monotonic time of its last rise

    def sample(self) -> None:
        for reason, count in self._core.counters.dropped.items():
            if count > self._last.get(reason, (0,))[0]:
                self._last[reason] = count, self._core.clock.monotonic()

    def as_json(self) -> list[dict[str, Any]]:
        """Return a row for each reason that has occurred since the start."""
        self.sample()
        clock, rows = self._core.clock, []
        for reason, (count, rose_at) in self._last.items():
            age_s = clock.monotonic() - rose_at
            rows.append(
                {
                    "reason": reason,
                    "messages": count,
                    "last_ms": clock.now_ms() - round(age_s * 1000),
                    "is_recent_loss": reason not in _INTENDED and age_s < RECENT_S,
                }
            )
        return rows


def joined_drops(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Merge the rows of several nodes into one row for each reason."""
    joined: dict[str, dict[str, Any]] = {}
    for row in rows:
        other = joined.get(row["reason"], {**row, "messages": 0})
        newer = max(row, other, key=lambda one: one["last_ms"])
        joined[row["reason"]] = {**newer, "messages": row["messages"] + other["messages"]}
    return list(joined.values())
