"""Take the segments that readers wait for out of retention's plans, as far as `spared.py` has room for them.

Only the loop thread uses this module.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from highway.errors import DiskFullError
from highway.foundations.coroutines import answer_to
from highway.storage.core import Core
from highway.storage.settings import MIB

from .deletions import SIZE
from .log import Log
from .plans import Plan
from .segment_facts import SegmentFacts, count_below
from .spared import Awaited, Search, Spared, fit, room_in

LEAST_BYTES = MIB  # what a smaller segment counts as. This bounds the files, the memory and the time of a start
_BACKUPS = 8  # the nightly backups of a week may each have hard links to other segments of a log at its size limit
_NEAR_MAX_LOGS = 0.9


class Backlog(NamedTuple):
    """The end of a log's plan, from the first segment that a reader waits for."""

    reader: str
    first: int  # the number of that segment


class Sparing(NamedTuple):
    """The plans without the deletions that wait, and what each log keeps instead."""

    plans: list[Plan]
    spared: dict[str, Spared]


class Backlogs:
    """Asks the broker what its readers wait for, and measures the room."""

    def __init__(self, core: Core, logs: Mapping[str, Log]) -> None:
        self.questions = 0  # how many wait for the broker's answer
        self._core = core
        self._logs = logs
        self._free_bytes = 1 << 62  # as last measured

    async def spare(
        self, plans: list[Plan], max_bytes: int | None, count_firm: Callable[[Log, Sequence[SegmentFacts]], int]
    ) -> Sparing:
        """`count_firm` must return how many segments of a log are deleted even if a reader still needs them."""
        if isinstance(self._core.committer.fault, DiskFullError):
            return Sparing(plans, {})
        counts = Counter(log.settings.name for log in self._logs.values() if log.settings.per_topic)
        backlogs = {}
        for log, facts, reasons in plans:
            # A log that is spared must not take the place of a new topic's log.
            if reasons and counts[log.settings.name] <= _NEAR_MAX_LOGS * log.settings.max_logs:
                backlog = await self._find(log, facts, range(count_firm(log, facts), len(reasons)))
                if backlog is not None:
                    backlogs[log] = backlog
        if not backlogs:
            return Sparing(plans, {})
        with suppress(OSError):
            measure = partial(self._core.filesystem.free_bytes, self._core.layout.logs)
            self._free_bytes = await self._core.pool.call(measure)
        return spare(plans, backlogs, self._free_bytes, max_bytes)

    async def _find(self, log: Log, facts: Sequence[SegmentFacts], numbers: range) -> Backlog | None:
        """Return the backlog among the segments with these numbers."""
        if not numbers:
            return None
        search = Search(log.name, _offsets_of(log, facts, numbers).stop, _offsets_of(log, facts, numbers[:1]).stop)
        awaited: Awaited | None = Awaited(0, "")  # before the broker's start, anyone may wait
        if (find := self._core.deletions.find_awaited) is not None:
            self.questions += 1
            try:
                awaited = await answer_to(partial(find, search))
            finally:
                self.questions -= 1
        if awaited is None:
            return None
        return Backlog(awaited.reader, max(numbers.start, count_below(facts, awaited.offset)))


def spare(plans: Sequence[Plan], backlogs: Mapping[Log, Backlog], free_bytes: int, max_bytes: int | None) -> Sparing:
    """Take the backlogs out of the plans, as far as they fit."""
    pieces: dict[str, list[int]] = {}
    pinned: dict[str, int] = {}  # by log: what backups on the same disk may hold on to within a week
    kept_bytes = 0
    for log, facts, reasons in plans:
        within_limits = _length(facts[len(reasons) :])
        kept_bytes += within_limits
        if log in backlogs:
            awaited = facts[backlogs[log].first : len(reasons)]
            free_bytes += _length(awaited)
            pieces[log.name] = [max(fact.length, LEAST_BYTES) for fact in awaited]
            pinned[log.name] = within_limits * (_BACKUPS if SIZE in reasons else 1)
    # A log that is too large for this disk loses its backlog, and leaves the room to the others.
    too_large = {name for name, size in pinned.items() if size >= free_bytes}
    room_bytes = room_in(free_bytes - sum(size for name, size in pinned.items() if name not in too_large))
    if max_bytes is not None:  # a spared segment must not displace one that is within its limits
        room_bytes = max(0, min(room_bytes, max_bytes - kept_bytes))
    lost, at_risk = fit({name: sizes for name, sizes in pieces.items() if name not in too_large}, room_bytes)

    result = Sparing([], {})
    for log, facts, reasons in plans:
        first = len(reasons)
        if log in backlogs:
            if log.name not in too_large:
                first = backlogs[log].first + lost[log.name]
            offsets, kept = _offsets_of(log, facts, range(first, len(reasons))), facts[first : len(reasons)]
            totals = sum(fact.records for fact in kept), _length(kept)
            is_at_risk = log.name == at_risk or log.name in too_large
            result.spared[log.name] = Spared(backlogs[log].reader, offsets.start, offsets.stop, *totals, is_at_risk)
        result.plans.append((log, facts, reasons[:first]))
    return result


def _length(facts: Sequence[SegmentFacts]) -> int:
    return sum(fact.length for fact in facts)


def _offsets_of(log: Log, facts: Sequence[SegmentFacts], numbers: range) -> range:
    """Return the offsets in the segments with these numbers. Only a preview's numbers include the last segment."""
    start, stop = (
        facts[at].base_offset if at < len(facts) else log.log_end_offset for at in (numbers.start, numbers.stop)
    )
    return range(max(start, log.log_start_offset), stop)
