"""Recognise the live changes among the Sparkplug values that are marked as historical.

An edge node that empties its store in order sends new changes through that store too, so they carry the mark. A metric
that reports by exception may never repeat such a change. Only timestamps of the edge node are compared with each other.

Owner: the event loop. Nothing is stored: until the sink has unpacked a device's next birth, its marks stay.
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
        """Return the live changes among a message's (timestamp, field) pairs. Note its unmarked values first."""
        live = set()
        for time_ms, name in sorted(historical):
            newest_ms = self.newest_ms.get(name, 0)
            if self.birth_ms and newest_ms and max(self.birth_ms, newest_ms) < time_ms <= payload_ms:
                self.note_unmarked(name, time_ms)
                live.add((time_ms, name))
        return live
