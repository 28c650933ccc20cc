"""Tell people of messages, at each URL of a file.

Each URL has its own summary of the messages that it hasn't got, and its own pauses, so one that fails affects no other.
A summary holds the sink's position at its first message, so a restart loses nothing. The URLs that are ahead of that
position have *marks*, so a restart doesn't repeat to them what another URL still waits for.

Owner: the event loop.
"""

import asyncio
import json
import time
from collections.abc import Sequence

from highway.broker import Broker
from highway.config.sinks import SinkSection
from highway.forwarding.forwarder import TICK_S
from highway.forwarding.readers import SCAN_RECORDS, Reader
from highway.record_fields import OFFSET, PAYLOAD, TOPIC
from highway.stored_keys import FORWARDING_REFUSALS

from .sentences import Sentence, Summary, sentence_of
from .sink import Sink
from .urls import Url, Urls

QUIET_S = 1.5  # without a new message, so that a burst is over; the broker looks for silent sensors once a second


class _Unsent:
    """Messages that a URL hasn't got. They hold the positions of their readers."""

    def __init__(self) -> None:
        self.summary = Summary()
        self.ends: dict[Reader, int] = {}  # behind the last message of each reader
        self.first_at = self.last_at = 0.0  # when messages were added

    def add(self, reader: Reader, sentences: Sequence[tuple[int, Sentence]]) -> None:
        """Add the sentences of a reader's messages, each with its offset."""
        self.last_at = time.monotonic()
        if not self.ends:
            self.first_at = self.last_at
        reader.hold(self, sentences[0][0])
        self.ends[reader] = sentences[-1][0] + 1
        for _, sentence in sentences:
            self.summary.add(sentence)

    def release(self) -> None:
        for reader in self.ends:
            reader.release(self)


class Pace:
    """When a URL gets its next notification: soon after a quiet time, and ever more rarely while messages keep coming."""

    def __init__(self, first_ms: int, longest_ms: int) -> None:
        self._first_s, self._longest_s = first_ms / 1000, longest_ms / 1000
        self._pause_s = 0.0
        self._pause_ends = -float("inf")

    def due_at(self, first_at: float, last_at: float) -> float:
        """Return when to send messages that have come between two times."""
        gathered_at = min(last_at + QUIET_S, first_at + self._first_s)
        return max(gathered_at, self._pause_ends)

    def note_sent(self, first_at: float, now: float) -> None:
        """Begin the pause after a notification whose first message came at `first_at`."""
        was_quiet = first_at > self._pause_ends + self._pause_s
        self._pause_s = self._first_s if was_quiet else min(2 * self._pause_s, self._longest_s)
        self._pause_ends = now + self._pause_s


class _Recipient:
    """One URL."""

    def __init__(self, url: Url, section: SinkSection) -> None:
        assert section.notify is not None
        self.url = url
        self.key = url.key
        self.pace = Pace(*section.notify.pause)
        self.unsent = _Unsent()
        self.later: _Unsent | None = None  # during an attempt: those of `unsent` that have come since it began

    def is_due(self) -> bool:
        due_at = max(self.url.retry_at, self.pace.due_at(self.unsent.first_at, self.unsent.last_at))
        return bool(self.unsent.ends) and self.later is None and time.monotonic() >= due_at


