"""The oracle of mailboxes: what the broker may and must do with each command. See highway/broker/mailboxes/README.md.

A command is also an ordinary message of the ledger, so a subscriber with a wildcard is owed its record.
"""

import json
import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.broker.model import fleet
from tests.broker.model.claims import Published

REVIEW_MS = 1100  # the broker looks for devices that it has heard from at least once a second
STUCK_CONNECTIONS = 3
APPEND_MS = 100  # after a start, a command has no place among the messages that followed it within this time
LEAST_BYTES, MOST_BYTES = 650, 670  # that a command of the controller counts towards `max_mailbox_bytes`


class Room(NamedTuple):
    """What the limit says of a new command. It isn't certain, because the end of other commands isn't."""

    may_fit: bool
    must_fit: bool
    may_fit_if_empty: bool  # if its mailbox had no commands, and the store as many as now
    must_fit_if_empty: bool


@dataclass(eq=False)
class Letter:
    """A command, and what has happened to it."""

    message: Published
    outcomes: set = field(default_factory=set)  # those that it may have by now, apart from its expiry
    ended_ms: float = math.inf  # when it has surely ended; a crash soon afterwards can undo that
    is_over: bool = False  # it has ended, and the broker has had the time to notice
    is_withdrawn: bool = False
    connections: int = 0  # on which it was sent
    wakes: int = 0  # those of them on which it may have followed a CONNECT or SUBSCRIBE
    rested_ms: float = math.inf  # the broker's first rest after it
    margin_ms: int = 0  # it comes before each message that was sent more than this long after that rest
    is_doubtful: bool = False  # a crash may have lost it, after retention had deleted its record
    was_blocked: bool = False  # its topic was denied or not subscribed to, so later commands may have overtaken it
    was_orphan: bool = False  # its topic had no mailbox for a while, so a client with another name may get its record

    @property
    def device(self):
        return self.message.topic.split("/")[1]

    @property
    def may_have_ended(self):
        return bool(self.outcomes) or self.is_doubtful or self.message.may_have_expired or self.message.is_lost

    @property
    def may_be_stored(self):
        """Whether it may still take room. The broker notices an expiry, or a device's next packet, a little later."""
        return not (self.is_withdrawn or self.message.is_lost or self.is_over)

    @property
    def may_wait(self):
        return self.ended_ms == math.inf and not (self.is_withdrawn or self.message.has_expired or self.message.is_lost)

    def __str__(self):
        return f"the command {self.message}"


