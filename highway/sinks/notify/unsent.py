"""What a URL hasn't got yet: the messages that the sink has read, and the changes that it holds back.

Undelivered messages keep the sink's position from advancing, so a restart reads them again. A muted or rate-limited
alarm change may wait for days, so it is stored instead, and the position advances.

    H/<sink> NUL <URL's key> NUL                            JSON: `Reminded`
    H/<sink> NUL <URL's key> NUL <topic> NUL <field>        JSON: an `UnsentChange` that is held back

Owner: the event loop.
"""

import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from pydantic_core import from_json, to_json

from highway.alarms.alarm import Alarm, Latest, Subject
from highway.alarms.messages import AlarmMessage, AlarmOrder
from highway.broker.core import Core, Puts
from highway.forwarding.readers import SourceReader
from highway.foundations.stored_keys import NOTIFICATIONS

from .sentences import sentence_of
from .summaries import MAX_LISTED

# The most (topic, field) pairs whose alarm changes are tracked per URL. Further alarms are treated as ordinary
# messages. The limit is needed because a client can publish any number of alarms below a gateway's prefix.
MAX_SUBJECTS = 500_000


class UnsentChange(NamedTuple):
    """The undelivered alarm messages of one topic and field, merged into their net effect."""

    order: AlarmOrder  # the sort key of the newest message
    latest: Latest
    last_begun: Alarm | None  # the newest message that reported an open alarm

    @classmethod
    def of(cls, message: AlarmMessage) -> UnsentChange:
        order, alarm = message
        return cls(order, Latest.of(alarm), alarm if alarm.is_open else None)

    @classmethod
    def decode(cls, stored: bytes) -> UnsentChange:
        order, latest, begun = from_json(stored)
        return cls(AlarmOrder(*order), Latest.from_stored(latest), begun and Alarm.from_stored(begun))

    @property
    def last(self) -> Alarm:
        last = self.latest.missing or self.latest.main
        assert last is not None
        return last

    def joined(self, earlier: UnsentChange | None) -> UnsentChange:
        """Merge this change with one that was read earlier. `order` decides which of them is newer."""
        if earlier is None:
            return self
        first, second = (earlier, self) if earlier.order <= self.order else (self, earlier)
        return UnsentChange(second.order, first.latest.then(second.latest), second.last_begun or first.last_begun)


class Read(NamedTuple):
    """A message that the sink has read."""

    offset: int
    line: str  # "" for an alarm
    change: UnsentChange | None


class Unsent:
    """Messages not yet delivered to a URL. Their readers' positions can't pass them until `release`."""

    def __init__(self) -> None:
        self.count = 0
        self.changes: dict[Subject, UnsentChange] = {}
        self.other_count = 0
        self.other_lines: deque[str] = deque(maxlen=MAX_LISTED)
        self.offsets: dict[SourceReader, range] = {}  # from the first to the last message of each reader
        self.first_at = self.last_at = 0.0  # monotonic times at which messages were first and last added

    def add(self, reader: SourceReader, messages: Sequence[Read]) -> None:
        """Add the next messages of a reader."""
        self._hold(reader, range(messages[0].offset, messages[-1].offset + 1))
        self.count += len(messages)
        for _, line, change in messages:
            if change is not None and self._has_capacity_for(subject := change.last.subject):
                # Pop, so that the key moves to the end.
                self.changes[subject] = change.joined(self.changes.pop(subject, None))
            else:
                self.other_count += 1
                self.other_lines.append(line if change is None else sentence_of(change.last))

    def _has_capacity_for(self, subject: Subject) -> bool:
        return len(self.changes) < MAX_SUBJECTS or subject in self.changes

    def _hold(self, reader: SourceReader, offsets: range) -> None:
        self.last_at = time.monotonic()
        if not self.offsets:
            self.first_at = self.last_at
        reader.hold(self, offsets.start)
        self.offsets[reader] = range(self.offsets.get(reader, offsets).start, offsets.stop)

    def take(self, later: Unsent) -> None:
        """Take over the messages of `later`, which arrived during a failed attempt to send these messages."""
        for reader, offsets in later.offsets.items():
            self._hold(reader, offsets)
        later.release()
        self.count += later.count
        self.other_count += later.other_count
        self.other_lines += later.other_lines
        for subject, change in later.changes.items():
            self.changes[subject] = change.joined(self.changes.pop(subject, None))

    def release(self) -> None:
        """Allow the readers' positions to advance past these messages."""
        for reader in self.offsets:
            reader.release(self)


class Reminded(NamedTuple):
    """The reminder state of one URL."""

    # The commit time from which the next reminder counts. Unlike the wall clock, it advances even if each boot has the
    # same date. An older record may have a Unix time, which is the same unless the clock was wrong.
    time_ms: int
    mutes_until_ms: list[int]  # the Unix end times of the expired mutes whose open alarms were already sent


class Remembered:
    """What is stored for one URL of one sink."""

    def __init__(self, core: Core, sink_name: str, url_key: str, at_first: Reminded) -> None:
        """Load the stored state. A new URL starts with the reminder state `at_first`."""
        self._core = core
        self._key = b"%b%b\0" % (_prefix_of(sink_name), url_key.encode())
        stored = dict(core.storage.meta.items(self._key))
        reminded = stored.pop(self._key, None)
        self.reminded = at_first if reminded is None else Reminded(*from_json(reminded))
        self.held = {change.last.subject: change for change in map(UnsentChange.decode, stored.values())}
        if reminded is None:
            core.store([(self._key, to_json(at_first))])

    def note_reminded(self, reminded: Reminded, *, has_sent: bool) -> None:
        """Update the reminder state. To save writes, a new time alone is stored only if something was sent."""
        before = self.reminded
        self.reminded = reminded
        if reminded.mutes_until_ms != before.mutes_until_ms or (has_sent and reminded != before):
            self._core.store([(self._key, to_json(reminded))])

    def hold(self, changes: Mapping[Subject, UnsentChange | None]) -> None:
        """Store changes that are held back. A value of None deletes the held change of its topic and field."""
        puts: Puts = []
        for subject, change in changes.items():
            if change == self.held.get(subject):
                continue
            key = b"%b%b\0%b" % (self._key, subject[0], subject[1].encode())
            puts.append((key, change and to_json(change)))
            if change is None:
                del self.held[subject]
            else:
                self.held[subject] = change
        self._core.store(puts)


def _prefix_of(sink_name: str) -> bytes:
    return b"%b%b\0" % (NOTIFICATIONS, sink_name.encode())


def forget_other_urls(core: Core, sink_name: str, url_keys: Collection[str]) -> None:
    """Delete what is stored for the URLs that a sink no longer has."""
    prefix = _prefix_of(sink_name)
    kept = tuple(b"%b%b\0" % (prefix, key.encode()) for key in url_keys)
    core.store([(key, None) for key, _ in core.storage.meta.items(prefix) if not key.startswith(kept)])
