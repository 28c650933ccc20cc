"""An operator's skip and seek in a cluster. They change the stored acquisitions of a group, which all nodes follow."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from highway.broker.delivery.groups.edits import PositionEdits
from highway.broker.delivery.groups.skips import Skipped
from highway.errors import StorageError
from highway.foundations.coroutines import answer_to

from .acquisitions import Acquisitions, node_of

if TYPE_CHECKING:
    from .group_cursor import SharedCursor

SKIP = "skip in group"  # the request that tells all nodes of a skipped message
_EDIT_ATTEMPTS = 100  # an operator's change of the acquisitions competes with the updates of all nodes


class AcquisitionEdits(PositionEdits):
    """Edits the position of a group in one log, for all nodes."""

    _cursor: SharedCursor

    def __init__(self, cursor: SharedCursor) -> None:
        super().__init__(cursor)
        self._storage = cursor.reader.core.storage
        assert self._storage.cluster is not None
        self._cluster = self._storage.cluster

    def unfinished(self, offsets: Iterable[int]) -> set[int]:
        candidates, acquisitions = set(offsets), self._cursor.acquisitions()
        if acquisitions is None:
            return super().unfinished(candidates)
        ranges = self._acquired_elsewhere(acquisitions)
        elsewhere = {offset for offset in candidates if any(offset in acquired for acquired in ranges)}
        return elsewhere | candidates.intersection(acquisitions.free) | super().unfinished(candidates)

    def with_members(self) -> set[int]:
        acquisitions = self._cursor.acquisitions()
        elsewhere = [] if acquisitions is None else self._acquired_elsewhere(acquisitions)
        return super().with_members().union(*elsewhere).difference(self._cursor.dropped, self._cursor.to_keep)

    def _acquired_elsewhere(self, acquisitions: Acquisitions) -> list[range]:
        here = self._storage.node
        return [
            range(*one) for holder, held in acquisitions.acquired.items() if node_of(holder) != here for one in held
        ]

    async def read_ahead(self, start: int, end: int, offsets: Sequence[int]) -> None:
        def ahead(acquisitions: Acquisitions) -> Acquisitions:
            # With a self-delivering node the group has no backlog, and the next update passes `end` anyway.
            if acquisitions.next >= end or not all(map(self._storage.is_gone, map(node_of, acquisitions.writers))):
                return acquisitions
            # This node may have read beyond the stored position, and its acquisition of those messages will fail.
            passed = chain(range(acquisitions.next, start), (one for one in offsets if one >= acquisitions.next))
            return acquisitions._replace(next=end, free=sorted({*acquisitions.free, *passed}))

        if await self._edit(ahead):
            self._cursor.report_gap(start, end)

    async def move(self, offset: int) -> None:
        await self._edit(lambda acquisitions: Acquisitions(offset, [], acquisitions.history_until, {}))
        self._cursor.store()

    def announce(self, skipped: Skipped) -> None:
        self._cluster.collect(SKIP, (self._cursor.reader.name, skipped), lambda _: None)

    async def _edit(self, edit: Callable[[Acquisitions], Acquisitions]) -> bool:
        """Change the stored acquisitions; return False if they need no change."""
        cursor, values = self._cursor, self._cluster.owners
        for _ in range(_EDIT_ATTEMPTS):
            acquisitions = cursor.acquisitions() or Acquisitions(cursor.next_offset, [], cursor.history_until, {})
            changed = edit(acquisitions)
            if changed == acquisitions or await answer_to(partial(values.change, cursor.key, changed.encode())):
                cursor.wake()
                return changed != acquisitions
        raise StorageError("the position of the group can't be changed now", "try again")
