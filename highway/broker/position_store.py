"""Store the changed read positions of online sessions and groups, in one round per second.

A round starts early when the storage is about to sync, so that the positions share that sync. Otherwise a round just
after the sync of a single message would need its own sync, and a quiet broker would sync nearly twice as often.
"""

from collections.abc import Callable
from functools import partial
from itertools import count

from highway.foundations.coroutines import run, wait_for
from highway.storage import Durability

from .connections.connected_clients import ConnectedClients
from .core import Core, Puts
from .delivery.groups.group import Group
from .delivery.groups.registry import Groups
from .logs.cursor import Cursor
from .logs.topic_logs import Logs
from .sessions.recipient import Recipient
from .turns import TURN_S, TimerHandle

# Interval at which changed positions are stored. After a crash, a QoS 1 subscriber receives again the messages that
# were delivered since its position was last stored.
POSITIONS_INTERVAL_S = 1.0
# A LIVE cursor also moves past messages that it doesn't receive. On average, at most this many such positions are
# stored per log and interval.
IDLE_POSITIONS = 200
_MARKED_AT_ONCE = 1000  # such positions per turn of the event loop
# A busy broker syncs right after each regular round. That sync must not start a second round.
_JUST_STORED_S = 0.05


class PositionStore:
    """Stores the changed positions of online sessions and groups, in periodic rounds."""

    def __init__(self, core: Core, logs: Logs, clients: ConnectedClients, groups: Groups) -> None:
        self._core = core
        self._logs = logs
        self._clients = clients
        self._groups = groups
        self._timer: TimerHandle | None = None
        self._start_round: Callable[[], None] | None = None  # starts the next round; None while a round is running
        self._early_from = 0.0  # the monotonic time from which a round may start early
        core.storage.before_timed_sync = self._start_early
        run(core.tasks.retrying("store the positions", self._store_positions, self._sleep))

    def close(self) -> None:
        self._start_round = None
        if self._timer is not None:
            self._timer.cancel()

    async def _store_positions(self) -> None:
        for round_number in count(1):
            await wait_for(self._schedule_round)
            self._start_round = None
            # A separate method, so that its local variables don't keep logs and clients alive between rounds.
            await self._store_round(round_number)

    def _schedule_round(self, start: Callable[[], None]) -> None:
        self._start_round = start
        self._early_from = max(self._early_from, self._core.clock.monotonic() + _JUST_STORED_S)
        self._set_timer(POSITIONS_INTERVAL_S, start)

    def _start_early(self) -> None:
        now = self._core.clock.monotonic()
        if self._start_round is not None and self._timer is not None and now >= self._early_from:
            # At most one early round per interval, even if a log syncs much more often.
            self._early_from = now + POSITIONS_INTERVAL_S
            self._timer.cancel()
            self._start_round()

    async def _store_round(self, round_number: int) -> None:
        for feed in [feed for feed in self._logs.feeds.values() if feed.has_advanced]:
            rounds_apart = 1 + len(feed.cursors) // IDLE_POSITIONS
            if round_number % rounds_apart == 0:
                await self._mark_dirty(feed.take_advanced_cursors())
        left: list[str | Group] = [*self._core.dirty_sessions, *self._groups.values()]
        while self._store_some(left):
            await self._sleep(0)

    async def _mark_dirty(self, cursors: list[Cursor]) -> None:
        for start in range(0, len(cursors), _MARKED_AT_ONCE):
            if start:
                await self._sleep(0)
            for cursor in cursors[start : start + _MARKED_AT_ONCE]:
                cursor.reader.session_or_group.mark_dirty()

    def _store_some(self, left: list[str | Group]) -> bool:
        """Store the positions of as many items of `left` as fit into one turn; return whether to continue."""
        core = self._core
        puts: Puts = []
        turn_ends = core.clock.monotonic() + TURN_S
        while left and core.storage.fault is None:
            puts += self._checkpoint(left.pop())
            if core.clock.monotonic() >= turn_ends:
                break
        core.store(puts, Durability.FAST)
        return bool(left) and core.storage.fault is None

    def _checkpoint(self, due: str | Group) -> Puts:
        served: Recipient | Group | None
        if isinstance(due, Group):
            served = due if due.dirty else None
        else:
            del self._core.dirty_sessions[due]
            served = self._clients[due].recipient if due in self._clients else None
        if served is None:
            return []
        try:
            return served.checkpoint() if isinstance(served, Group) else served.session.checkpoint()
        except Exception as error:  # noqa: BLE001  `failed` logs the error
            served.failed(error)
            return []

    async def _sleep(self, seconds: float) -> None:
        """Like `Core.sleep`, but never return if `close` is called meanwhile."""
        await wait_for(partial(self._set_timer, seconds))

    def _set_timer(self, seconds: float, callback: Callable[[], None]) -> None:
        self._timer = self._core.scheduler.call_later(seconds, callback)
