"""A site: its broker, its disk and its operator. The other modules of this package have the clients' steps.

Each step ends with the broker at rest, and judges outcomes. Every step is possible in every state, so that any steps
can be left out of a failed run.
"""

import logging
from collections import deque
from contextlib import ExitStack, suppress
from itertools import count
from logging.handlers import BufferingHandler

import pytest

from tests.broker.model.crashes import SYNC_S
from tests.broker.model.repeatable import repeatable
from tests.broker.model.reports import Reports
from tests.broker.model.site import layout
from tests.broker.model.site.commands import Commands
from tests.broker.model.site.connection import Connection
from tests.broker.model.site.devices import Devices
from tests.broker.model.site.imports import Imports
from tests.broker.model.site.programs import Programs
from tests.broker.model.site.publishers import Publishers
from tests.broker.model.site.records import Records
from tests.broker.model.site.retained import Retained
from tests.broker.model.site.sessions import Sessions
from tests.broker.model.site.site_broker import SiteBroker
from tests.broker.model.watching import watch_log
from tests.harness import packets5

PARTS = {
    "publishers": Publishers,
    "retained": Retained,
    "devices": Devices,
    "sessions": Sessions,
    "programs": Programs,
    "imports": Imports,
    "commands": Commands,
}
RATE_PATIENCE_S = 8  # no rate limit of a site delays one packet for longer
MAX_WAIT_S = 60
FAILED_STOP = "messages lost at close"  # a node has stopped without the NATS servers


class _RefusedError(Exception):
    """Ends a step, because its client can't log in now."""


