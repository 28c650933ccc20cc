"""Keep the commands of sleeping sensors in a cluster: see `awaited_messages`.

Each node makes the copies that its own sessions wait for. All nodes have all copies, because a session may wake anywhere.
So a copy is deleted only when no node needs it.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from highway.broker.awaited_messages import AwaitedMessages, NeededCopies
from highway.broker.connections.registry import Registry
from highway.broker.logs.feed import NO_LIMIT, Feed
from highway.broker.turns import Steps
from highway.storage import ORDER

from .feed import SharedFeed

_MOVE_S = 5.0  # no node has a session while it moves, so a copy must be unneeded twice, at least this far apart


class SharedAwaitedMessages(AwaitedMessages):
    """The awaited messages of the sessions at one node."""

    def __init__(self, sessions: Registry, when_loaded: Callable[[Callable[[], None]], None]) -> None:
        """`when_loaded` calls back, later, when the sessions have arrived that are on their way to this node now."""
        super().__init__(sessions)
        assert self._core.storage.cluster is not None
        self._cluster = self._core.storage.cluster
        self._when_loaded = when_loaded
        self._unneeded: dict[Feed, dict[int, float]] = {}  # monotonic time since which no node has needed a copy
        self._cluster.answer("needs", self._answer_needs)
        self._cluster.handlers["announced"] = self._announced

    def follow(self, key: bytes, value: bytes | None) -> None:
        """Apply the change of a key `k/` or `K/` by another node. Store it again if it lacks what this one has added."""
        if key.startswith(b"k/"):
            self._core.store(self._copies.merge(key, value))
        elif value is not None:
            self._core.store(self._router.harmless_gaps.merge(key, value))

    # Making copies.

    def _before_retention(self, log: str, to_offset: int, reason: str, proceed: Callable[[], None]) -> None:
        prepare = partial(super()._before_retention, log, to_offset, reason, proceed)
        if reason == ORDER:
            prepare()
            return
        if isinstance(feed := self._router.logs.feeds.get(log), SharedFeed):
            feed.has_sleepers = True
        self._when_loaded(prepare)

    def _keep(self, feed: Feed, end: int) -> Steps[None]:
        is_noted = False
        try:
            yield from super()._keep(feed, end)
            is_noted = end <= feed.visible_end
        finally:
            if not is_noted and not self._is_closed:
                self._core.store(self._router.harmless_gaps.exclude_all(feed, end))
        for subscribers in self._router.filters.in_log(feed):
            yield None
            if subscribers.may_read(feed, self._router.logs):
                return
        if isinstance(feed, SharedFeed):
            feed.has_sleepers = False

    def _store_losers(self, feed: Feed, end: int, losers: dict[bytes, int]) -> None:  # noqa: ARG002
        """Store only the losers, because other nodes may still add theirs."""
        self._core.store(self._router.harmless_gaps.exclude_each(feed, losers))

    async def _announced(self, deletion: tuple[str, int]) -> None:
        """Store that all nodes have named their losers below an offset of a log. The engine calls this at one node."""
        log, end = deletion
        if (feed := self._router.logs.feeds.get(log)) is not None:
            super()._store_losers(feed, end, {})

    # Deleting copies.

    def tidy(self) -> None:
        if self._cluster.leads:
            super().tidy()
        else:
            self._ranking = None

    def _needs(self, feed: Feed) -> Steps[NeededCopies | None]:
        before = dict(self._copies.in_log(feed))
        answers = yield partial(self._cluster.collect, "needs", feed.log.name)
        if answers is None or None in answers:
            return None
        needs = NeededCopies()
        for costs, in_flight, lowest in answers:
            for offset, cost in costs:
                needs.claim(offset, cost)
            needs.in_flight.update(in_flight)
            for name, position in lowest:
                needs.lowest[name.encode()] = min(position, needs.lowest.get(name.encode(), position))
        now, known = self._core.clock.monotonic(), self._unneeded.get(feed, {})
        unneeded = self._unneeded[feed] = {}
        for offset, copy in self._copies.in_log(feed).items():
            if offset not in needs.costs and offset not in needs.in_flight:
                unneeded[offset] = known.get(offset, now) if before.get(offset) == copy else now
                if now - unneeded[offset] < _MOVE_S:
                    needs.claim(offset, NO_LIMIT if offset in before else 0)
        return needs

    def _answer_needs(self, log: str, answer: Callable[[Any], None]) -> None:
        """Answer with the `NeededCopies` of this node's sessions as JSON can hold them; with None if they aren't known."""

        def found(needs: object) -> None:
            if isinstance(needs, NeededCopies):
                lowest = [(name.decode(), position) for name, position in needs.lowest.items()]
                answer([list(needs.costs.items()), list(needs.in_flight), lowest])
            else:
                answer(None)

        if (feed := self._router.logs.feeds.get(log)) is None:
            answer(None)
            return
        # This lookup has a queue of its own, because a task of `_run` may be waiting for its answer.
        run = partial(self._core.lookups.run, found, super()._needs(feed), found, lambda: not self._is_closed)
        self._core.storage.when_current(partial(self._when_loaded, run))