class NotifySink(Sink):
    """Sends sentences and summaries to people."""

    def __init__(self, broker: Broker, name: str, section: SinkSection, client_id: str, urls: Urls) -> None:
        """The caller closes `urls`."""
        assert section.notify is not None
        super().__init__(broker, name, section, client_id, section.notify.urls.file)
        self._urls = urls
        self._tick_s = min(TICK_S, section.notify.pause[0] / 1000)
        self.max_lag_s += section.notify.pause[1] / 1000
        self._recipients: list[_Recipient] = []
        self._uncounted = 0  # messages that were read, and that `acknowledged` doesn't include yet
        self._marks_key = FORWARDING_REFUSALS + name.encode()
        # By URL and log: the URL has got the messages below this offset.
        self._marks: dict[str, dict[str, int]] = json.loads(broker.core.storage.meta.get(self._marks_key) or "{}")

    def refusal(self) -> str:
        return "; ".join(failure.description for failure in self._urls.failing) or super().refusal()

    def _sought(self, logs: list[str]) -> None:
        super()._sought(logs)
        for marks in self._marks.values():
            for log in logs:
                marks.pop(log, None)
        self._store_marks()

    async def _serve(self) -> None:
        urls = self._urls.current
        if not urls:  # their file hasn't been read yet
            await self._sleep(self._tick_s / 10)
            return
        self._recipients = [_Recipient(url, self.section) for url in urls]
        self._marks = {one.key: self._marks.get(one.key, {}) for one in self._recipients}
        self._uncounted = 0
        attempts: set[asyncio.Task[None]] = set()
        try:
            while self._is_wanted() and urls is self._urls.current:
                await self.positions.look_for_logs()
                self.state, self.error = "connected", ""
                await self._read()
                for recipient in filter(_Recipient.is_due, self._recipients):
                    attempts.add(asyncio.create_task(self._send(recipient), name=f"sink {self.name}: attempt"))
                await self._sleep(0 if self.positions.ready else self._tick_s)
                for task in [task for task in attempts if task.done()]:
                    attempts.remove(task)
                    task.result()  # raises an internal error
        finally:
            self._recipients = []
            for task in attempts:
                task.cancel()

    async def _read(self) -> None:
        """Add the new messages to the summaries, for a second at most."""
        ends_at = time.monotonic() + TICK_S
        while self.positions.ready and time.monotonic() < ends_at:
            reader = next(iter(self.positions.ready))
            if records := await self.positions.read(reader, SCAN_RECORDS):
                self.positions.notify(reader)
                wanted = [record for record in records if self.sends(record[TOPIC])]
                self._add(reader, [(one[OFFSET], sentence_of(one[TOPIC], one[PAYLOAD])) for one in wanted])
            await asyncio.sleep(0)

    def _add(self, reader: Reader, sentences: Sequence[tuple[int, Sentence]]) -> None:
        self._uncounted += len(sentences)
        for recipient in self._recipients:
            mark = self._marks[recipient.key].get(reader.track.source.name, 0)
            if new := [(offset, sentence) for offset, sentence in sentences if offset >= mark]:
                recipient.unsent.add(reader, new)
                if recipient.later is not None:
                    recipient.later.add(reader, new)

    async def _send(self, recipient: _Recipient) -> None:
        """Make one attempt to send a recipient's summary."""
        ends = dict(recipient.unsent.ends)
        later = recipient.later = _Unsent()
        try:
            is_sent = await recipient.url.send(recipient.unsent.summary.texts())
        finally:
            recipient.later = None
        if is_sent:
            recipient.pace.note_sent(recipient.unsent.first_at, time.monotonic())
            recipient.unsent.release()
            recipient.unsent = later
            self._note_sent(recipient, ends)
        else:
            later.release()

    def _note_sent(self, recipient: _Recipient, ends: dict[Reader, int]) -> None:
        self._marks[recipient.key] |= {reader.track.source.name: end for reader, end in ends.items()}
        self.positions.store()  # first, because the marks that the positions have reached are dropped
        self._store_marks()
        waiting = max(one.unsent.summary.count for one in self._recipients)
        self.counters.acknowledged += self._uncounted - waiting
        self._uncounted = waiting

    def _store_marks(self) -> None:
        positions = {track.source.name: track.ranges[0].position for track in self.positions.logs.values()}
        for key, marks in self._marks.items():
            self._marks[key] = {log: mark for log, mark in marks.items() if mark > positions.get(log, mark)}
        value = json.dumps(self._marks).encode() if any(self._marks.values()) else None
        if value != self._broker.core.storage.meta.get(self._marks_key):
            self._broker.core.store([(self._marks_key, value)])
