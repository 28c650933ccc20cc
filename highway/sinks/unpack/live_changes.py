"""Recognise the live changes among the Sparkplug values that are marked as historical.

An edge node that flushes its store-and-forward buffer in order sends new changes through that buffer too, so they are
marked as historical. A metric that reports by exception may never repeat such a change. Only the edge node's own
timestamps are compared.

Owner: the event loop. Nothing is stored: after a restart, `SparkplugFormat.restore_context` rereads the log.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass(slots=True)
class LiveChanges:
    """What one node or device has sent since its last birth. Timestamps are Unix ms, and 0 if they are unknown."""

    birth_offset: int
    birth_ms: int  # the payload timestamp of the birth
    newest_ms: dict[str, int] = field(default_factory=dict)  # by field: the timestamp of its newest unmarked value

    def note_unmarked(self, name: str, time_ms: int) -> None:
        """Note a live value. If it has no timestamp, no historical value is known to be newer."""
        if not time_ms or time_ms > self.newest_ms.get(name, 0):
            self.newest_ms[name] = time_ms

    def take_live(self, historical: Iterable[tuple[int, str]], payload_ms: int) -> set[tuple[int, str]]:
        """Return the historical (timestamp, field) pairs that are really live.

        Call `note_unmarked` for the rest first.
        """
        live = set()
        for time_ms, name in sorted(historical):
            newest_ms = self.newest_ms.get(name, 0)
            if self.birth_ms and newest_ms and max(self.birth_ms, newest_ms) < time_ms <= payload_ms:
                self.note_unmarked(name, time_ms)
                live.add((time_ms, name))
        return live
