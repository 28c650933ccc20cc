"""Estimate how fast a history grows, by making blocks from the newest stored messages of some topics."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain
from statistics import median

from highway.descriptions import Description
from highway.foundations.compression import compress
from highway.foundations.ranges import subtract
from highway.foundations.record_fields import COMMIT_MS, PAYLOAD
from highway.readings.blocks import Block, Keys
from highway.readings.decoding import as_columns
from highway.readings.selection import NO_END, Period, Selection
from highway.storage import Columns, Record
from highway.storage.checking.stored_records import iterate_batches, iterate_records, offset_at, offset_of_last
from highway.storage.recovery.log_recovery import RecoveredLog
from highway.storage.settings import DAY_MS

from .topic_blocks import blocks_of
from .writer import worthy_messages

_MAX_MESSAGES = 200_000  # the estimate counts at most this many of the newest messages
_LEAST_PERIOD_MS = 600_000  # a shorter period gives no reliable message rate
_SAMPLE_TOPICS = 48
_SAMPLE_MESSAGES, _SAMPLE_BYTES = 1024, 256 * 1024  # the sample limits for each topic
_POOLED_MESSAGES = 256  # this many messages are enough to measure how well a column compresses
_BLOCK_WEIGHT = 64  # the fixed cost of a block, in readings
_RECORD_BYTES = 16  # a record's overhead, in addition to its topic and its block
_MARK_BYTES = 400  # the size of a mark, including its frame


class _Sample:
    """The first messages of one topic in the measured period. `count` is the topic's total in that period."""

    def __init__(self, topic: bytes, count: int, description: Description) -> None:
        self.topic = topic
        self.count = count
        self.records: list[Record] = []
        self._bytes = 0
        self._description = description

    def add(self, record: Record) -> None:
        if len(self.records) < _SAMPLE_MESSAGES and self._bytes < _SAMPLE_BYTES:
            self.records.append(record)
            self._bytes += len(record[PAYLOAD])

    def blocks(self, most: int | None = None) -> list[bytes]:
        selection = Selection(self.topic, range(NO_END), Period(), self._description, int)
        return list(filter(None, blocks_of([as_columns(self.records[:most])], selection, self._description)))

    def columns(self, most: int | None = None) -> dict[Keys | None, bytes]:
        joined: defaultdict[Keys | None, bytes] = defaultdict(bytes)
        for block in self.blocks(most):
            for keys, data in Block(block).uncompressed_columns():
                joined[keys] += data
        return joined

    def period_ms(self) -> float:
        """Estimate from the sample's timestamps how much time all `count` messages cover, or return 0 if unknown."""
        times = sorted(time_ms for block in self.blocks() for time_ms in Block(block).times())
        outliers = len(times) // 10
        usual = times[outliers : len(times) - outliers]
        if len(usual) < 2:
            return 0
        interval_ms = (usual[-1] - usual[0]) / (len(usual) - 1)
        return interval_ms * len(times) * self.count / len(self.records)

    def stored_bytes(self, messages: float, added_bytes: dict[Keys | None, float]) -> float:
        """Estimate the stored size of this topic's blocks in one span.

        `messages` is the topic's average number of messages per span. `added_bytes` is the size that each message
        beyond the sample adds to each column.
        """
        taken = min(max(1, round(messages)), len(self.records))
        size = sum(len(block) + len(self.topic) + _RECORD_BYTES for block in self.blocks(taken))
        if messages <= taken:
            return size * messages / taken
        return size + (messages - taken) * sum(added_bytes.get(keys, 0) for keys in self.columns())


