"""Gather what the pure functions of `plans.py` need: the facts of the segments, the time, the backlogs and the free space.

Rounds of retention and previews both plan through it. Only the loop thread uses it.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

from highway.errors import DiskFullError, StorageError
from highway.storage.core import Core
from highway.storage.segment.segment import Segment
from highway.storage.settings import LogSettings

from .backlogs import Backlogs, Sparing
from .cuts import space_for_copies
from .deletions import AGE, ORDER
from .log import Log
from .plans import Plan, Round, plan, plan_round
from .segment_facts import SegmentFacts, count_below, facts_of, parts_of
from .segment_sizes import SegmentSizes


def units_of(log: Log, segments: Sequence[Segment], sizes: SegmentSizes) -> list[SegmentFacts]:
    """Return the facts of a log's segments, with the oversized ones in parts. Call it in the pool."""
    units: list[SegmentFacts] = []
    for segment, whole in zip(segments, facts_of(segments, log.last_ms), strict=True):
        if whole.records and sizes.is_oversized(segment):
            units += parts_of(segment, whole, log.log_start_offset, sizes.part_bytes(segment))
        else:
            units.append(whole)
    return units


def is_shorter(log: Log, settings: LogSettings) -> bool:
    """Return whether other settings shorten the retention time of a log."""
    before_ms, retention_ms = log.settings.retention_ms, settings.retention_ms
    return retention_ms is not None and (before_ms is None or retention_ms < before_ms)


class Planner:
    """Plans deletions, and deletes nothing."""

    def __init__(self, core: Core, logs: Mapping[str, Log]) -> None:
        self.backlogs = Backlogs(core, logs)
        self._core = core
        self._time = core.time

    @property
    def max_bytes(self) -> int | None:
        """The limit in force for all logs together."""
        return self._core.deletions.max_bytes

    async def facts(
        self, logs: Sequence[tuple[Log, LogSettings]], max_bytes: int | None = None
    ) -> list[list[SegmentFacts]]:
        current = [
            (log, list(log.writer.segments), log.writer.sizes.changed_to(settings, max_bytes)) for log, settings in logs
        ]
        try:
            return await self._core.pool.call(lambda: [units_of(*item) for item in current])
        except Exception as error:
            raise StorageError(f"can't read the segments now: {error}", "try again later") from error

    def reasons(self, log: Log, facts: Sequence[SegmentFacts], settings: LogSettings) -> list[str]:
        """Return a reason for each segment that a round deletes by these settings."""
        expired_ms = self._deletable_ms(settings.retention_ms)
        reasons = plan(facts, expired_ms, self._allowed_bytes(log, facts, settings), log.expirable_end)
        # Also delete segments that are already below the log start: `Expiry` has moved the start, or the checkpoint of
        # an operator's trim has failed.
        return reasons + [AGE if log.start_ms else ORDER] * (count_below(facts, log.log_start_offset) - len(reasons))

    def previewed(self, log: Log, facts: Sequence[SegmentFacts], settings: LogSettings, soon_ms: int) -> list[str]:
        """Return a reason for each segment that retention will delete if nothing more is appended."""
        expired_ms = self._expired_ms(settings.retention_ms, soon_ms if is_shorter(log, settings) else 0)
        # `plan` spares the last segment, but retention seals an expired active segment and then deletes it. The empty
        # item stands for the segment that would follow.
        return plan([*facts, SegmentFacts(0, 0, 0, 0)], expired_ms, self._allowed_bytes(log, facts, settings))

    @property
    def _is_disk_full(self) -> bool:
        return isinstance(self._core.committer.fault, DiskFullError)

    async def spare(
        self, plans: list[Plan], max_bytes: int | None, settings: Mapping[Log, LogSettings] | None = None
    ) -> Sparing:
        """Take the backlogs out of the plans. A preview gives the `settings` with which it has made them."""

        def count_firm(log: Log, facts: Sequence[SegmentFacts]) -> int:
            own = log.settings if settings is None else settings[log]
            firm = own.firm()
            if firm == own:
                return len(facts)
            return len(self.reasons(log, facts, firm) if settings is None else self.previewed(log, facts, firm, 0))

        return await self.backlogs.spare(plans, max_bytes, count_firm)

    async def plan_round(
        self, own_plans: Sequence[Plan], limits: Mapping[Log, int | None], max_bytes: int | None
    ) -> Round:
        is_disk_full = self._is_disk_full  # before measuring, because a full disk gains the space of RESERVE
        return plan_round(own_plans, limits, max_bytes, await self._free_bytes(own_plans), is_disk_full=is_disk_full)

    async def _free_bytes(self, plans: Sequence[Plan]) -> float:
        """Return the disk space for copies. It is measured only if a segment is oversized."""
        oversized = {fact.part_of for _, facts, _ in plans for fact in facts if fact.part_of is not None}
        return await self._core.pool.call(partial(space_for_copies, self._core, oversized)) if oversized else math.inf

    def _allowed_bytes(self, log: Log, facts: Sequence[SegmentFacts], settings: LogSettings) -> int | None:
        can_compact = not self._is_disk_full and log.writer.insufficient_free_bytes is None
        return log.writer.sizes.allowed_bytes(facts, settings, can_compact=can_compact)

    def _deletable_ms(self, retention_ms: int | None) -> int:
        """Return the commit time before which a round deletes records. A full disk can't wait for the age to settle."""
        if retention_ms is None or self._is_disk_full:
            return self._expired_ms(retention_ms)
        return self._time.settled_younger_than(retention_ms)

    def _expired_ms(self, retention_ms: int | None, ahead_ms: int = 0) -> int:
        """Return the commit time before which records have expired, now or `ahead_ms` later."""
        return 0 if retention_ms is None else self._time.younger_than(retention_ms - ahead_ms)
