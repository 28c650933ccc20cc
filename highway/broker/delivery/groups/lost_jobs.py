"""Record the jobs of named groups that retention deletes, because no worker may be there to notice the gap.

Most deletions are announced, so the jobs are counted while they can still be read. That costs nothing for a group that
has passed the deleted range. Some jobs are only *watched*, and count once they wait although they no longer exist:

- A job that a member holds, or that flood protection has copied, outlives its deletion from the log.
- Two deletions are unannounced: NATS servers apply a `retention` by themselves, and the embedded engine applies a short
  one before the broker starts. In such logs, each group's next job is looked up in advance. If that job disappears, the
  deleted offsets after it count too, as an upper bound.

    J/g NUL <share name and filter> NUL <log>      JSON: `_Mark`

A mark is stored together with its loss. So a job counts once, even if a crash repeats a deletion, or all nodes see it.
"""

import json
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from highway.broker.logs.backlog import offset_of
from highway.broker.logs.counting import Remaining, Tally, Waiting
from highway.broker.logs.feed import messages_between
from highway.broker.lookups import let_others_run
from highway.broker.recent_losses import Part, loss_puts
from highway.broker.retention_hooks import RetentionStep
from highway.clock import SHORT_RETENTION_MS
from highway.errors import StorageError
from highway.foundations.record_fields import OFFSET
from highway.foundations.stored_keys import RECENT_LOSS

from .cursor import GroupCursor
from .registry import Groups

logger = logging.getLogger("highway.broker")

_PREFIX = RECENT_LOSS + b"g\0"
_COUNT_S = 0.25  # a deletion waits this long for a group's count, which is an upper bound after that
REVIEW_S = 1.0
_REVIEWS = "reviews of lost jobs"  # their own queue of lookups, so that a long search delays no deletion
_PAUSE_PER_CURSOR_S = 0.002  # thousands of `per_topic` logs make the reviews rarer, instead of more expensive


class _Mark(NamedTuple):
    """What is known of one group's losses in one log."""

    counted_until: int = 0  # each job below this offset is finished, counted or watched
    watched: Sequence[int] = ()
    next_job: int | None = None  # the first waiting job from `counted_until` on, if it may be deleted unannounced


