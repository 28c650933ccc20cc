"""The cache of decoded frames, which all logs share."""

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict

from highway.storage.segment.records import RecordBatch

# Memory of a decoded record in addition to `held_bytes`: a tuple, two numbers, the bytes object of the payload, and its
# share of lists and of the packets that the broker keeps encoded.
_DECODED_RECORD_BYTES = 340


class BatchCache:
    """An LRU cache of batches, keyed by log id and base offset. Only the loop thread uses it."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.bytes = 0  # the estimated memory of the batches
        self._batches: OrderedDict[tuple[int, int], RecordBatch] = OrderedDict()
        self._bases: dict[int, list[int]] = {}  # log id -> base offsets, ascending

    def find(self, log_id: int, offset: int) -> RecordBatch | None:
        """Return the batch that holds `offset`, or None."""
        bases = self._bases.get(log_id)
        if not bases:
            return None
        index = bisect_right(bases, offset) - 1
        if index < 0:
            return None
        key = (log_id, bases[index])
        batch = self._batches[key]
        if batch.end_offset <= offset:
            return None
        self._batches.move_to_end(key)
        return batch

    def add(self, log_id: int, batch: RecordBatch) -> None:
        """Add a batch, and remove the batches that begin inside it.

        The batch stays even if it is larger than the limit, because the reader that loaded it is about to read it.
        """
        bases = self._bases.setdefault(log_id, [])
        first = bisect_left(bases, batch.base_offset)
        for base in bases[first : bisect_left(bases, batch.end_offset, first)]:
            self._remove((log_id, base))
        insort(bases, batch.base_offset)
        key = (log_id, batch.base_offset)
        self._batches[key] = batch
        self.bytes += _cost(batch)
        while self.bytes > self._limit and len(self._batches) > 1:
            self._remove(next(iter(self._batches)))

    def discard_below(self, log_id: int, offset: int) -> None:
        """Remove the batches of a log that begin below `offset`."""
        bases = self._bases.get(log_id, [])
        for base in bases[: bisect_left(bases, offset)]:
            self._remove((log_id, base))

    def _remove(self, key: tuple[int, int]) -> None:
        self.bytes -= _cost(self._batches.pop(key))
        bases = self._bases[key[0]]
        del bases[bisect_left(bases, key[1])]


def _cost(batch: RecordBatch) -> int:
    return batch.held_bytes + batch.count * _DECODED_RECORD_BYTES
