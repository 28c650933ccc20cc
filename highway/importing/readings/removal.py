"""Undo an import: find the readings that carry a file's id, and make the records that cancel them.

The file's times and values aren't parsed, so a removal doesn't depend on the flags or release used for the import.
"""

from collections.abc import Collection, Iterable, Iterator

from highway.readings.imports import Replacement
from highway.readings.runs import BlockPart
from highway.readings.selection import NO_END, Period
from highway.readings.variants import of_topic

from .fields import field_names

_EMPTY_PERIOD = Period(0, 0)  # a replacement with this period supersedes only the readings with its file id


class Removal:
    """The readings that one file has imported into some topics."""

    def __init__(self, file_id: bytes, topics: Collection[str], imported: Iterable[BlockPart]) -> None:
        self._file_id = file_id
        self._logs_and_topics: set[tuple[str, str]] = set()
        self.readings = 0
        self.fields: set[str] = set()
        self.first_ms = NO_END
        self.last_ms = 0
        self.first_part: BlockPart | None = None
        for part in imported:
            if part.file_id == file_id and part.topic.decode() in topics:
                self._add(part)

    def _add(self, part: BlockPart) -> None:
        self._logs_and_topics.add((part.log, part.topic.decode()))
        self.readings += len(part.run.times)
        description = of_topic(part.description, part.topic)
        self.fields.update(*(field_names(content, description) for content in part.run.contents()))
        self.first_ms = min(self.first_ms, part.run.times[0])
        self.last_ms = max(self.last_ms, part.run.times[-1])
        self.first_part = self.first_part or part

    @property
    def topics(self) -> list[str]:
        return sorted({topic for _, topic in self._logs_and_topics})

    def records(self) -> Iterator[tuple[str, str, bytes]]:
        """Yield (message log, topic, payload) for each record to store."""
        for log, topic in sorted(self._logs_and_topics):
            yield log, topic, Replacement(self._file_id, _EMPTY_PERIOD).encode()
