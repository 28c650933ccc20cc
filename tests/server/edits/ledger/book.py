"""The ledger itself: which messages must be stored, who is owed which, and who must not get which.

A claim ends only by a delivery, or by an `Excuse`.
"""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum

from highway.mqtt.topics import matches
from tests.server.edits.ledger.layout import BUILT_IN_RETENTION_S, DAY_S, LOW_BYTES, seconds_of
from tests.server.edits.ledger.site import expect

SESSION = "session"  # the role of an offline persistent session
DEVICES = "devices"  # the role of the devices with mailboxes
MAX_BYTES = "storage.max_bytes"
LIMIT_KEYS = ("retention", "retention_bytes", "cleanup", "history")
_SOON_S = 60  # a lower retention needs consent for what it deletes within this time


class Excuse(Enum):
    """The exceptions to the rule, each with its reason."""

    # For a loss.
    CONSENT = "the operator has passed --allow-trim for a loss that the advice has named, or without asking"
    SKIP = "the operator has passed --skip, or `--to latest`"
    OTHER_HEIR = "the operator has followed the advice to give a removed reader's backlog to another reader"
    TOPIC_WAS_REMOVED = "a message is no backlog if the bridge or sink ran without its topic when it was published"
    CLUSTER_SIZE_LIMIT = "a cluster's `retention_bytes` doesn't wait for the history, and the operator has accepted it"
    # For a repetition.
    SEEK_BACK = "the operator has asked for earlier messages"
    NEW_NAME_HAS_RUN = "after a start, a new name begins by its own `start`, and a hand-over can repeat its work"
    NAME_IS_BACK = "the positions of a name stay for ever, and adding the name again continues there"
    # For a limit that applies without consent.
    DELETES_NOTHING_YET = "a limit that deletes nothing yet isn't held, because a new one protects the disk"
    # For an edit that applies without advice.
    MAILBOX_AT_START = "a start can't hold the removal of `mailbox`: it keeps the commands, and reports a problem"
    # For a second command.
    RENAME_FIRST = "after a start, the advice for a renamed reader must not delete the messages of another problem"
    # For a refusal.
    CLUSTER_ENTRIES = (
        "a cluster's start holds the topic entries as a whole, so an edit of another entry applies them all"
    )


@dataclass
class Message:
    number: int
    topic: str
    size: int
    log: str
    time_ms: int
    is_poison: bool = False


class Book:
    def __init__(self, trace, *, is_cluster):
        self.messages = {}  # by number
        self.stored = set()  # the numbers of the messages that must be in their logs
        self.readings = set()  # the numbers that must be in a history
        self.owed = defaultdict(set)  # by role
        self.barred = defaultdict(dict)  # by role, why each message must not arrive
        self.limits = {}  # the keys of each log's entry that may delete messages
        self.max_bytes = None
        self._trace = trace
        self._is_cluster = is_cluster

    def add(self, message, *, is_reading):
        self.messages[message.number] = message
        self.stored.add(message.number)
        if is_reading:
            self.readings.add(message.number)

    def note_arrival(self, role, number):
        why = self.barred[role].get(number)
        expect(why is None, f"barred: {role} gets a message that {why}", self.messages[number])
        self.owed[role].discard(number)

    def check_delivered(self, role):
        expect(not self.owed[role], f"backlog: {role} never gets these messages", self.describe(self.owed[role]))

    def bar(self, role, numbers, why):
        self.owed[role].difference_update(numbers)
        self.barred[role] |= dict.fromkeys(numbers, why)

    def give_up(self, role, numbers, excuse):
        if lost := self.owed[role].intersection(numbers):
            self._trace.append(f"  ({role} may lose {len(lost)} messages: {excuse.name})")
            self.owed[role] -= lost

    def allow_repeats(self, role, excuse):
        if self.barred.pop(role, None):
            self._trace.append(f"  ({role} may repeat messages: {excuse.name})")

    def matching(self, topic_filter, numbers):
        return {one for one in numbers if matches(topic_filter.encode(), self.messages[one].topic.encode())}

    def describe(self, numbers):
        """Return a short text for a report; "" without any number."""
        messages = [self.messages[number] for number in sorted(numbers)]
        return ", ".join(f"{one.number} ({one.topic} in {one.log})" for one in messages[:8]) + (
            f", {len(messages)} in all" if messages else ""
        )

    def _of_log(self, log, numbers):
        return [self.messages[number] for number in sorted(numbers) if self.messages[number].log == log]

    def _claimed(self):
        return self.stored.union(*self.owed.values())

    def doomed(self, log, entry, key, now_ms):
        """Return the claimed messages, or readings, of which a key of a log's entry would certainly delete some."""
        if key not in entry:
            return set()
        stored = self._of_log(log, self.stored)
        if key == "retention":
            before_ms = now_ms - 1000 * (seconds_of(entry, key) - _SOON_S)
            return {one.number for one in self._of_log(log, self._claimed()) if one.time_ms < before_ms}
        if key == "retention_bytes":
            is_over = sum(one.size for one in stored) > 2 * LOW_BYTES
            return {one.number for one in stored if is_over}
        if key == "cleanup":
            return {one.number for one in stored} - set({one.topic: one.number for one in stored}.values())
        # A single broker deletes a history in segments of 30 days. Queries find younger readings in the log too.
        before_ms = now_ms - 1000 * (seconds_of(entry, key) + (0 if self._is_cluster else 30 * DAY_S))
        return {one.number for one in self._of_log(log, self.readings - self.stored) if one.time_ms < before_ms}

    def doomed_by_total(self, max_bytes):
        is_over = max_bytes and sum(self.messages[number].size for number in self.stored) > 1.5 * max_bytes
        return self.matching("camera/#", self.stored) if is_over else set()

    @staticmethod
    def is_lower(entry, accepted, key):
        """Return whether a key of an entry may delete more than the accepted keys."""
        if key in ("retention", "history") and key in accepted:
            return seconds_of(entry, key) < seconds_of(accepted, key)
        return key not in accepted

    def apply_limits(self, now_ms):
        """End the claims to whatever the accepted limits may have deleted by now."""
        for log, entry in self.limits.items():
            messages = self._of_log(log, self._claimed())
            newest = {one.topic: one.number for one in messages}
            retention_s = seconds_of(entry, "retention")
            for one in messages:
                age_s = (now_ms - one.time_ms) / 1000
                is_expired = retention_s is not None and age_s >= retention_s - _SOON_S
                is_compacted = "cleanup" in entry and newest[one.topic] != one.number
                if self._is_cluster and "retention_bytes" in entry and one.number in self.stored & self.readings:
                    self._trace.append(f"  (the history may lack {one.number}: {Excuse.CLUSTER_SIZE_LIMIT.name})")
                    self.readings.discard(one.number)
                if is_expired or is_compacted or "retention_bytes" in entry:
                    self._forget(one.number)
                elif age_s >= BUILT_IN_RETENTION_S:
                    self.stored.discard(one.number)  # flood protection has copies for sessions and groups
            if (history_s := seconds_of(entry, "history")) is not None:
                before_ms = now_ms - 1000 * (history_s - _SOON_S)
                self.readings -= {one.number for one in self._of_log(log, self.readings) if one.time_ms <= before_ms}
        if self.max_bytes:
            # The quota takes from the entry that uses the most space, and the other entries together fit into it.
            self.stored -= self.matching("camera/#", self.stored)

    def _forget(self, number):
        self.stored.discard(number)
        for numbers in self.owed.values():
            numbers.discard(number)
