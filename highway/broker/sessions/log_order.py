"""The order in which a reader that is behind in several logs takes them: that of their next messages."""

from heapq import heapify, heappop, heappush
from itertools import count

from highway.broker.arrival_order import NO_BOUND
from highway.broker.logs.cursor import Cursor

UNKNOWN = 0  # the order of a message that isn't found yet; it may be the oldest one
INTERRUPTED = -1  # of the cursor that continues first, because a batch from disk is kept for one turn only

_numbers = count()


class CursorQueue(dict[Cursor, int]):
    """The cursors of one reader that are in CATCHUP, each with the number of its valid item in the heap.

    Each is either queued with a lower bound of the order of its next message, or set aside because it waits for something
    that must not hold up the other logs.
    """

    __slots__ = ("_aside", "_heap", "has_moved")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, Cursor]] = []  # (order, number, cursor)
        self._aside: dict[Cursor, None] = {}
        self.has_moved = False  # whether any cursor has moved since the last `retry`

    @property
    def is_queued(self) -> bool:
        """Return whether any cursor is queued."""
        return len(self) > len(self._aside)

    def queue(self, cursor: Cursor, order: int = UNKNOWN) -> None:
        self._aside.pop(cursor, None)
        number = self[cursor] = next(_numbers)
        heappush(self._heap, (order, number, cursor))
        if len(self._heap) > 2 * len(self):
            self._heap = [item for item in self._heap if self.get(item[2]) == item[1]]
            heapify(self._heap)

    def discard(self, cursor: Cursor) -> None:
        self.pop(cursor, None)
        self._aside.pop(cursor, None)

    def note_move(self) -> None:
        """Note that a cursor has moved, which those that are set aside may have waited for."""
        self.has_moved = True

    def retry(self) -> None:
        """Queue the cursors that were set aside, unless the others have not had their turn since the last time."""
        if self.has_moved or not self.is_queued:
            self.has_moved = False
            for cursor in list(self._aside):
                self.queue(cursor)

    def wake(self, cursor: Cursor) -> None:
        """Queue a cursor if it was set aside."""
        if cursor in self._aside:
            self.queue(cursor)

    def first_order(self) -> int:
        """Return the order of the first queued cursor; NO_BOUND if there is none."""
        while self._heap:
            order, number, cursor = self._heap[0]
            if self.get(cursor) == number:
                return order
            heappop(self._heap)
        return NO_BOUND

    def take(self, before: int) -> Cursor | None:
        """Set the first queued cursor aside and return it; None if there is none with an order below `before`."""
        if self.first_order() >= before:
            return None
        _, _, cursor = heappop(self._heap)
        self._aside[cursor] = None
        return cursor


NOT_BEHIND = CursorQueue()  # shared by the readers that have never been behind; nothing may be added
