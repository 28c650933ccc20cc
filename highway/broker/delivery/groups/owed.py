"""The messages that a group's cursor has passed, but that no member has. Each offset waits for one reason:

    reason          the message                                      enters by        leaves by
    queued          comes before new ones: a member has returned     `add`, `extend`  `pass_to`, once it is given to a
                    it, its wait is over, or this node has acquired                   member, skipped, or set aside
                    it
    HELD_BACK       may be read only by an offline member            `set_aside`      `requeue`, when members or their
                                                                                      permissions change
    BEHIND_FORMER   waits for older ones in its topic's former log   `set_aside`      `requeue`, when that log is read
    PARKED          waits for its topic (`topic_turns`), or for its  `park`           `unpark`; or `take_parked`, when
                    last attempt (`last_attempts`)                                    its last attempt begins

`requeue` and `unpark` lead back to the queue. An operator's skip (`discard`) or seek (`clear`) ends any wait. A queued
offset that is being set aside has two reasons until the next `pass_to`.

The reasons aren't stored. After a restart, all offsets are queued, and the group examines their messages again.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import chain

from highway.storage import Record

# A parked message up to this size stays in memory, which takes at most 10 MB per log. Others are read again.
_AT_HAND_BYTES = 700


class Reason(Enum):
    """Why a message is set aside."""

    HELD_BACK = auto()
    BEHIND_FORMER = auto()
    PARKED = auto()


class PendingOffsets:
    """The owed offsets of one group in one log. Others may read `queue` and `parked`, but not change them."""

    __slots__ = ("_aside", "_at_hand", "parked", "queue")

    def __init__(self, queued: Iterable[int] = ()) -> None:
        self.queue = sorted(queued)
        self._aside: dict[Reason, set[int]] = {reason: set() for reason in Reason}
        self.parked = self._aside[Reason.PARKED]
        self._at_hand: dict[int, Record] = {}  # by offset: small messages that are parked, or queued after that

    def __iter__(self) -> Iterator[int]:
        return chain(self.queue, *self._aside.values())

    def __len__(self) -> int:
        return len(self.queue) + sum(map(len, self._aside.values()))

    def count(self, reason: Reason) -> int:
        return len(self._aside[reason])

    # The queue.

    def add(self, offset: int) -> None:
        """Queue an offset, unless it is owed already. After a crash, two members may return it."""
        if not self._is_queued(offset) and not any(offset in offsets for offsets in self._aside.values()):
            insort(self.queue, offset)

    def extend(self, offsets: Iterable[int]) -> None:
        """Queue offsets that aren't owed yet."""
        self.queue += offsets
        self.queue.sort()

    def pass_to(self, end: int) -> None:
        """Remove the queued offsets below `end`."""
        del self.queue[: bisect_left(self.queue, end)]

    def take_queue(self) -> list[int]:
        """Remove and return all queued offsets, which another node is to deliver."""
        taken, self.queue = self.queue, []
        self._at_hand.clear()
        return taken

    def take_at_hand(self, offset: int) -> Record | None:
        """Return a queued message if it is still in memory, and free that memory."""
        return self._at_hand.pop(offset, None)

    def _is_queued(self, offset: int) -> bool:
        index = bisect_left(self.queue, offset)
        return self.queue[index : index + 1] == [offset]

    # The other reasons.

    def set_aside(self, offset: int, reason: Reason) -> None:
        self._aside[reason].add(offset)

    def requeue(self, reason: Reason) -> None:
        """Queue all offsets that wait for a reason."""
        self.extend(self._aside[reason])
        self._aside[reason].clear()

    def park(self, record: Record) -> None:
        offset, _, _, topic_name, properties, payload = record
        self.parked.add(offset)
        if len(topic_name) + len(properties) + len(payload) <= _AT_HAND_BYTES:
            self._at_hand[offset] = record

    def unpark(self, offset: int) -> None:
        self.parked.remove(offset)
        insort(self.queue, offset)

    def take_parked(self, offset: int) -> None:
        self.parked.remove(offset)
        self._at_hand.pop(offset, None)

    # Any reason.

    def discard(self, offset: int) -> None:
        if self._is_queued(offset):
            self.queue.remove(offset)
        for offsets in self._aside.values():
            offsets.discard(offset)
        self._at_hand.pop(offset, None)

    def clear(self) -> None:
        self.take_queue()
        for offsets in self._aside.values():
            offsets.clear()
