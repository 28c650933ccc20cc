"""What a kill or a power cut may lose, by the table in docs/concepts.md, and who may be notified of it."""

import math
from collections import Counter, deque
from typing import NamedTuple

from tests.broker.model import fleet

SYNC_S = 1.1  # a little more than `sync_interval`


class _Rest(NamedTuple):
    """A moment at which the broker had nothing to do, with the number of messages and session changes before it."""

    time_ms: int
    messages: int
    changes: int


class Crashes:
    def __init__(self, ledger):
        self._ledger = ledger
        self._harness = ledger.harness
        self._changes = 0
        self._deleted_below = Counter()  # by log: its highest start at any stop
        # The clock jumps, so a write and its sync may each need a pause. All before the first of these rests is synced.
        self._rests = deque([_Rest(0, 0, 0)], maxlen=3)
        self._log_ends = {}  # by log, at the last rest at which it existed
        self._suspect_gaps = set()  # those that may have held acknowledged messages, as (log, first offset, end offset)

    def session_changed(self):
        self._changes += 1

    @property
    def are_sessions_synced(self):
        return self._rests[0].changes == self._changes

    @property
    def synced(self):
        """A time before which everything was synced, and the number of messages before it."""
        return self._rests[0].time_ms, self._rests[0].messages

    def broker_rests(self):
        now_ms = self._harness.clock.now_ms()
        if now_ms >= self._rests[-1].time_ms + round(SYNC_S * 1000):
            self._log_ends |= {name: log.log_end_offset for name, log in self._harness.storage.logs.items()}
            self._rests.append(_Rest(now_ms, len(self._ledger.published), self._changes))

    def stopping(self):
        ledger = self._ledger
        self._stored = list(filter(ledger.is_stored, ledger.published))
        self._pending = set(filter(ledger.is_pending, self._stored))
        self._gaps_before = self._gaps()
        self._starts = {name: log.log_start_offset for name, log in self._harness.storage.logs.items()}
        self._deleted_below |= self._starts

    def crashed(self, *, is_power_cut):
        """Find the messages that are lost, and check that their durability allows it."""
        for message in self._stored:
            may_be_lost = self._may_lose(message.log, is_power_cut) and message.number >= self._rests[0].messages
            log = self._harness.storage.logs.get(message.log)
            if log is None:  # retention has removed it, or it was too new
                message.is_lost = message in self._pending or may_be_lost
            else:
                is_in_gap = any(gap.from_offset <= message.offset < gap.to_offset for gap in log.gaps)
                message.is_lost = is_in_gap or message.offset >= log.log_end_offset
            is_promised = message.is_acknowledged and not may_be_lost
            assert not (message.is_lost and is_promised), f"not durable: {message}"
        new_gaps = self._gaps() - self._gaps_before
        # The start removes empty topic logs with their gaps. That includes logs whose removal no checkpoint recorded.
        recent = self._log_ends | self._starts
        new_gaps |= {(name, recent[name], math.inf) for name in recent.keys() - self._harness.storage.logs.keys()}
        self._suspect_gaps |= {gap for gap in new_gaps if self._may_lose(gap[0], is_power_cut)}

    def _may_lose(self, log, is_power_cut):
        return log not in fleet.SAFE_LOGS if is_power_cut else log in fleet.FAST_LOGS

    def _gaps(self):
        logs = self._harness.storage.logs
        return {(name, gap.from_offset, gap.to_offset) for name, log in logs.items() for gap in log.gaps}

    def was_deleted(self, notice):
        """Return whether a notice was true before a stop, which undoes a deletion that no checkpoint has recorded."""
        return notice.last < self._deleted_below[notice.log]

    def may_have_lost(self, notice):
        """Return whether a crash may have lost acknowledged messages at the offsets of a notice."""
        return any(
            notice.log in (None, log, log.partition("/")[0]) and notice.first < end and first <= notice.last
            for log, first, end in self._suspect_gaps
        )
