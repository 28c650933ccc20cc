"""Log the groups that end with a backlog, whose messages no member will get.

The messages stay in their logs. The line therefore says where they begin, and which key keeps such a group.
"""

import json
import logging
from collections import Counter
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.logs.counting import Remaining, Tally, Waiting, total
from highway.broker.logs.feed import Feed
from highway.broker.logs.stored_messages import StoredMessages
from highway.foundations.log_lines import REPEAT_S, about, counted

logger = logging.getLogger("highway.broker")

_GATHER_S = 0.2  # in a cluster, a group ends in each log separately
_COUNT_S = 1.0  # the messages that aren't examined after this time all count, and the number is an upper bound
# Clients choose the names of groups. At most this many are counted at a time, and get a line within REPEAT_S.
_MAX_GROUPS = 100


class _Backlog(NamedTuple):
    log: str
    tally: Tally
    remaining: Remaining

    @property
    def first_offset(self) -> int:
        return min([self.remaining.start, *self.remaining.offsets])


class Endings:
    """Counts the backlogs of ended groups, and logs one line for each group and REPEAT_S."""

    def __init__(self, core: Core, messages: StoredMessages) -> None:
        self._core = core
        self._messages = messages
        self._uncounted: dict[bytes, list[_Backlog]] = {}  # by group
        self._logged: set[bytes] = set()  # the groups that have had their line in this period
        self._unlogged: Counter[str] = Counter()  # the further "ends" and their "messages" in this period
        self._is_closed = False

    def note(self, source: bytes, feed: Feed, remaining: Remaining) -> None:
        """Report what an ended group has left in one log."""
        if remaining.start >= remaining.end and not remaining.offsets:
            return
        _, _, topic_filter = source.split(b"/", 2)
        backlog = _Backlog(feed.log.name, Tally(feed, topic_filter, self._messages), remaining)
        if source in self._uncounted:
            self._uncounted[source].append(backlog)
        elif self._is_closed or len(self._uncounted) >= _MAX_GROUPS:
            self._log(source, [(backlog, backlog.tally.known(remaining))])
        else:
            self._uncounted[source] = [backlog]
            self._core.scheduler.call_later(_GATHER_S, self._begin_count, source)

    def _begin_count(self, source: bytes) -> None:
        self._core.lookups.run(self, lambda: self._count(source), lambda _: self._finish(source))

    async def _count(self, source: bytes) -> None:
        deadline = self._core.clock.monotonic() + _COUNT_S
        for backlog in self._uncounted.get(source, ()):
            await backlog.tally.count(backlog.remaining, deadline)

    def _finish(self, source: bytes) -> None:
        backlogs = self._uncounted.pop(source, [])
        self._log(source, [(backlog, backlog.tally.known(backlog.remaining)) for backlog in backlogs])

    def _log(self, source: bytes, counts: list[tuple[_Backlog, Waiting]]) -> None:
        waiting = total(count for _, count in counts)
        if not waiting.messages:
            return
        if source in self._logged or len(self._logged) >= _MAX_GROUPS:
            self._unlogged.update(ends=1, messages=waiting.messages)
            return
        if not self._logged and not self._is_closed:
            self._core.scheduler.call_later(REPEAT_S, self._end_period)
        self._logged.add(source)

        largest, _ = max(counts, key=lambda pair: pair[1].messages)
        _, name, topic_filter = source.decode().split("/", 2)
        logger.warning(
            "group %s has ended, and %s will not be delivered to it, the first at or after offset %d. This key keeps "
            "a group's messages while it has no members: groups: {%s: {topic: %s}}",
            source.decode(),
            str(waiting),
            largest.first_offset,
            _as_yaml(name),
            _as_yaml(topic_filter),
            extra=about(log=largest.log),
        )

    def _end_period(self) -> None:
        if self._unlogged:
            what = "groups have ended with a backlog %s more since the last such line, with up to %s in all"
            logger.warning(
                what, counted(self._unlogged["ends"], "time"), counted(self._unlogged["messages"], "message")
            )
        self._logged.clear()
        self._unlogged.clear()

    def close(self) -> None:
        """Write the outstanding lines with what is known, because the broker stops."""
        self._is_closed = True
        self._core.lookups.cancel(self)
        for source in list(self._uncounted):
            self._finish(source)
        self._end_period()


def _as_yaml(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("${", "$${")
