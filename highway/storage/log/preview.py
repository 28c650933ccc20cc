"""Show what retention would delete with other settings, before an operator consents to them."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from highway.errors import StorageError
from highway.storage.disk.read_errors import hint_for_reading
from highway.storage.settings import LogSettings

from .deletions import SIZE
from .log import Log
from .planner import Planner, is_shorter
from .plans import Plan, plans_at_worst
from .segment_facts import SegmentFacts, joined_parts

# The preview of a new retention also includes the messages that will expire within this time, because an operator who
# notices a mistake could not correct it quickly enough to save them.
SOON_MS = 60_000


class Deletion(NamedTuple):
    """Segments of one log that are deleted, or would be, with all offsets in [from_offset, to_offset)."""

    log: str
    segments: int
    records: int
    bytes: int
    from_offset: int
    to_offset: int

    @property
    def warning(self) -> str:
        """A warning if a lack of disk space changes what is deleted; otherwise empty."""
        return ""

    def to_json(self) -> dict[str, Any]:
        return self._asdict() | ({"warning": self.warning} if self.warning else {})


class _DeletionWithWarning(Deletion):
    """A `Deletion` with a warning. The warning is not a tuple field, because programs may unpack the six fields."""

    warning = ""


def deletion_of(log: Log, facts: Sequence[SegmentFacts], first: int, until: int) -> Deletion | None:
    """Return the totals of `facts[first:until]`."""
    gone = facts[first:until]
    if not gone:
        return None
    end = facts[until].base_offset if until < len(facts) else log.log_end_offset
    start = max(log.log_start_offset, gone[0].base_offset)
    return Deletion(
        log.name,
        sum(1 for fact in joined_parts(gone) if fact.length),  # length 0 marks the tail, which is no file
        sum(fact.records for fact in gone),
        sum(fact.length for fact in gone),
        start,
        end,
    )


def _is_smaller(log: Log, settings: LogSettings) -> bool:
    """Return whether other settings lower the size limit of a log."""
    before, limit = log.settings.retention_bytes, settings.retention_bytes
    return limit is not None and (before is None or limit < before)


def _tail_parts(log: Log, part_bytes: int) -> list[SegmentFacts]:
    """Return a log's tail as the parts that it will add to the segments. Their lengths are those before compression."""
    parts: list[SegmentFacts] = []
    for batch in log.tail.batches:
        if not parts or parts[-1].length >= part_bytes:
            parts.append(SegmentFacts(batch.base_offset, 0, 0, log.last_ms, continues=bool(parts)))
        last = parts[-1]
        parts[-1] = last._replace(length=last.length + len(batch.data), records=last.records + batch.count)
    return parts


def _require_known(facts: Sequence[SegmentFacts], *, is_lowered: bool) -> None:
    """Raise StorageError if a preview might count too little: a change that seems to delete nothing needs no consent."""
    for fact in facts:
        if fact.error is not None and (is_lowered or not fact.length):
            raise StorageError(f"can't read the segments now: {fact.error}", hint_for_reading(fact.error))


def _count_unspared(log: Log, facts: Sequence[SegmentFacts], reasons: Sequence[str]) -> int:
    """Return how many of these deletions the log's present settings make.

    The preview of a lower limit has a spared segment in parts, of which the present limit deletes none.
    """
    spared = log.writer.sizes.spared
    if spared is None:
        return len(reasons)
    return sum(reason != SIZE or fact.part_of is not spared for fact, reason in zip(facts, reasons, strict=False))


async def preview(
    planner: Planner, changes: Sequence[tuple[Log, LogSettings]], *, only_new: bool, soon_ms: int, max_bytes: int | None
) -> dict[str, Deletion]:
    """Return what retention would delete with other settings; see `Engine.plan_retention`.

    The result includes what a shorter retention would delete within the next `soon_ms`. It also includes cuts that
    are postponed for lack of disk space, because retention makes them automatically once there is space, and their
    whole segments if a full disk would cost those.
    """
    # After a burst, most of a log is in its tail. Look at it now, because it moves to segments during the `await`.
    total = planner.max_bytes
    lowers_total = max_bytes is not None and (total is None or max_bytes < total)
    tails = {
        log: _tail_parts(log, log.writer.sizes.changed_to(settings).write_bytes)
        for log, settings in changes
        if lowers_total or _is_smaller(log, settings)
    }
    stored = await planner.facts(changes, max_bytes)
    plans = []
    for (log, settings), facts in zip(changes, stored, strict=True):
        is_lowered = is_shorter(log, settings) or _is_smaller(log, settings)
        if is_lowered and log.faults.unopened is not None:  # its segments are unknown, not absent
            raise log.faults.unopened.with_traceback(None)
        _require_known(facts, is_lowered=is_lowered)
        if log in tails:
            facts.extend(tails[log])
        elif log.tail.bytes:  # the tail counts as one more segment
            facts.append(SegmentFacts(log.tail.segment_end, 0, log.tail.count_records(), log.last_ms))
        plans.append((log, facts, planner.previewed(log, facts, settings, soon_ms)))
    lost = {}
    if only_new:
        lost = await _lost_backlogs(planner, plans, dict(changes), max_bytes if lowers_total else total)
    else:
        plans, _ = await planner.spare(plans, max_bytes, dict(changes))
    limits = {log: settings.retention_bytes for log, settings in changes}
    planned = await planner.plan_round(plans, limits, max_bytes)
    found = {}
    for log, facts, reasons in plans_at_worst(planned):
        first, until = 0, len(reasons)
        if only_new:
            first = _count_unspared(log, facts, planner.previewed(log, facts, log.settings, 0))
            if backlog := lost.get(log):
                first, until = backlog.start, until if until > first else backlog.stop
        deletion = deletion_of(log, facts, first, until)
        if deletion is not None:
            found[log.name] = deletion
    for log, warning in planned.warnings():
        if log.name in found:
            found[log.name] = warned = _DeletionWithWarning(*found[log.name])
            warned.warning = warning
    return found


async def _lost_backlogs(
    planner: Planner, plans: list[Plan], settings: Mapping[Log, LogSettings], max_bytes: int | None
) -> dict[Log, range]:
    """Return the numbers of the segments that are spared now, but wouldn't be with these plans and limits."""
    present = [(log, facts, planner.previewed(log, facts, log.settings, 0)) for log, facts, _ in plans]
    before, spared = await planner.spare(present, planner.max_bytes, {one: one.settings for one in settings})
    after = (await planner.spare(plans, max_bytes, settings)).plans if spared else before
    return {
        log: range(len(old), len(new))
        for (log, _, old), (_, _, new) in zip(before, after, strict=True)
        if log.name in spared
    }
