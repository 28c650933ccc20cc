"""The one count of who is behind. It serves the health list, the overview, `highway status` and the Clients page.

Only a request starts a count. The first slice runs at once, which is all that a small site needs. In a large fleet, the
count continues in later turns of the event loop, and requests use what it and the count before it have found.

    depth       asked by                finds                                        pace
    PROBLEMS    /readyz                 who is far behind, or acknowledges nothing   a pause after each slice
    LARGEST     status, the overview    also the largest lags                        a pause after the count
    ALL         the Clients page        also the exact number for each session       a pause after the count

Only ALL examines messages, because upper bounds are enough to find large lags. A deeper count replaces a running one.
The results are candidates: examine them again before showing them, so that a figure is never stale.

Owner: the event loop.
"""

import asyncio
import heapq
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from functools import partial
from itertools import chain
from operator import itemgetter
from weakref import WeakKeyDictionary

from highway.broker import Broker
from highway.broker.logs.cursor import Cursor
from highway.broker.logs.feed import Feed
from highway.broker.operations.lag import Lag, first_needed, lag_in, session_lags
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.session import Session
from highway.broker.turns import TURN_S, TimerHandle

FAR_BEHIND = 10_000  # messages
WINDOW_FULL_S = 60.0  # a client that acknowledges nothing for this long is stuck, not slow
MAX_CANDIDATES = 40
_SAMPLES = 6  # the logs' end offsets are kept for one minute, at one sample every 10 s

# These are CPU times, so that other programs on the machine neither make a small site's count incomplete, nor lengthen
# the pauses.
FIRST_SLICE_S = 0.01  # several hundred sessions
_BACKGROUND_SLICE_S = 0.005  # longer than a usual turn, because each slice starts with cold processor caches
_BACKGROUND_SHARE = 0.014  # of a core; a load balancer asks for years
_AWAITED_SHARE = 0.1
_BURST_S = 0.25  # awaited counts may exceed their share by this much before they pause

_OUTDATED_S = 60.0  # the numbers in `waiting` are incomplete if their count was due this long ago


class Depth(IntEnum):
    """How much a count finds out; see the table above."""

    PROBLEMS = 0
    LARGEST = 1
    ALL = 2


class _Candidates:
    """The cursors with the largest lags. They are held weakly, because nobody may ask again after their sessions end."""

    def __init__(self) -> None:
        self._lags: WeakKeyDictionary[Cursor, int] = WeakKeyDictionary()
        self._too_small = -1

    def offer(self, cursor: Cursor, messages: int) -> None:
        if messages > self._too_small:
            self._lags[cursor] = messages
            if len(self._lags) >= 2 * MAX_CANDIDATES:
                self._lags = WeakKeyDictionary(self._largest())
                self._too_small = min(self._lags.values())

    def _largest(self) -> list[tuple[Cursor, int]]:
        return heapq.nlargest(MAX_CANDIDATES, self._lags.items(), key=itemgetter(1))

    def __iter__(self) -> Iterator[Cursor]:
        return (cursor for cursor, _ in self._largest() if cursor.is_in_use)


class _Found:
    """The results of one count, so far."""

    def __init__(self) -> None:
        self.far_behind = _Candidates()
        self.largest = _Candidates()
        self.stalled: list[str] = []  # client ids


