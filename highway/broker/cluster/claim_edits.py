"""An operator's skip and seek in a cluster. They change the stored claims of a group, which all nodes follow."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from highway.broker.delivery.groups.edits import PositionEdits
from highway.broker.delivery.groups.skips import Skipped
from highway.errors import StorageError
from highway.foundations.coroutines import answer_to

from .claims import Claims, node_of

if TYPE_CHECKING:
    from .group_cursor import SharedCursor

SKIP = "skip in group"  # the request that tells all nodes of a skipped message
_EDIT_ATTEMPTS = 100  # an operator's change of the claims competes with the updates of all nodes


class ClaimEdits(PositionEdits):
    """Edits the position of a group in one log, for all nodes."""

    _cursor: SharedCursor

    def __init__(self, cursor: SharedCursor) -> None:
        super().__init__(cursor)
        self._storage = cursor.reader.core.storage
        assert self._storage.cluster is not None
        self._cluster = self._storage.cluster

    def unfinished(self, offsets: Iterable[int]) -> set[int]:
        candidates, claims = set(offsets), self._cursor.claims()
        if claims is None:
            return super().unfinished(candidates)
        ranges = self._claimed_elsewhere(claims)
        elsewhere = {offset for offset in candidates if any(offset in claimed for claimed in ranges)}
        return elsewhere | candidates.intersection(claims.free) | super().unfinished(candidates)

    def with_members(self) -> set[int]:
        claims = self._cursor.claims()
        elsewhere = [] if claims is None else self._claimed_elsewhere(claims)
        return super().with_members().union(*elsewhere).difference(self._cursor.dropped, self._cursor.to_keep)

    def _claimed_elsewhere(self, claims: Claims) -> list[range]:
        here = self._storage.node
        return [range(*one) for holder, held in claims.claimed.items() if node_of(holder) != here for one in held]

    async def read_ahead(self, start: int, end: int, offsets: Sequence[int]) -> None:
        def ahead(claims: Claims) -> Claims:
            # With a self-delivering node the group has no backlog, and the next update passes `end` anyway.
            if claims.next >= end or not all(map(self._storage.is_gone, map(node_of, claims.writers))):
                return claims
            # This node may have read beyond the stored position, and its claim of those messages will fail.
            passed = chain(range(claims.next, start), (one for one in offsets if one >= claims.next))
            return claims._replace(next=end, free=sorted({*claims.free, *passed}))

        if await self._edit(ahead):
            self._cursor.report_gap(start, end)

    async def move(self, offset: int) -> None:
        await self._edit(lambda claims: Claims(offset, [], claims.history_until, {}))
        self._cursor.store()

    def announce(self, skipped: Skipped) -> None:
        self._cluster.collect(SKIP, (self._cursor.reader.name, skipped), lambda _: None)

    async def _edit(self, edit: Callable[[Claims], Claims]) -> bool:
        """Change the stored claims; return False if they need no change."""
        cursor, values = self._cursor, self._cluster.owners
        for _ in range(_EDIT_ATTEMPTS):
            claims = cursor.claims() or Claims(cursor.next_offset, [], cursor.history_until, {})
            changed = edit(claims)
            if changed == claims or await answer_to(partial(values.change, cursor.key, changed.encode())):
                cursor.wake()
                return changed != claims
        raise StorageError("the position of the group can't be changed now", "try again")
