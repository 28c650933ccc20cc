"""Count the jobs that a seek or a changed filter drops, and find the seek that brings them back.

The jobs stay in their logs. A seek names one position for all logs, so it goes back to the oldest job, and repeats the
finished jobs after that one. Run the coroutines with `turns.Lookups`.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from highway.broker.logs.counting import Remaining, Tally, Waiting, total
from highway.broker.logs.feed import NO_LIMIT
from highway.errors import StorageError
from highway.foundations.record_fields import COMMIT_MS, OFFSET
from highway.mqtt.topics import intersection
from highway.storage import Record

from .cursor import GroupCursor
from .group import Group
from .registry import Groups, filter_of

EARLIEST = "earliest"  # brings back every job, so it is the advice if the oldest one can't be found
_COUNT_S = 1.0  # the messages that aren't examined after this time all count, and the number is an upper bound
_SEARCH_S = 5.0  # a group may read thousands of logs, and a seek must answer within its request's time limit


class Unfinished(NamedTuple):
    """The jobs that a group had yet to finish in one log. This stays valid after the group has moved or ended."""

    cursor: GroupCursor
    waiting: Remaining
    with_members: list[int]

    @classmethod
    def of(cls, cursor: GroupCursor, below: int = NO_LIMIT) -> Unfinished:
        remaining = cursor.remaining()
        offsets = [offset for offset in remaining.offsets if offset < below]
        waiting = Remaining(remaining.start, min(remaining.end, below), offsets, remaining.is_exact)
        return cls(cursor, waiting, [offset for offset in cursor.edits.with_members() if offset < below])

    @property
    def all(self) -> Remaining:
        return self.waiting._replace(offsets=[*self.waiting.offsets, *self.with_members])

    def tally(self, topic_filter: bytes | None = None) -> Tally:
        """Return a new tally, because the cursor's own follows the group's position."""
        group = self.cursor.reader
        return Tally(self.cursor.feed, topic_filter or group.topic_filter, group.router.messages)


def unfinished_jobs(group: Group) -> list[Unfinished]:
    """Return a group's jobs, with a part for each log."""
    if group.is_alive:
        group.enter_new_logs()
    return [Unfinished.of(cursor) for cursor in group.cursors.values()]


async def count_jobs(groups: Groups, jobs: Iterable[Unfinished]) -> Waiting:
    """Count the jobs, including those that members have yet to acknowledge."""
    deadline = groups.core.clock.monotonic() + _COUNT_S
    return total([await part.tally().count(part.all, deadline) for part in jobs])


def seek_command(source: bytes, position: str) -> str:
    """Return the command that moves a group. It has the whole name, because several groups may share a name."""
    return shlex.join(["highway", "groups", "seek", source.decode(), "--to", position])


async def position_before(groups: Groups, jobs: list[Unfinished]) -> str | None:
    """Return the `<from>` that brings a group's jobs back; None if there are none. `jobs` has a part for each log."""
    try:
        oldest = await _oldest(groups, jobs)
    except StorageError, TimeoutError:
        return EARLIEST
    if oldest is None:
        return None
    has_one_log = len(jobs) == 1 and not jobs[0].cursor.feed.topic_name  # a `per_topic` entry may add logs
    return str(oldest[OFFSET]) if has_one_log else _as_position(groups, oldest[COMMIT_MS])


def successors(removed: bytes, before: Collection[bytes], after: Iterable[bytes]) -> list[bytes]:
    """Return the named groups that may take over topics of a removed one: the new ones, and those with its share name."""
    topic_filter = filter_of(removed)
    prefix = removed.removesuffix(topic_filter)
    related = [source for source in after if source not in before or source.startswith(prefix)]
    return [source for source in related if intersection(topic_filter, filter_of(source))]


async def takeover_positions(groups: Groups, left: Mapping[bytes, list[Unfinished]]) -> dict[bytes, str]:
    """Return a `<from>` for each successor that lacks some of the jobs that its filter matches."""
    positions: dict[bytes, str] = {}
    for source, jobs in left.items():
        try:
            if (commit_ms := await _takeover_ms(groups, source, jobs)) is not None:
                positions[source] = _as_position(groups, commit_ms)
        except StorageError, TimeoutError:
            positions[source] = EARLIEST
    return positions


async def _takeover_ms(groups: Groups, source: bytes, jobs: list[Unfinished]) -> int | None:
    oldest = await _oldest(groups, jobs, filter_of(source))
    if oldest is None:
        return None
    successor = groups.get(source)
    if successor is None:
        return oldest[COMMIT_MS]
    if successor.routed.begun_ms < oldest[COMMIT_MS]:
        return None  # both groups have got these jobs
    own = await _oldest(groups, unfinished_jobs(successor))  # the seek must not drop these
    return min(oldest[COMMIT_MS], (own or oldest)[COMMIT_MS])


async def _oldest(groups: Groups, jobs: Iterable[Unfinished], topic_filter: bytes | None = None) -> Record | None:
    """Return the oldest job, or the oldest that also matches a filter. Raises StorageError and TimeoutError."""
    clock = groups.core.clock
    deadline = clock.monotonic() + _SEARCH_S
    firsts: list[Record] = []
    for part in jobs:
        if clock.monotonic() > deadline:
            raise TimeoutError
        common = topic_filter and intersection(topic_filter, part.cursor.reader.topic_filter)
        firsts += await part.tally(common).first(part.all, 1)
    return min(firsts, key=lambda record: record[COMMIT_MS], default=None)


def _as_position(groups: Groups, commit_ms: int) -> str:
    return f"@{groups.core.time.wall_ms(commit_ms)}"