class Census:
    """Counts the lags of this broker's sessions and groups."""

    def __init__(self, broker: Broker) -> None:
        self.waiting: dict[str, int] = {}  # messages by client id, without zeros; updated at the depth ALL
        self.has_counted_all = False  # whether `waiting` comes from a complete and recent count
        self._broker = broker
        self._core = broker.core
        self._ends: deque[dict[str, int]] = deque(maxlen=_SAMPLES)  # recent samples of each log's end offset
        self._depth = Depth.PROBLEMS  # of the running count, or else of the last one
        self._steps: Iterator[None] | None = None  # the running count
        self._timer: TimerHandle | None = None
        self._due_at = dict.fromkeys(Depth, -math.inf)  # the monotonic time from which a count may start
        self._found = _Found()
        self._found_before = _Found()  # by the last complete count
        self._refilling: set[str] = set()  # log names
        self._refilled: set[str] = set()  # each log is refilled only once for a request, even if that doesn't help
        self._has_ended = asyncio.Event()

    def sample(self) -> None:
        """Record the current end offset of each log. Call this every ten seconds."""
        self._ends.append({name: feed.visible_end for name, feed in self._broker.logs.feeds.items()})

    def close(self) -> None:
        self._refilling.clear()
        self._stop()

    # Requests.

    def start(self, depth: Depth) -> None:
        """Start a count and run its first slice, unless a sufficient count is running."""
        overdue_s = self._core.clock.monotonic() - self._due_at[depth]
        if overdue_s < 0:
            depth = Depth.PROBLEMS
        if self._refilling and depth is Depth.PROBLEMS:
            return  # the last count is about to be repeated, and `status` may be waiting for that
        if self._steps is None or depth > self._depth:
            if depth is Depth.ALL and overdue_s >= _OUTDATED_S:
                self.has_counted_all = False
            self._refilled = set(self._refilling)
            self._begin(depth)

    async def count(self, depth: Depth, max_wait_s: float) -> None:
        """Like `start`, and wait up to `max_wait_s` for the count to end."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max_wait_s):
                self.start(depth)
                while self.is_counting:
                    self._has_ended.clear()
                    await self._has_ended.wait()

    @property
    def is_counting(self) -> bool:
        """Whether the results of `count` are still incomplete."""
        return bool(self._refilling) or (self._steps is not None and self._depth > Depth.PROBLEMS)

    # Results.

    def far_behind(self) -> list[tuple[Cursor, Lag]]:
        """Return cursors that are now at least FAR_BEHIND messages and about a minute behind, the largest lag first."""
        cursors = dict.fromkeys(chain(self._found_before.far_behind, self._found.far_behind))
        lags = [(cursor, _bound(cursor)) for cursor in cursors]
        confirmed = [(cursor, lag) for cursor, lag in lags if self._is_far_behind(cursor, lag) and not lag.unlisted]
        return sorted(confirmed, key=lambda pair: -pair[1].messages)

    def largest(self) -> list[Cursor]:
        """Return the cursors that had the largest lags."""
        return list(dict.fromkeys(chain(self._found_before.largest, self._found.largest)))

    def stalled(self) -> tuple[list[str], int]:
        """Return some clients whose in-flight window has been full for over a minute, and the number of the others."""
        lists = self._found_before.stalled, self._found.stalled
        candidates = dict.fromkeys(client_id for one in lists for client_id in one[:MAX_CANDIDATES])
        sessions = filter(None, map(self._broker.sessions.get, candidates))
        confirmed = [session.client_id for session in sessions if self._is_stalled(session)]
        if not confirmed:
            return [], 0  # the count may be days old, so the others have probably recovered too
        return confirmed, max(0, max(map(len, lists)) - len(candidates))

    def note_waiting(self, client_id: str, messages: int) -> None:
        """Remember the number of messages that wait for a session."""
        if messages:
            self.waiting[client_id] = messages
        else:
            self.waiting.pop(client_id, None)

    # The pace.

    def _begin(self, depth: Depth) -> None:
        self._stop()
        self._depth = depth
        # Those that an interrupted count has found come first, so that they stay in the health list.
        suspects = list(self._found.far_behind)
        self._found = _Found()
        self._steps = self._count(suspects)
        self._run_slice(FIRST_SLICE_S)

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._steps = self._timer = None
        self._has_ended.set()

    def _run_slice(self, slice_s: float) -> None:
        assert self._steps is not None
        began_s = time.thread_time()
        with self._core.tasks.reporting("count waiting messages"):
            for _ in self._steps:
                if (used_s := time.thread_time() - began_s) >= slice_s:
                    self._continue_after(used_s)
                    return
        self._stop()

    def _continue_after(self, used_s: float) -> None:
        call_later = self._core.scheduler.call_later
        if self._depth is Depth.PROBLEMS:
            self._timer = call_later(used_s / _BACKGROUND_SHARE, self._run_slice, _BACKGROUND_SLICE_S)
            return
        rested_at = self._core.clock.monotonic() - _BURST_S / _AWAITED_SHARE
        for served in {Depth.LARGEST, self._depth}:
            self._due_at[served] = max(self._due_at[served], rested_at) + used_s / _AWAITED_SHARE
        self._timer = call_later(0, self._run_slice, TURN_S)

    # The count. Sessions, groups and cursors may come and go at each `yield`.

    def _count(self, suspects: list[Cursor]) -> Iterator[None]:
        sessions = self._broker.sessions
        yield from self._examine(suspects)
        for group in filter(None, map(sessions.groups.get, list(sessions.groups))):
            yield from self._examine(list(group.cursors.values()))
        for session in filter(None, map(sessions.get, list(sessions))):
            if self._is_stalled(session):
                self._found.stalled.append(session.client_id)
            if self._depth is Depth.ALL:
                yield from self._count_exactly(session)
            else:
                yield from self._examine(list(session.subscriptions.cursors()))
            yield

        if self._depth is Depth.ALL:
            for client_id in list(self.waiting):
                if client_id not in sessions:
                    self.note_waiting(client_id, 0)
                yield
            self.has_counted_all = True
        if self._depth is Depth.PROBLEMS:
            self._found.largest = self._found_before.largest
        self._found_before, self._found = self._found, _Found()

    def _examine(self, cursors: list[Cursor]) -> Iterator[None]:
        for cursor in cursors:
            if cursor.is_in_use and (self._depth > Depth.PROBLEMS or _may_be_far_behind(cursor)):
                self._note(cursor, _bound(cursor))
            yield

    def _count_exactly(self, session: Session) -> Iterator[None]:
        messages = session.inflight.count_unacknowledged()
        for reader, feed, lag in session_lags(session):
            messages += lag.messages
            if feed in reader.cursors:
                self._note(reader.cursors[feed], lag)
            yield
        self.note_waiting(session.client_id, messages)

    def _note(self, cursor: Cursor, lag: Lag) -> None:
        self._found.largest.offer(cursor, lag.messages)
        if cursor.feed.visible_end - cursor.next_offset >= FAR_BEHIND > lag.messages:
            cursor.feed.keep_backlogs()  # only they show that this reader has missed little
        if self._is_far_behind(cursor, lag):
            self._found.far_behind.offer(cursor, 0 if lag.unlisted else lag.messages)
            if lag.unlisted:
                self._refill(cursor.feed)

    def _refill(self, feed: Feed) -> None:
        """Scan a log, and then count again.

        After a crash, the broker knows how far a log has grown, but not how many of those messages match a subscriber.
        """
        log = feed.log.name
        if log not in self._refilled:
            self._refilled.add(log)
            self._refilling.add(log)
            self._broker.router.refills.refill(feed, partial(self._count_again, log))

    def _count_again(self, refilled_log: str) -> None:
        was_last = self._refilling == {refilled_log}
        self._refilling.discard(refilled_log)
        if was_last:
            self._begin(self._depth)

    def _is_far_behind(self, cursor: Cursor, lag: Lag) -> bool:
        if lag.messages < FAR_BEHIND:
            return False
        reader = cursor.reader
        if isinstance(reader, SessionReader) and reader.source and reader.is_online and not cursor.live:
            return False  # a replay is behind on purpose
        minute_ago = self._ends[0] if self._ends else {}
        return cursor.next_offset < minute_ago.get(cursor.feed.log.name, cursor.feed.visible_end)

    def _is_stalled(self, session: Session) -> bool:
        if session.connection is None or (full_since_ms := session.inflight.full_since_ms) is None:
            return False
        return self._core.time.now_ms() - full_since_ms > WINDOW_FULL_S * 1000


def _bound(cursor: Cursor) -> Lag:
    return lag_in(cursor.reader, cursor.feed, max_examined=0)


def _may_be_far_behind(cursor: Cursor) -> bool:
    if not isinstance(cursor.reader, SessionReader):
        return True  # a group also owes messages below its position
    return cursor.feed.visible_end - first_needed(cursor.reader, cursor.feed) >= FAR_BEHIND