class LostJobs:
    """Counts the deleted jobs of all named groups. Call `review` every REVIEW_S."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._core = groups.core
        self._messages = groups.router.messages
        self._without_jobs: dict[GroupCursor, range] = {}  # the offsets that were searched in vain
        self._paused_until = 0.0  # monotonic time
        self._is_closed = False
        self._core.before_retention.register(RetentionStep.COUNT_LOST_JOBS, self._before_retention)

    def close(self) -> None:
        """Cancel all tasks, and mark the jobs that have arrived since the last review. Close the sessions first.

        A deletion that was waiting for its count is put off until the next start.
        """
        self._is_closed = True
        self._core.lookups.cancel(self)
        self._core.lookups.cancel(_REVIEWS)
        if self._core.storage.fault is None:
            for cursor in filter(_may_expire_unannounced, self._cursors()):
                self._review_mark(cursor)
                self._mark_next_job(cursor, self._next_job_in_memory(cursor))

    def _cursors(self, log: str | None = None) -> list[GroupCursor]:
        """Return the cursors of the named groups in one log, or in all."""
        named = [group for group in self._groups.values() if group.is_named]
        for group in named:
            group.enter_new_logs()
        if log is None:
            return [cursor for group in named for cursor in group.cursors.values()]
        feed = self._groups.router.logs.feeds.get(log)
        return [group.cursors[feed] for group in named if feed in group.cursors]

    def _finish(self, proceed: Callable[[], None] | None, outcome: Exception | None) -> None:
        if outcome is not None:
            logger.error("the deleted messages of named groups could not be counted: %s", outcome, exc_info=outcome)
        if proceed is not None and not self._is_closed:
            proceed()

    # Announced deletions.

    def _before_retention(self, log: str, end: int, _reason: str, proceed: Callable[[], None]) -> None:
        behind = [cursor for cursor in self._cursors(log) if _lowest_unfinished(cursor) < end]
        if not behind:
            proceed()
        elif not self._is_closed:
            self._core.lookups.run(self, partial(self._count_all, behind, end), partial(self._finish, proceed))

    async def _count_all(self, cursors: list[GroupCursor], end: int) -> None:
        for cursor in cursors:
            await self._count(cursor, end)

    async def _count(self, cursor: GroupCursor, end: int) -> None:
        self._review_mark(cursor)  # an unannounced deletion may have come first
        group = cursor.reader
        tally = Tally(cursor.feed, group.topic_filter, self._messages)
        has_jobs = True
        with suppress(StorageError):  # the log reports its read errors itself, and the count is an upper bound
            has_jobs = bool(await tally.first(self._uncounted(cursor, end), 1))
        if has_jobs:
            await tally.count(self._uncounted(cursor, end), self._core.clock.monotonic() + _COUNT_S)
        if not group.has_cursor(cursor):
            return

        # Members and other nodes have gone on during the reads.
        mark = self._mark(cursor)
        uncounted = self._uncounted(cursor, end)
        waiting = tally.known(uncounted) if has_jobs else Waiting()
        copied = _among(uncounted, self._messages.copies.offsets(cursor.feed, group.filters))
        held = {offset for offset in cursor.edits.with_members() if mark.counted_until <= offset < end}
        if waiting.messages or held:
            mark = _Mark(max(end, mark.counted_until), sorted({*mark.watched, *copied, *held}))
            # An online member may still get some of the jobs before the deletion takes effect.
            is_upper_bound = waiting.is_upper_bound or any(member.can_take() for member in group.connected)
            self._store(cursor, mark, Waiting(waiting.messages - len(copied), is_upper_bound))

    def _uncounted(self, cursor: GroupCursor, end: int) -> Remaining:
        """Return the waiting messages below `end` that the mark doesn't cover."""
        remaining = cursor.remaining()
        start = self._mark(cursor).counted_until
        offsets = [offset for offset in remaining.offsets if start <= offset < end]
        return Remaining(max(start, remaining.start), end, offsets, remaining.is_exact)

    # Watched jobs.

    def review(self) -> None:
        """Count the watched jobs that are lost by now, and delete the marks that are no longer needed."""
        storage = self._core.storage
        if self._core.lookups.waiting(_REVIEWS) or storage.fault or storage.outage:
            return
        now = self._core.clock.monotonic()
        if now < self._paused_until:
            return
        cursors = self._cursors()
        self._paused_until = now + len(cursors) * _PAUSE_PER_CURSOR_S
        if any(map(_may_expire_unannounced, cursors)) or any(storage.meta.items(_PREFIX)):
            self._core.lookups.run(_REVIEWS, self._review, partial(self._finish, None))

    async def _review(self) -> None:
        storage = self._core.storage
        leads = storage.cluster is None or storage.cluster.leads
        for key, _ in list(storage.meta.items(_PREFIX)):
            _, source, log = key.split(b"\0")
            cursors = [cursor for cursor in self._cursors(log.decode()) if cursor.reader.source == source]
            if cursors:
                self._review_mark(cursors[0])
            elif leads and not self._core.peers.has_unloaded_sessions:  # those may be the group's only members
                self._core.store([(key, None)])
            await let_others_run()
        if leads:
            searched, self._without_jobs = self._without_jobs, {}
            for cursor in filter(_may_expire_unannounced, self._cursors()):
                with suppress(StorageError):  # the next review tries again
                    await self._find_next_job(cursor, searched.get(cursor, range(0)))
                await let_others_run()

    def _review_mark(self, cursor: GroupCursor) -> None:
        counted_until, watched, next_job = self._mark(cursor)
        log_start = cursor.feed.log.log_start_offset
        remaining = cursor.remaining()
        lost = _among(remaining, self._messages.deleted(cursor.feed, watched))
        if watched:  # this examines all messages in flight
            watched = sorted(cursor.edits.unfinished(watched) - lost)

        unannounced = 0
        if next_job is not None and not _among(remaining, [next_job]):
            next_job = None
        elif next_job is not None and next_job < log_start:
            deleted = self._uncounted(cursor, log_start)
            unannounced = len(deleted.offsets) + max(0, log_start - max(next_job, deleted.start))
            counted_until = log_start
            next_job = None
        if counted_until and _lowest_unfinished(cursor) >= counted_until:
            counted_until = 0
        loss = Waiting(len(lost) + unannounced, is_upper_bound=unannounced > 1)
        self._store(cursor, _Mark(counted_until, tuple(watched), next_job), loss)

    async def _find_next_job(self, cursor: GroupCursor, searched: range) -> None:
        if self._mark(cursor).next_job is not None:
            return
        feed = cursor.feed
        waiting = self._uncounted(cursor, feed.visible_end)
        unsearched = waiting._replace(start=searched.stop) if waiting.start in searched else waiting
        found = await Tally(feed, cursor.reader.topic_filter, self._messages).first(unsearched, 1)
        if not found:
            self._without_jobs[cursor] = range(waiting.start, waiting.end)
        else:
            self._mark_next_job(cursor, found[0][OFFSET])

    def _next_job_in_memory(self, cursor: GroupCursor) -> int | None:
        feed = cursor.feed
        waiting = self._uncounted(cursor, feed.visible_end)
        backlog = self._groups.router.filters.backlogs.find(cursor.reader.topic_filter, feed)
        known = [*waiting.offsets]
        if backlog is not None and (entries := backlog.between(waiting.start, waiting.end)):
            # A full backlog has forgotten its first messages.
            known.append(offset_of(entries[0]) if backlog.start <= waiting.start else waiting.start)
        elif feed.topic_name and messages_between(feed.log, waiting.start, waiting.end):
            known.append(waiting.start)
        return max(min(known), feed.log.log_start_offset) if known else None

    def _mark_next_job(self, cursor: GroupCursor, offset: int | None) -> None:
        mark = self._mark(cursor)
        uncounted_from = max(mark.counted_until, cursor.feed.log.log_start_offset)
        if mark.next_job is None and offset is not None and offset >= uncounted_from:
            self._store(cursor, mark._replace(next_job=offset), Waiting())

    # The stored marks.

    def _mark(self, cursor: GroupCursor) -> _Mark:
        value = self._core.storage.meta.get(_key(cursor))
        return _Mark() if value is None else _Mark(*json.loads(value))

    def _store(self, cursor: GroupCursor, mark: _Mark, loss: Waiting) -> None:
        key = _key(cursor)
        value = None if mark == _Mark() else json.dumps(mark).encode()
        puts = [] if value == self._core.storage.meta.get(key) else [(key, value)]
        if loss.messages > 0:
            title = f"group {cursor.reader.name}"
            puts += loss_puts(self._core, Part.FORWARDER, title, loss.messages, is_upper_bound=loss.is_upper_bound)
        self._core.store(puts)


def _key(cursor: GroupCursor) -> bytes:
    return _PREFIX + cursor.reader.source + b"\0" + cursor.feed.log.name.encode()


def _lowest_unfinished(cursor: GroupCursor) -> int:
    remaining = cursor.remaining()
    return min([remaining.start, *remaining.offsets, *cursor.edits.with_members()])


def _among(remaining: Remaining, offsets: Sequence[int]) -> set[int]:
    singles = set(remaining.offsets)
    return {offset for offset in offsets if remaining.start <= offset < remaining.end or offset in singles}


def _may_expire_unannounced(cursor: GroupCursor) -> bool:
    settings = cursor.feed.log.settings
    if settings.retention_ms is None or settings.retention_is_built_in:
        return False
    return cursor.feed.core.storage.cluster is not None or settings.retention_ms <= SHORT_RETENTION_MS
