"""Which topics the text of a search finds. All lists with topics share this rule."""

from collections.abc import Callable

from highway.alarms.alarm import selects
from highway.errors import MqttError
from highway.mqtt.topics import has_wildcard, validate_topic_filter

FILTER_NOTE = "A topic filter, such as `hall/+/air`, also finds the topics that it matches"

TopicFinder = Callable[[bytes], bool]


def _is_filter(text: bytes) -> bool:
    try:
        validate_topic_filter(text)
    except MqttError:
        return False
    return has_wildcard(text)


def topic_finder(search: str) -> TopicFinder:
    """Return the test of whether the casefolded text `search` finds a topic, ignoring case.

    A valid filter with a wildcard has to match the whole topic. Any other text may be a part of it.
    """
    topic_filter = search.encode(errors="surrogateescape")
    if _is_filter(topic_filter):
        return lambda topic: selects(topic_filter, topic.decode().casefold().encode())
    return lambda topic: search in topic.decode().casefold()
