"""What happened to a session, for operators: its events, and the messages that it will never get."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from highway.storage import Gap

# Maps the text of each event to (commit time of its last occurrence, count), oldest event first.
type Events = dict[str, tuple[int, int]]

# Maximum number of recent gaps and of distinct events that a session's history keeps for operators.
MAX_MISSED = 20
MAX_EVENTS, MAX_EVENT_CHARS = 10, 300
BEGUN = "session begun"  # this event is never forgotten
SKIPPED_BECAUSE = {
    "denied": "the access rules deny a topic of the subscription",
    "expired": "their expiry interval is over",
    "too_large": "they are larger than the client accepts",
}


@dataclass(slots=True, eq=False)
class History:
    """The history of one session. It is stored with the session."""

    events: Events
    missed: list[tuple[str, Gap]] = field(default_factory=list)  # the last gaps, each with its log
    # By reason: the number of messages that were skipped for good, and the log and offset of the last one.
    skipped: dict[str, tuple[int, str, int]] = field(default_factory=dict)
    has_changed: bool = False  # since the last `to_store`

    def add_event(self, sentence: str, now_ms: int) -> None:
        event = sentence[:MAX_EVENT_CHARS]
        _, count = self.events.pop(event, (0, 0))
        self.events[event] = now_ms, count + 1
        if len(self.events) > MAX_EVENTS:
            del self.events[next(event for event in self.events if event != BEGUN)]
        self.has_changed = True

    def add_gap(self, log: str, gap: Gap) -> None:
        if (log, gap) not in self.missed:  # after a crash, the session may read the messages around a gap again
            self.missed.append((log, gap))
            del self.missed[:-MAX_MISSED]
            self.has_changed = True

    def add_skipped(self, reason: str, log: str, offset: int, count: int) -> None:
        """Count skipped messages; the log and the offset are those of the last one."""
        self.skipped[reason] = self.skipped.get(reason, (0,))[0] + count, log, offset
        self.has_changed = True

    # The stored state.

    def to_store(self) -> dict[str, Any]:
        """Return the fields that are stored with the session."""
        self.has_changed = False
        if self.missed or self.skipped:
            return {"history": self.events, "missed": self.missed, "skipped": self.skipped}
        return {"history": self.events}

    @classmethod
    def load(cls, stored: Mapping[str, Any]) -> History:
        missed = [(log, Gap(*gap)) for log, gap in stored.get("missed", ())]
        return cls(stored.get("history", {}), missed, stored.get("skipped", {}))