class Site:
    harness_type, records_type = SiteBroker, Records
    keeps_refused = False  # whether a message for which there is no space is stored later

    def __init__(self, **setup):
        self.setup = dict(setup)
        self.steps, self.notes = [], [[]]
        self.checksum = 0  # of all packets that clients got
        self._moments = count(1)
        self._rests = deque(maxlen=2)  # the moments before the last pauses that were long enough for a sync
        self._synced_at = 0
        self.crashed_at = 0  # the moment of the last stop that may have lost something
        self.is_full = self._has_been_full = False
        self.overtaking_clients = set()  # their events may have passed older ones that waited for space
        self.records = self.records_type(self)
        self._log = BufferingHandler(capacity=1 << 30)
        self._checked_lines = 0
        self._versions = [[]]  # the entries that the operator has applied
        with ExitStack() as stack:
            stack.enter_context(repeatable(setup.pop("hash_seed", 0)))
            self.reports = Reports(stack.enter_context(pytest.MonkeyPatch.context()))
            watch_log(stack, self._log, self.reports)
            self.harness = self.harness_type(self._starting, self.records.appended, **setup)
            stack.callback(self.harness.dispose)
            self._resources = stack.pop_all()
        self.parts = {name: kind(self) for name, kind in PARTS.items()}
        self._entries_changed()
        self.notes.clear()

    def _starting(self):
        self.started_at = self.moment()

    def close(self):
        """Keep only the record of the run, so that the broker is freed while its objects still have their hashes."""
        del self.harness, self.parts, self.records
        self._log.flush()
        self._resources.close()

    def do(self, name, *arguments):
        self.steps.append((name, *arguments))
        self.notes.append([])
        owner = next(one for one in (self, *self.parts.values()) if hasattr(one, name))
        with suppress(_RefusedError):
            getattr(owner, name)(*arguments)
        self.settle()
        self._check_log()
        self.records.check()
        self._tell_parts("check")

    def _tell_parts(self, event, **details):
        for part in self.parts.values():
            if hasattr(part, f"on_{event}"):
                getattr(part, f"on_{event}")(**details)

    # What the parts use.

    def note(self, text):
        self.notes[-1].append(text)

    def connect(self, name, version=5, **options):
        if self.may_wait_for_space:
            self.overtaking_clients.add(name)
        connection = Connection(self, name, version, **options)
        if connection.connack and self.may_refuse(connection.connack[1]):
            self.note(f"{name} <- refused")
            raise _RefusedError
        return connection

    def may_refuse(self, _code):
        """Return whether any login may be refused with a reason code now."""
        return False

    def moment(self):
        """Return a number that is higher than all earlier ones, because the clock often stands still."""
        return next(self._moments)

    def is_synced(self, moment):
        """Return whether no crash can undo what happened at a moment."""
        return moment < self._synced_at

    @property
    def now_ms(self):
        return self.harness.clock.now_ms()

    @property
    def is_writable(self):
        return not self.is_full and not self.harness.has_fault

    @property
    def may_wait_for_space(self):
        return self.keeps_refused and not self.is_writable

    @property
    def may_groups_wait(self):
        """Whether groups may get nothing now."""
        return False

    @property
    def is_at_max_sessions(self):
        return any(len(broker.sessions) >= self.harness.settings.max_sessions for broker in self.harness.brokers)

    @property
    def patience_s(self):
        return RATE_PATIENCE_S * self.harness.has_rates

    @property
    def line_count(self):
        return len(self._log.buffer)

    def lines_with(self, text, start=0):
        """Return the broker's log records that contain a text, from the line number `start` on."""
        return [line for line in self._log.buffer[start:] if text in line.getMessage()]

    def check_gap(self, name, gap):
        """A notice is true. After a crash, a range of unused offsets may count as deleted."""
        is_deleted = gap.reason == "retention" and self.records.has_deleted(gap.log, gap.first, gap.last)
        is_true = (is_deleted and not self.records.has_readable(gap)) or self.crashed_at
        assert is_true, f"false notice: {name} got {gap}"

    def is_expected(self, line):
        """Return whether an error may be logged."""
        return self._has_been_full and not line.exc_info

    def _check_log(self):
        for line in self._log.buffer[self._checked_lines :]:
            assert line.levelno < logging.ERROR or self.is_expected(line), f"error logged: {self._log.format(line)}"
        self._checked_lines = self.line_count

    # Time.

    def settle(self):
        self.harness.run_until(self.harness.is_idle)

    def wait(self, *pauses_s):
        for seconds in pauses_s:
            self.settle()
            before, was_writable = self.moment(), self.is_writable
            self.harness.clock.advance(seconds)
            self.settle()
            if not (was_writable and self.is_writable):
                self._rests.clear()
            elif seconds >= SYNC_S:  # the clock jumps, so a write and its sync may each need a pause
                self._rests.append(before)
                if len(self._rests) == self._rests.maxlen:
                    self._synced_at = self._rests[0]

    def pass_time_until(self, condition, complaint):
        """Let as little time pass as `condition` needs."""
        deadline_ms = self.now_ms + MAX_WAIT_S * 1000
        self.settle()
        while not condition():
            assert self.now_ms < deadline_ms, f"no answer: {complaint}"
            self.wait(0.25)

    # The disk.

    def fill_disk(self, when, has_reserve):
        """Fill the disk "now", or with the broker's "next" write. Without `has_reserve`, freeing RESERVE doesn't help."""
        self.harness.fill(has_reserve=has_reserve)
        self.is_full = self._has_been_full = True
        if when == "now":
            camera = self.connect("camera")
            camera.send(packets5.publish("status/camera", b"picture"))
            camera.close()

    def free_disk(self):
        """Return as soon as the broker accepts messages again, as a publisher that keeps trying would."""
        self.harness.free()
        self.is_full = False
        self.pass_time_until(lambda: self.is_writable, "the broker doesn't notice the free space")

    # The operator.

    def stop(self, how, kept="NOTHING", downtime_s=0):
        """Stop by a "restart", a "kill" or a "power cut", and start again. For `kept`, see `Crash`."""
        is_clean = how == "restart" and self.is_writable
        moment, first_line = self.moment(), self.line_count
        self._tell_parts("stopping")
        self.harness.stop(how, kept, downtime_s)
        is_clean &= not self.lines_with(FAILED_STOP, first_line)
        self._rests.clear()
        if is_clean:
            self._synced_at = moment
        else:
            self.crashed_at = moment
            self.records.crashed(is_power_cut=how == "power cut")
        self._tell_parts("started", has_crashed=not is_clean)

    def apply(self, how):
        """Apply the configuration by a "reload", or by a way to `stop`."""
        self._entries_changed()
        if (edited := self.harness.edited) != self._versions[-1]:
            self._versions.append(list(edited))
        if how == "reload":
            self.harness.reload()
        else:
            self.stop(how)

    def _entries_changed(self):
        self.records.entries_changed(self.harness.entries)
        self._tell_parts("entries_changed")

    def add_entry(self, how, place, *fields):
        """Add a `layout.Entry`. It replaces the entries with its filter or log."""
        entry, harness = layout.Entry(*fields), self.harness
        harness.edited = [
            one for one in harness.edited if one.topic_filter != entry.topic_filter and one.log != entry.log
        ]
        harness.edited.insert(place, entry)
        self.apply(how)

    def change_entry(self, how, place, key, value):
        if edited := self.harness.edited:
            edited[place % len(edited)] = edited[place % len(edited)]._replace(**{key: value})
            self.apply(how)

    def remove_entry(self, how, place):
        if edited := self.harness.edited:
            del edited[place % len(edited)]
            self.apply(how)

    def undo_edit(self, how):
        self.harness.edited = list(self._versions[-2:][0])
        self.apply(how)

    def reject_unmatched(self, how, is_rejected):
        self.harness.rejects_unmatched = is_rejected
        self.apply(how)

    def balance(self):
        """With space and time, all is settled. A restart changes nothing about that."""
        self.free_disk()
        for is_restarted in (False, True):
            if is_restarted:
                self.stop("restart")
            self.wait(SYNC_S, SYNC_S, 6, 31, SYNC_S)
            self._tell_parts("balance")