def bytes_per_ms(log: RecoveredLog, description: Description, wait_ms: int) -> float | None:
    """Estimate a history's growth in bytes per ms; None if the messages cover too short a time. Raises StorageError.

    `wait_ms` is the longest time that a message waits before it is copied to the history.
    """
    last_ms = log.calendar.wall_ms(log.state.last_ms)
    recent = max(offset_at(log, last_ms - 2 * DAY_MS), log.state.log_start)
    start = max(recent, offset_of_last(log, _MAX_MESSAGES, log.end))
    counts = Counter(chain.from_iterable(messages.topics for messages in _messages_from(log, start)))
    shares = _chosen_topics(counts)
    samples = _samples(log, start, {topic: counts[topic] for topic in shares}, description)
    if not samples:
        return None
    # Use the average arrival rate of all recent messages, because the counted messages alone may be one burst.
    first = next(iterate_records(log, recent, log.end, lambda _: None), None)
    recent_ms = 0 if first is None else last_ms - first[COMMIT_MS]
    recent_count = sum(end - start for start, end in subtract([(recent, log.end)], log.state.gaps))
    # After an import or an outage, the timestamps cover more time than the arrivals.
    dated_ms = median(sample.period_ms() for sample in samples)
    if max(recent_ms, dated_ms) < _LEAST_PERIOD_MS:
        return None
    period_ms = max(recent_ms * counts.total() / max(1, recent_count), dated_ms)

    span_ms = max(1, min(wait_ms, period_ms * worthy_messages(len(counts)) / counts.total()))
    periods = span_ms / period_ms  # the number of measured periods in one span
    added_bytes = _bytes_of_further_messages(samples)
    block_bytes = sum(shares[one.topic] * one.stored_bytes(one.count * periods, added_bytes) for one in samples)
    marks = min(1, counts.total() * periods)  # a span without messages isn't written
    return (block_bytes + marks * _MARK_BYTES) / span_ms


def _messages_from(log: RecoveredLog, start: int) -> Iterator[Columns]:
    for batch in iterate_batches(log, max(start, log.state.log_start), log.end, lambda _: None, frozenset()):
        if batch.count:
            yield batch.columns()


def _chosen_topics(counts: Counter[bytes]) -> dict[bytes, float]:
    """Sample the topics, favouring busy ones. Return each chosen topic with the number of topics that it represents."""
    if len(counts) <= _SAMPLE_TOPICS:
        return dict.fromkeys(counts, 1)
    topics = sorted(counts, key=lambda topic: (counts[topic], topic))
    ends = list(accumulate(counts[topic] + _BLOCK_WEIGHT for topic in topics))
    stride = ends[-1] / _SAMPLE_TOPICS
    hits = Counter(topics[bisect_right(ends, (number + 0.5) * stride)] for number in range(_SAMPLE_TOPICS))
    return {topic: count * stride / (counts[topic] + _BLOCK_WEIGHT) for topic, count in hits.items()}


def _samples(log: RecoveredLog, start: int, counts: dict[bytes, int], description: Description) -> list[_Sample]:
    samples = {topic: _Sample(topic, count, description) for topic, count in counts.items()}
    for messages in _messages_from(log, start):
        wanted = messages.select([row for row, topic in enumerate(messages.topics) if topic in samples])
        for topic, record in zip(wanted.topics, wanted.records(), strict=True):
            samples[topic].add(log.calendar.dated(record))
    # Retention may have deleted a topic's messages since they were counted.
    return [sample for sample in samples.values() if sample.records]


def _bytes_of_further_messages(samples: Sequence[_Sample]) -> dict[Keys | None, float]:
    """Return the compressed bytes that each message after the first adds to each column.

    zstd doesn't compress a few dozen bytes, so short samples are pooled over the topics that have the column.
    """
    of_all: defaultdict[Keys | None, bytes] = defaultdict(bytes)
    of_first: defaultdict[Keys | None, bytes] = defaultdict(bytes)
    further: Counter[Keys | None] = Counter()
    for sample in samples:
        first_columns = sample.columns(most=1)
        for keys, data in sample.columns().items():
            if further[keys] < _POOLED_MESSAGES:
                of_all[keys] += data
                of_first[keys] += first_columns.get(keys, b"")
                further[keys] += len(sample.records) - 1
    growth = {keys: max(0, len(compress(of_all[keys])) - len(compress(of_first[keys]))) for keys in further}
    return {keys: growth[keys] / count for keys, count in further.items() if count}