class Commands:
    def __init__(self, ledger):
        self._ledger = ledger
        self.letters = {}  # by the number of the message
        self.has_key = True
        self.client_ids = {}  # of the devices whose id is no longer their name
        self._without_resends = set()  # the names of the devices whose commands may end as `unacknowledged`

    def published(self, message):
        if fleet.matches(fleet.BOXES, message.topic):
            assert self.has_key, "the model publishes no command without the key"
            self.letters[message.number] = Letter(message)

    def broker_rests(self):
        now_ms = self._ledger.harness.clock.now_ms()
        for letter in self.letters.values():
            letter.rested_ms = min(letter.rested_ms, now_ms)
            letter.is_over = now_ms > min(letter.ended_ms, letter.message.expires_by) + 2 * REVIEW_MS

    def started(self):
        for letter in self.letters.values():
            letter.margin_ms, letter.is_over = APPEND_MS, False

    def room_for(self, message):
        """Apply "A mailbox can fill up" of the manual to a command that is about to be sent."""
        limit, device = self._ledger.harness.mailbox_bytes, Letter(message).device

        def fits(letters, size, reserved):
            free = limit - reserved - size * (len(letters) + 1)
            return size * (1 + sum(letter.device == device for letter in letters)) <= free, size <= free

        sure = [letter for letter in self.letters.values() if not letter.may_have_ended]
        possible = [letter for letter in self.letters.values() if letter.may_be_stored]
        is_connected = any(one.name == device for one in self._ledger.devices)
        may_fit, may_fit_if_empty = fits(sure, LEAST_BYTES, 0 if is_connected else limit // 10)
        must_fit, must_fit_if_empty = fits(possible, MOST_BYTES, limit // 10)
        if self._ledger.harness.broker.dispatcher.mailboxes.table.is_sorting:  # see the edge cases of the package
            may_fit = may_fit_if_empty
        return Room(may_fit, must_fit, may_fit_if_empty, must_fit_if_empty)

    def check_stored(self, message, room, *, is_waiting):
        letter = self.letters[message.number]
        if is_waiting:
            assert room.may_fit, f"overfull: {letter} has no room"
            return
        self._ledger.note("", f"dropped {message.number}")
        assert self._ledger.harness.mailbox_full == "drop", f"lost command: {letter} was dropped"
        assert not room.must_fit, f"lost command: {letter} was dropped, although it had room"
        assert room.may_fit_if_empty, f"no back pressure: {letter} was dropped, although the whole store is full"
        self.ended(letter, "refused")

    def check_closed(self, message, room):
        assert not room.must_fit, f"refused: a command on {message.topic}, although it had room"
        assert not (self._ledger.harness.mailbox_full == "drop" and room.must_fit_if_empty), (
            f"sender stopped: by the full mailbox of {message.topic}"
        )

    def set_key(self, has_key):
        self.has_key = has_key
        self._expose()

    def _expose(self):
        for letter in self.letters.values():
            letter.was_orphan |= not self.has_key

    def check_sent(self, device, message):
        """Check a message that a device gets, and return its letter; None if it is only a stranger's copy."""
        letter = self.letters[message.number]
        what = f"{device.name} got {letter}"
        assert not message.has_expired, f"late: {what} after it had expired"
        assert not device.is_denied(message.topic), f"denied: {what}"
        assert not message.is_lost, f"not atomic: {what}, whose record was lost"
        if letter.was_orphan and letter.device != device.name:
            return None
        assert letter.device == device.name, f"wrong device: {what}"
        assert self.has_key, f"sent without a mailbox: {what}"
        assert not letter.is_withdrawn, f"not withdrawn: {what}"
        assert letter.ended_ms == math.inf, f"duplicate: {what} again"
        assert letter not in device.got, f"duplicate: {what} twice on one connection"
        for older in () if device.is_dead else self.letters.values():  # a newer connection may have had its topic
            is_first = older.device == device.name and older.message.number < message.number
            is_free = not older.was_blocked or older.message.topic == message.topic
            if is_first and is_free and not older.may_have_ended:
                assert older in device.got, f"order of commands: {what} before {older}"
        return letter

    def check_place(self, device, broadcast):
        """Check that a broadcast comes after a device's older commands, and before its newer ones."""
        what = f"order of publishing: {device.name} got {broadcast}"
        for letter in () if device.is_dead else self.owed_to(device):
            assert letter.was_blocked or letter.was_orphan or not self._precedes(letter, broadcast), (
                f"{what} before {letter}"
            )
        for letter in () if self._ledger.schedule.may_be_overtaken(broadcast) else device.got:
            assert letter.message.number < broadcast.precedes, f"{what} after {letter}"

    def _precedes(self, letter, broadcast):
        """Return whether a command is surely older than a broadcast, and so are those that it must follow."""
        own = (one for one in self.letters.values() if one.device == letter.device and one.may_wait)
        earlier = (one for one in own if one.message.number <= letter.message.number)
        return all(broadcast.sent_ms > one.rested_ms + one.margin_ms for one in earlier)

    def sent(self, letter, *, is_awake):
        letter.connections += 1
        letter.wakes += is_awake
        self._allow_giving_up(letter)

    def limit_resends(self, name):
        """Note that a device has a clean session, or a subscription whose QoS `mailbox_qos` raises."""
        self._without_resends.add(name)
        for letter in self.letters.values():
            self._allow_giving_up(letter)

    def _allow_giving_up(self, letter):
        """Sends that follow no CONNECT or SUBSCRIBE count as one, because their connections may be dead."""
        if letter.device in self._without_resends and min(letter.connections, letter.wakes + 1) >= STUCK_CONNECTIONS:
            letter.outcomes.add("unacknowledged")

    def ended(self, letter, outcome):
        """Note that the broker knows a command's outcome."""
        letter.outcomes.add(outcome)
        letter.ended_ms = min(letter.ended_ms, self._ledger.harness.clock.now_ms())

    def note_blocked(self, device):
        for letter in () if device.is_dead else self.letters.values():
            letter.was_blocked |= letter.device == device.name and not device.may_get(letter.message.topic)

    def owed_to(self, device):
        """Return the commands that surely wait, and that a device could get on its connection."""
        own = (letter for letter in self.letters.values() if letter.device == device.name and letter not in device.got)
        return [one for one in own if self.has_key and not one.may_have_ended and device.may_get(one.message.topic)]

    def withdrawn(self, topic, found):
        """Check and note the result of a withdrawal. `found` maps each command's payload to its `may_have_arrived`."""
        for number, letter in self.letters.items():
            if number in found:
                assert letter.ended_ms == math.inf, f"still waiting: {letter} was withdrawn after its end"
                assert found[number] or not letter.connections, f"sent in secret: {letter} may have arrived"
                letter.is_withdrawn, letter.outcomes = True, {"withdrawn"}
            elif letter.message.topic == topic:
                assert letter.may_have_ended, f"lost command: {letter} could not be withdrawn"
        self._expose()

    def crashed(self, synced_ms, synced_messages):
        """Allow what a crash undoes. All that happened before `synced_ms` was on the disk."""
        for number, letter in self.letters.items():
            if letter.ended_ms + REVIEW_MS > synced_ms:
                letter.ended_ms = math.inf
            letter.is_doubtful |= number >= synced_messages and not self._ledger.is_stored(letter.message)

    def check_all_ended(self):
        for letter in self.letters.values():
            assert letter.may_have_ended, f"lost command: {letter} has no outcome"

    def check_receipts(self, payloads):
        """Check that each command has one receipt, with an outcome that it may have had."""
        receipts = [json.loads(payload) for payload in payloads]
        counts = Counter(int(receipt["payload"]) for receipt in receipts)
        for number, letter in self.letters.items():
            allowed = {0} if letter.message.is_lost else {0, 1} if letter.is_doubtful else {1}
            assert counts[number] in allowed, f"wrong receipts: {letter} has {counts[number]}"
        for receipt in receipts:
            letter = self.letters[int(receipt["payload"])]
            is_expired = receipt["status"] == "expired" and letter.message.may_have_expired and not letter.is_withdrawn
            assert is_expired or receipt["status"] in letter.outcomes, (
                f"false receipt: {receipt['status']} for {letter}"
            )
