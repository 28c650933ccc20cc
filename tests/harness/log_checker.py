"""Check the logs of a broker against what was sent to them, across any number of crashes.

A `LogChecker` records what publishers sent, what the broker acknowledged and what live subscribers received. The test
reads each log after every crash. The checker then verifies that:

- each stored message was sent to that topic since the last check, is stored once, and is in the order of sending;
- each acknowledged message is stored. A durability mode may lose those of the last moments before the crash, but only
  behind everything that survived;
- an offset that a subscriber received never belongs to another message, even if the message itself is lost;
- the broker reports every range of offsets without messages as a gap.

At the end, the test reads the whole log again and compares it with the results of all checks. Faults are counted and
described instead of raised, so that a test can report all of them.
"""

import threading
import time
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field

from crc32c import crc32c

from tests.harness.log_reader import StoredRecord

__all__ = ["CheckResult", "LogChecker", "LogCheckers"]

_MAX_FAULTS = 20


@dataclass
class CheckResult:
    """The totals of all checks of one log."""

    acked: int = 0
    stored: int = 0
    lost: int = 0  # acknowledged messages that are missing
    lost_too_early: int = 0  # of these, the ones that the durability mode must keep
    longest_window: float = 0.0  # seconds between the oldest lost acknowledgement and the crash
    wrong: int = 0
    reused: int = 0
    faults: list[str] = field(default_factory=list)  # descriptions of the first faults


@dataclass(slots=True)
class _Sent:
    payload: bytes
    acked_at: float | None = None


class LogChecker:
    """Checks one log. Payloads must be unique within a topic."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.unchecked_topics: set[str] = set()
        self.result = CheckResult()
        self.next_offset = 0  # the first offset that no check has covered
        self._offsets = array("q")  # of the checked records, with a checksum of each
        self._checksums = array("L")
        # Since the last check:
        self._sent: dict[str, list[_Sent]] = {}
        self._numbers: dict[tuple[str, bytes], int] = {}
        self._delivered: dict[int, StoredRecord] = {}
        # Records that a subscriber received and a crash then lost. Their offsets must stay unused.
        self._delivered_and_lost: dict[int, StoredRecord] = {}

    def add_sent(self, topic: str, payload: bytes) -> int:
        """Record a message that is about to be sent; return its number within the topic."""
        messages = self._sent.setdefault(topic, [])
        self._numbers[topic, payload] = len(messages)
        messages.append(_Sent(payload))
        return len(messages) - 1

    def add_acked(self, topic: str, number: int) -> None:
        self._sent[topic][number].acked_at = time.monotonic()
        self.result.acked += 1

    def add_delivered(self, records: list[StoredRecord]) -> None:
        """Record what a live subscriber received."""
        for record in records:
            if record.offset < self.next_offset:
                self._reused(record, f"an offset below {self.next_offset}, which was checked after the last crash")
            self._compare(record, self._delivered_and_lost)
            self._compare(record, self._delivered)
            self._delivered[record.offset] = record

    def check_after_crash(self, records: list[StoredRecord], crashed_at: float, window: float | None) -> None:
        """Check the log's records from `next_offset` on against everything since the last check.

        `window`: how many seconds before the crash an acknowledged message may have been lost; None: never.
        """
        numbers: dict[str, list[int]] = {topic: [] for topic in self._sent}
        for record in records:
            self._compare(record, self._delivered_and_lost)
            self._compare(record, self._delivered)
            if record.offset < self.next_offset:
                self.add_fault(f"offset {record.offset} follows {self.next_offset - 1}")
            self.next_offset = record.offset + 1
            self._offsets.append(record.offset)
            self._checksums.append(_checksum(record))
            if record.topic in self.unchecked_topics:
                continue
            number = self._numbers.get((record.topic, record.payload))
            if number is None:
                self.add_fault(f"{record} was not sent since the last check")
                continue
            before = numbers[record.topic]
            if before and number <= before[-1]:
                self.add_fault(f"{record}: message {number} of its topic follows message {before[-1]}")
            before.append(number)
        self.result.stored += len(records)
        for topic, stored in numbers.items():
            self._count_lost(topic, stored, crashed_at, window)
        kept = {record.offset for record in records}
        self._delivered_and_lost.update(
            (offset, record) for offset, record in self._delivered.items() if offset not in kept
        )
        self._sent, self._numbers, self._delivered = {}, {}, {}

    def _count_lost(self, topic: str, stored: list[int], crashed_at: float, window: float | None) -> None:
        survived, last = set(stored), max(stored, default=-1)
        for number, message in enumerate(self._sent[topic]):
            if message.acked_at is None or number in survived:
                continue
            age = crashed_at - message.acked_at
            self.result.lost += 1
            self.result.longest_window = max(self.result.longest_window, age)
            if window is None or age > window or number < last:
                self.result.lost_too_early += 1
                self._describe(
                    f"message {number} of {topic}, acknowledged {age:.3f} s before the crash, is lost"
                    f"; the last message that survived is {last}"
                )

    def check_gaps(self, records: list[StoredRecord], gaps: list[tuple[int, int]], start: int) -> None:
        """Check that the reported gaps cover all offsets from `start` on that lie between the records."""
        reported = sorted(gaps)
        expected = start
        for record in records:
            missing, end, expected = expected, record.offset, record.offset + 1
            for first, behind in reported:
                if first <= missing < behind:
                    missing = behind
            if missing < end:
                self.add_fault(f"offsets {missing} to {end - 1} hold no messages, and no gap was reported")

    def check_whole_log(self, records: Iterable[StoredRecord], log_start: int) -> None:
        """Compare the whole log with all earlier checks; retention has deleted everything below `log_start`."""
        index = bisect_left(self._offsets, log_start)
        for record in records:
            if index >= len(self._offsets):
                return  # the rest was stored after the last check
            if (record.offset, _checksum(record)) != (self._offsets[index], self._checksums[index]):
                self.add_fault(f"{record} was read where an earlier check found offset {self._offsets[index]}")
                return
            index += 1
        if index < len(self._offsets):
            self.add_fault(f"the log ends before offset {self._offsets[index]}, which an earlier check found")

    def _compare(self, record: StoredRecord, others: dict[int, StoredRecord]) -> None:
        other = others.get(record.offset)
        if other is not None and other != record:
            self._reused(record, f"this offset belonged to {other}")

    def _reused(self, record: StoredRecord, why: str) -> None:
        self.result.reused += 1
        self._describe(f"{record}: {why}")

    def add_fault(self, text: str) -> None:
        self.result.wrong += 1
        self._describe(text)

    def _describe(self, text: str) -> None:
        if len(self.result.faults) < _MAX_FAULTS:
            self.result.faults.append(f"{self.name}: {text}")


def _checksum(record: StoredRecord) -> int:
    return crc32c(record.payload, crc32c(record.topic.encode()))


class LogCheckers(dict[str, LogChecker]):
    """The checkers of several logs, by log name. The first level of a topic names its log. Thread-safe."""

    def __init__(self, *names: str) -> None:
        super().__init__((name, LogChecker(name)) for name in names)
        self._lock = threading.Lock()

    def add_sent(self, topic: str, payload: bytes) -> int:
        """Record a message that is about to be sent; return its number within the topic."""
        with self._lock:
            return self[topic.partition("/")[0]].add_sent(topic, payload)

    def add_acked(self, topic: str, number: int) -> None:
        with self._lock:
            self[topic.partition("/")[0]].add_acked(topic, number)
