"""Removes erased messages from the dead letters and the waiting messages of bridges and sinks.

Bridges and sinks store only the offsets of such messages. If an erased offset stayed in their lists, it would count as
a lost message once retention passed it.
"""

from collections import defaultdict
from collections.abc import Iterator

from highway.forwarding.offsets import PAGE, OffsetSet
from highway.forwarding.positions import refused_pages
from highway.storage import KeyValues, RecordBatch

from .state import Put
from .topics import ErasedTopics


class ErasedDeadLetters:
    """An `offline_erasure.Selection` that also drops each selected record from the lists of refused messages."""

    def __init__(self, state: KeyValues, topics: ErasedTopics) -> None:
        self._topics = topics
        # Maps each log name and page number to a (stored key, offsets) pair for each list of refused messages.
        self._lists: defaultdict[str, dict[int, list[tuple[bytes, OffsetSet]]]] = defaultdict(dict)
        for key, log, page, offsets in refused_pages(state):
            self._lists[log].setdefault(page, []).append((key, offsets))

    def has(self, topic_name: bytes, /) -> bool:
        return self._topics.has(topic_name)

    def count(self, log: str, batch: RecordBatch) -> bool:
        has_selected = self._topics.count(log, batch)
        if has_selected and (pages := self._lists.get(log)):
            columns = batch.columns()
            for offset, topic_name in zip(columns.offsets, columns.topics, strict=True):
                if self.has(topic_name):
                    for _, offsets in pages.get(offset // PAGE, ()):
                        offsets.discard(offset)
        return has_selected

    def puts(self) -> Iterator[Put]:
        """Yield the changes that remove the records counted so far from the stored lists."""
        for pages in self._lists.values():
            for lists in pages.values():
                yield from ((key, value) for key, offsets in lists for _, value in offsets.take_changes())
