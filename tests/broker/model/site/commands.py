"""Mailboxes: a device gets its commands in order, whatever its session, and each ended command has a receipt."""

import json
from dataclasses import dataclass, field

from tests.broker.model.site import layout
from tests.broker.model.site.sessions import SESSION_S

MAX_CONNECTIONS = 3  # the broker gives a command up after so many without a PUBACK


@dataclass(eq=False)
class Command:
    message: object
    ended_at: int = 0  # the moment of its last PUBACK, or of its withdrawal
    outcomes: set = field(default_factory=set)  # those that a receipt may have
    connections: int = 0  # those of its device that have ended while it waited
    may_be_on_its_way: bool = False  # although it is withdrawn


class Commands:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._commands = {}  # by message
        self._open = {}  # the connections, by device
        self._unstored_until = 0  # the last moment at which the broker may have been unable to store an outcome

    def _of(self, device):
        return [one for one in self._commands.values() if one.message.topic.startswith(f"box/{device}/")]

    def _statuses(self, command):
        records = self._records.by_topic[layout.RECEIPT_PREFIX + command.message.topic]
        receipts = (json.loads(one.payload) for one in records if not one.is_lost)
        return [one["status"] for one in receipts if one["payload"] == command.message.payload.decode()]

    def _waits(self, command):
        """Return whether a command must be in its mailbox."""
        message = command.message
        is_stored = message.is_acknowledged and message.record and not message.may_be_lost
        return is_stored and not command.ended_at and "unacknowledged" not in self._statuses(command)

    # The operator and the sender.

    def place_mailboxes(self, how, log, durability, cleanup):
        """Add the topic entry of the commands, or replace it."""
        self._site.harness.mailboxes = layout.Entry(layout.BOXES, log, durability, cleanup)
        self._site.apply(how)

    def command(self, topics, qos=1):
        if self._site.harness.mailboxes:
            count = len(self._records.messages)
            self._site.parts["publishers"].publish(topics, "plain", qos)
            self._commands |= {message: Command(message) for message in self._records.messages[count:]}

    def withdraw(self, device):
        site = self._site
        if not (site.harness.mailboxes and site.is_writable):
            return
        mailboxes, own = site.harness.any_broker().dispatcher.mailboxes, self._of(device)
        payloads = {command.message.payload for command in own}
        chosen = [one for one in mailboxes.table.commands.values() if one.message.payload in payloads]
        waiting = list(filter(self._waits, own))
        withdrawn = {one.message.payload for one in mailboxes.withdraw(chosen)}
        for command in own:
            assert command.message.payload in withdrawn or command not in waiting, f"not waiting: {command.message}"
            if command.message.payload in withdrawn:
                self._end(command, "withdrawn")
                command.may_be_on_its_way = device in self._open

    def _end(self, command, outcome):
        command.ended_at = self._site.moment()
        command.outcomes.add(outcome)

    # The devices.

    def device_wakes(self, device, version=5, is_persistent=False, reads=True):  # noqa: FBT002
        """Connect and subscribe unless the device is online. If it reads, check that no command is missing."""
        site = self._site
        if not site.harness.mailboxes:
            return
        if device in self._open and not self._open[device].is_open:
            self.device_sleeps(device)
        if device not in self._open:
            session = {"clean_start": not is_persistent, "session_expiry_interval": SESSION_S * is_persistent}
            options = session if version == 5 else {"clean": not is_persistent}
            self._open[device] = site.connect(device, version, **options)
            if not self._open[device].subscribe((f"box/{device}/#", 1)):
                assert is_persistent or not site.is_writable, f"refused: {device}"
                self.device_sleeps(device)
        if reads and device in self._open:
            self._read(device)

    def _read(self, device):
        site, connection = self._site, self._open[device]
        waiting = list(filter(self._waits, self._of(device)))
        got = [self._commands[self._records.message_in(packet)] for packet in connection.read()]
        for command in got:
            what = f"{device} got {command.message}"
            assert command in self._of(device), f"wrong device: {what}"
            may_return = command.ended_at <= max(site.crashed_at, self._unstored_until)
            assert may_return or command.may_be_on_its_way, f"repeated: {what} after {command.outcomes}"
            command.may_be_on_its_way = False
            self._end(command, "acknowledged")
        moments = [command.message.record.moment for command in got]
        assert moments == sorted(set(moments)), f"order of commands: {[str(one.message) for one in got]}"
        for command in waiting if connection.is_open else ():
            assert not self._waits(command), f"missing: {device} did not get {command.message}"

    def device_sleeps(self, device):
        """The device loses its connection, with all that it hasn't read."""
        if device in self._open:
            self._open[device].close()
            self._connection_ended(device)

    def _connection_ended(self, device):
        del self._open[device]
        for command in self._of(device):
            command.may_be_on_its_way = False
            command.connections += 1
            if command.connections >= MAX_CONNECTIONS:
                command.outcomes.add("unacknowledged")

    # Checks.

    def on_stopping(self):
        for device in list(self._open):
            self._connection_ended(device)

    def on_check(self):
        if not self._site.is_writable:
            self._unstored_until = self._site.moment()

    def on_balance(self):
        for device in layout.BOX_DEVICES if self._commands else ():
            self.device_wakes(device)
            self.device_sleeps(device)
        self._site.wait(1.1)
        for command in self._commands.values():
            statuses, message = self._statuses(command), command.message
            assert set(statuses) <= command.outcomes, f"wrong receipt: {message} has {statuses}"
            assert statuses or not command.ended_at or message.may_be_lost, f"no receipt: {message}"
            assert len(statuses) < 2 or len(self._site.harness.brokers) > 1, f"two receipts: {message} has {statuses}"
