"""The message at an offset, which is in its log or, after retention has deleted it there, among the `message_copies`."""

from collections.abc import Iterable
from functools import partial

from highway.errors import OffsetError, StorageError
from highway.foundations.coroutines import answer_to
from highway.storage import Columns, Record, RecordBatch

from .feed import Feed
from .loader import EmptyRange
from .message_copies import MessageCopies

_NO_RECORDS = Columns((), (), (), (), (), ())


class StoredMessages:
    """Finds single messages, wherever they are."""

    def __init__(self, copies: MessageCopies) -> None:
        self.copies = copies

    def exists(self, feed: Feed, offset: int) -> bool:
        """Return whether retention has left a message, or its copy. Only a read shows damage and compaction."""
        return not self.deleted(feed, [offset])

    def deleted(self, feed: Feed, offsets: Iterable[int]) -> list[int]:
        """Return those of `offsets` whose messages retention has deleted without a copy."""
        log_start = feed.log.log_start_offset
        copies = self.copies.in_log(feed)
        return [offset for offset in offsets if offset < log_start and offset not in copies]

    async def record_at(self, feed: Feed, offset: int) -> Record | None:
        """Return a message, or None if there is none. Raises StorageError if the log can't be read now."""
        needs_read = offset >= feed.log.log_start_offset and offset not in self.copies.in_log(feed)
        return self.record_in(await _batch_at(feed, offset, frozenset()) if needs_read else None, feed, offset)

    def record_in(self, read: RecordBatch | EmptyRange | None, feed: Feed, offset: int) -> Record | None:
        """Like `record_at`, for a caller that has `read` the log at this offset with its own `Loader`."""
        return read.record_at(offset) if isinstance(read, RecordBatch) else self.copies.record(feed, offset)


async def next_records(feed: Feed, topic_filters: frozenset[bytes], start: int, end: int) -> tuple[Columns, range, int]:
    """Read the next batch of a log that may match the filters in [start, end). Raises StorageError.

    Return its records, the indexes of those in the range, and the offset at which to continue.
    """
    log = feed.log
    batch = await _batch_at(feed, max(start, log.log_start_offset), topic_filters)
    if batch is None:
        has_lost_start = start < log.log_start_offset < end  # retention has overtaken the read
        return _NO_RECORDS, range(0), log.log_start_offset if has_lost_start else end
    inside = range(batch.index_of(max(start, log.log_start_offset)), batch.index_of(end))
    return batch.columns(), inside, min(batch.end_offset, end)


async def _batch_at(feed: Feed, offset: int, topic_filters: frozenset[bytes]) -> RecordBatch | None:
    batch: RecordBatch | StorageError | None = feed.log.read(offset)
    if batch is None:
        batch = await answer_to(partial(feed.log.load, offset, topics=topic_filters))
    if isinstance(batch, OffsetError):
        return None
    if isinstance(batch, StorageError):
        raise batch
    return batch
