"""Spare what readers wait for, when a built-in limit would delete it; `highway.storage.log.spared` has the rule.

The node that deletes asks every node for its first awaited offset. Handovers stop meanwhile, as for a deletion
(`retention.py`), so that each session is counted. If an answer is missing, anything may be awaited.

The free space is that of the fullest NATS server. Only `storage.monitors` tells it.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from highway.errors import DiskFullError, StorageError
from highway.storage import Awaited, LogSettings, Search, Spared
from highway.storage.log.spared import fit, room_in
from highway.storage.settings import MIB
from highway.storage_access.callbacks import called_back, result_of

from .cluster import NatsCluster
from .format import Position
from .log import StreamLog
from .node import Node
from .servers import Servers

# Without monitors, this gives as much room as flood protection's copies would otherwise take on the same servers.
ASSUMED_FREE_BYTES = 320 * MIB
_REST_S = 30.0  # between two looks at a spared log; below `retention.PATIENCE_S`, or another node would step in
_LOOKS_PER_ROOM = 16  # a log that has grown by this part of the room is looked at sooner
_SEARCH_S = 8.0  # ends before the hold on handovers does
_UNKNOWN = Awaited(0, "a node that doesn't answer")


class _Look(NamedTuple):
    """What this node has last found out about a spared log."""

    pieces: list[int]  # the sizes of the spared stream messages, in runs
    awaited: int
    node: str  # whose reader waits; "" if that is unknown
    settings: LogSettings
    next_at: float  # monotonic time
    next_bytes: int


class StreamBacklogs:
    """Finds the backlogs for the node that deletes, and keeps `Node.spared` current at every node."""

    def __init__(self, node: Node, cluster: NatsCluster, servers: Servers) -> None:
        self._node = node
        self._cluster = cluster
        self._servers = servers
        self._looks: dict[str, _Look] = {}  # by log

    def keep_only(self, logs: set[str]) -> None:
        """Forget the backlogs of all other logs, which are within their limits."""
        self._looks = {name: look for name, look in self._looks.items() if name in logs}
        self._node.spared = {name: spared for name, spared in self._node.spared.items() if name in logs}

    def is_resting(self, log: StreamLog) -> bool:
        """Return whether a log beyond its limits needs no further look yet."""
        look = self._looks.get(log.name)
        if look is None or look.settings != log.settings or self._is_full(log):
            return False
        return time.monotonic() < look.next_at and log.stored_bytes < look.next_bytes

    def _is_full(self, log: StreamLog) -> bool:
        return log.fault is not None or isinstance(self._node.fault, DiskFullError) or self._node.room_bytes <= 0

    async def spare(self, log: StreamLog, end: Position) -> Position:
        """Return up to where a log may be deleted, if its limits demand `end`. Raises StorageError."""
        settings, spared = log.settings, None
        before = self._looks.pop(log.name, None)
        if settings.firm() != settings and not self._is_full(log):
            start, _ = await log.end_of_excess(settings.firm())
            if start < end and (found := await self._first_awaited(log.name, end.offset, before)):
                awaited, node = found
                start = max(start, await log.end_below(max(awaited.offset, start.offset)))
                end, spared = await self._fit(log, start, end, awaited, node)
        if spared is not None or log.name in self._node.spared:
            with suppress(StorageError):  # the next look tells them again
                await self._cluster.ask_each("spared", [log.name, spared])
        return end

    async def _fit(
        self, log: StreamLog, start: Position, end: Position, awaited: Awaited, node: str
    ) -> tuple[Position, Spared]:
        """Return where the part of a backlog begins that fits into the room, and its description."""
        runs = await log.runs_between(start, end)
        pieces = {name: look.pieces for name, look in self._looks.items()} | {log.name: [run.bytes for run in runs]}
        measured = self._servers.last_room_bytes
        room_bytes = room_in(ASSUMED_FREE_BYTES if measured is None else measured + sum(map(sum, pieces.values())))
        lost, at_risk = fit(pieces, room_bytes)
        kept = pieces[log.name][lost[log.name] :]
        if lost[log.name]:
            start = await log.position_before(runs[lost[log.name] - 1].stop) if kept else end
        if kept:
            next_bytes = log.stored_bytes - sum(pieces[log.name]) + sum(kept) + room_bytes // _LOOKS_PER_ROOM
            next_bytes = min(next_bytes, log.settings.firm().retention_bytes or next_bytes)
            self._looks[log.name] = _Look(
                kept, awaited.offset, node, log.settings, time.monotonic() + _REST_S, next_bytes
            )
        records = await log.records_between(start, end)
        return start, Spared(awaited.reader, start.offset, end.offset, records, sum(kept), at_risk == log.name)

    async def _first_awaited(self, log: str, end: int, before: _Look | None) -> tuple[Awaited, str] | None:
        """Return the first awaited message below `end`, and its reader's node."""
        cluster, enough = self._cluster, 0 if before is None else before.awaited + 1
        if before is not None and before.node:  # if that reader still waits, the other nodes needn't search
            search = Search(log, end, enough)
            with suppress(StorageError):
                is_own = before.node == self._node.node
                ask = self.answer(search) if is_own else cluster.call(before.node, "awaited", search, _SEARCH_S + 1)
                if (answer := await ask) and answer[0] < enough:
                    return Awaited(*answer), before.node
        others = cluster.others()
        try:
            await cluster.ask_each("hold", [log, end])
            answers = await cluster.ask_each("awaited", Search(log, end, enough), _SEARCH_S + 1)
        except StorageError:
            with suppress(StorageError):
                await cluster.ask_each("hold", [log, 0])
        else:
            if cluster.others() == others and len(answers) == 1 + len(others):  # a membership change moves sessions
                by_node = zip(answers, [self._node.node, *others], strict=True)
                return min(((Awaited(*answer), node) for answer, node in by_node if answer), default=None)
        return _UNKNOWN, ""

    # The answers of each node.

    async def answer(self, request: Sequence[Any]) -> Awaited | None:
        """Return the first offset that this node's readers wait for, and let their sessions move again."""
        search = Search(*request)
        try:
            async with asyncio.timeout(_SEARCH_S):
                await self._cluster.clients.is_served.wait()  # a starting broker hasn't set `find_awaited` yet
                await called_back(self._cluster.when_current)
                find = self._node.find_awaited
                return None if find is None else await result_of(partial(find, search))
        except TimeoutError:
            return _UNKNOWN
        finally:
            self._cluster.clients.hold(search.log, 0, 0)

    def note(self, log: str, spared: list[Any] | None) -> None:
        """Take note of what the node that deletes has found."""
        others = {name: one for name, one in self._node.spared.items() if name != log}
        self._node.spared = others if spared is None else others | {log: Spared(*spared)}
