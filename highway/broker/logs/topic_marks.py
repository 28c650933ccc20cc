"""Marks: a session has one position for each topic, although it has only one cursor for each log.

Mostly the cursor is the position of all topics. A mark says that some topics are further:

    below this offset, the messages on the topics of this filter are done, unless one of these other filters matches

    a new subscription   while the reader is behind: its topics begin at the end of the log, unless an older
                         subscription is still owed their messages
    a pause              the topics of the subscription are done up to the cursor
    a step back          for a paused subscription, or for postponed topics: all other topics are done up to the cursor

What a mark says stays true, so that marks are only added, and the highest one for a topic counts. Each is kept with a
subscription that its topics match, and with the overlapping ones when that ends.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from highway.broker.topic_tables import TopicMap
from highway.mqtt.topics import intersection, matches

# Of one subscription in one log. Without the lowest ones, a client may get messages again.
MAX_MARKS = 1000


def topic_set(topic_filters: Iterable[bytes]) -> TopicMap[None]:
    """Return the value for `DoneBelow.unless`, which marks may share."""
    found: TopicMap[None] = TopicMap()
    for topic_filter in topic_filters:
        found.set(topic_filter, None)
    return found or NO_TOPICS


NO_TOPICS: TopicMap[None] = TopicMap()  # nothing may be added


class DoneBelow(NamedTuple):
    """Topics whose messages below an offset of one log were sent, or were never owed."""

    offset: int
    topic_filter: bytes
    unless: TopicMap[None] = NO_TOPICS

    def covers(self, topic_name: bytes) -> bool:
        return matches(self.topic_filter, topic_name) and not (self.unless and self.unless.find(topic_name))

    def implies(self, other: "DoneBelow", topic_filter: bytes) -> bool:
        """Return whether another mark adds nothing to this one for the topics of a filter."""
        is_as_wide = self.topic_filter in (other.topic_filter, topic_filter)
        return is_as_wide and self.offset >= other.offset and self.unless.keys() <= other.unless.keys()


def with_mark(marks: Sequence[DoneBelow], new: DoneBelow, topic_filter: bytes) -> Sequence[DoneBelow]:
    """Return the marks of a subscription to a filter with one more; the same object if that adds nothing."""
    if topic_filter in new.unless or any(mark.implies(new, topic_filter) for mark in marks):
        return marks
    found = (*(mark for mark in marks if not new.implies(mark, topic_filter)), new)
    if len(found) > MAX_MARKS:
        return sorted(found, key=lambda mark: (mark.topic_filter == topic_filter, mark.offset))[1:]
    return found


def marks_up_to(offset: int, topic_filter: bytes, postponed: Mapping[bytes, int]) -> list[DoneBelow]:
    """Return the marks for a filter at a cursor that has passed over the topics `postponed` from some offsets on."""
    passed = {name: start for name, start in postponed.items() if start < offset}
    marks = [DoneBelow(offset, topic_filter, topic_set(passed))]
    for name, start in passed.items():
        earlier = topic_set(other for other, at in passed.items() if at < start and intersection(name, other))
        marks.append(DoneBelow(start, intersection(name, topic_filter) or name, earlier))
    return marks


def marks_to_store(marks: Mapping[str, Sequence[DoneBelow]]) -> list[tuple[str, int, str, list[str]]]:
    """Return the marks of a subscription as rows for JSON."""
    return [
        (log, mark.offset, mark.topic_filter.decode(), [name.decode() for name in mark.unless])
        for log, of_log in marks.items()
        for mark in of_log
    ]


def load_marks(rows: Iterable[Any]) -> dict[str, Sequence[DoneBelow]]:
    """Return the marks by log from the rows of `marks_to_store`."""
    marks: dict[str, Sequence[DoneBelow]] = {}
    for log, offset, topic_filter, unless in rows:
        mark = DoneBelow(offset, topic_filter.encode(), topic_set(map(str.encode, unless)))
        marks[log] = (*marks.get(log, ()), mark)
    return marks
