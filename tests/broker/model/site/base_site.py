"""What all sites share: steps, connections, time, stops and the check of the broker's log.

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
from tests.broker.model.site.connection import Connection
from tests.broker.model.watching import watch_log

RATE_PATIENCE_S = 8  # no rate limit of a site delays one packet for longer
MAX_WAIT_S = 60
FAILED_STOP = "messages lost at close"  # a node has stopped without the NATS servers


class _RefusedError(Exception):
    """Ends a step, because its client can't log in now."""


class BaseSite:
    """A subclass provides `harness_type`, `records_type`, `part_types` and `check_gap`."""

    connection_type = Connection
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
        with ExitStack() as stack:
            stack.enter_context(repeatable(setup.pop("hash_seed", 0)))
            self.reports = Reports(stack.enter_context(pytest.MonkeyPatch.context()))
            watch_log(stack, self._log, self.reports)
            self.harness = self.harness_type(self._starting, self.records.appended, **setup)
            stack.callback(self.harness.dispose)
            self._resources = stack.pop_all()
        self.parts = {name: kind(self) for name, kind in self.part_types.items()}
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
        self.tell_parts("check")

    def tell_parts(self, event, **details):
        for part in self.parts.values():
            if hasattr(part, f"on_{event}"):
                getattr(part, f"on_{event}")(**details)

    # What the parts use.

    def note(self, text):
        self.notes[-1].append(text)

    def connect(self, name, version=5, **options):
        if self.may_wait_for_space:
            self.overtaking_clients.add(name)
        connection = self.connection_type(self, name, version, **options)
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

    # The operator.

    def stop(self, how, kept="NOTHING", downtime_s=0):
        """Stop by a "restart", a "kill" or a "power cut", and start again. For `kept`, see `Crash`."""
        is_clean = how == "restart" and self.is_writable
        moment, first_line = self.moment(), self.line_count
        self.tell_parts("stopping")
        self.harness.stop(how, kept, downtime_s)
        is_clean &= not self.lines_with(FAILED_STOP, first_line)
        self._rests.clear()
        if is_clean:
            self._synced_at = moment
        else:
            self.note_crash(moment, is_power_cut=how == "power cut")
        self.tell_parts("started", has_crashed=not is_clean)

    def note_crash(self, moment, *, is_power_cut):
        self._rests.clear()
        self.crashed_at = moment
        self.records.crashed(is_power_cut=is_power_cut)
