"""Find the entries that may describe the earlier messages of another log. `readings/variants.py` applies them.

An entry succeeds each entry below it that has a topic in common with it, and it always succeeds the log `other`.
A log that no entry names any more keeps its last description, with the successors that it had.
"""

from collections.abc import Mapping, Sequence

from highway.broker.topic_tables import TopicMap
from highway.config.schema import TopicSection
from highway.config.topics.topic_entries import OTHER_FILTER, OTHER_LOG
from highway.descriptions import UNDESCRIBED, Description, Successor, linked


def log_descriptions(entries: Sequence[TopicSection]) -> dict[str, Description]:
    """Return the description of each entry's log, if anything describes it."""
    found = {}
    above = [Successor(entry.topic, entry.log) for entry in entries]
    places: TopicMap[int] = TopicMap()
    for place, entry in enumerate(entries):
        topic_filter = entry.topic.encode()
        # The log of `#` also stores topics that begin with `$`, although its filter doesn't match them.
        overlapping = range(place) if entry.topic == OTHER_FILTER else sorted(places.match(topic_filter))
        found[entry.log] = entry.description().succeeded_by([above[one] for one in overlapping])
        places.set(topic_filter, places.get(topic_filter, place))
    return {log: description for log, description in linked(found).items() if description != UNDESCRIBED}


def with_former_logs(
    earlier: Mapping[str, Description], named: Mapping[str, Description], entries: Sequence[TopicSection]
) -> dict[str, Description]:
    """Return the descriptions of the logs that `entries` name, and of those that only `earlier` knows."""
    successors = [Successor(entry.topic, entry.log) for entry in entries]
    other = earlier.get(OTHER_LOG, UNDESCRIBED).succeeded_by(successors)
    return linked({**earlier, OTHER_LOG: other, **named})
