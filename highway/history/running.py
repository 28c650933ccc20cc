"""Find out which messages a history covers, in a running broker."""

from contextlib import aclosing
from functools import partial

from highway.broker import Broker
from highway.broker.core import Core
from highway.broker.history_logs import history_log_of, is_history_log, message_log_of
from highway.broker.logs.feed import Feed
from highway.errors import OffsetError
from highway.readings.coverage import Coverage, Extent, coverage_of
from highway.readings.marks import MARK_FILTERS, Mark, last_mark_in
from highway.storage import Log, RecordBatch
from highway.storage_access.callbacks import result_of, scan


def feeds_with_history(broker: Broker) -> list[Feed]:
    """Return the feeds of all logs with a history.

    Any of them may have old readings of a topic that has since moved.
    """
    names = map(message_log_of, filter(is_history_log, broker.core.storage.logs))
    return [broker.logs.feeds[name] for name in names if name in broker.logs.feeds]


async def read_coverage(core: Core, log: Log) -> Coverage:
    """Return which of a log's messages its history covers. Raises StorageError if the history can't be read."""
    history = core.storage.logs.get(history_log_of(log.name))
    return Coverage() if history is None else coverage_after(await last_mark(history), core, log, history)


def coverage_after(mark: Mark | None, core: Core, log: Log, history: Log) -> Coverage:
    """Return which of a log's messages its history covers, given the history's last mark."""
    description = core.settings.description_of(log.name)
    return coverage_of(mark, _extent_of(log), _extent_of(history), description, core.storage.time.wall_ms)


def _extent_of(log: Log) -> Extent:
    return Extent(log.log_start_offset, log.gaps)


async def topics_in_spans(history: Log, mark: Mark) -> set[bytes]:
    """Return the topics of the blocks that could be written again. Raises StorageError."""
    topics: set[bytes] = set()
    offsets = range(mark.spans[0].first_block if mark.spans else mark.offset, mark.offset)
    async with aclosing(scan(history, offsets)) as batches:
        async for batch, _ in batches:
            topics.update(batch.topics)
    return topics


async def last_mark(history: Log) -> Mark | None:
    """Return the last mark of a history log, if it has one. Raises StorageError."""
    before = history.high_watermark
    while before > history.log_start_offset:
        try:
            batch = await _batch_before(history, before)
        except OffsetError:
            return None
        if (mark := last_mark_in(batch, range(history.log_start_offset, before))) is not None:
            return mark
        before = batch.base_offset
    return None


async def _batch_before(history: Log, offset: int) -> RecordBatch:
    if (batch := history.read_before(offset)) is not None:
        return batch
    return await result_of(partial(history.load_before, offset, topics=MARK_FILTERS))
