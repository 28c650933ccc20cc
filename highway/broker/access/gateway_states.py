"""The topic on which a gateway tells whether it is connected. With a topic prefix, it is below that prefix."""

from highway.broker.special_topics import BRIDGE_STATES
from highway.mqtt.topics import matches

from .topic_prefixes import TopicPrefixes, full_client_id

_BEFORE_NAME, _AFTER_NAME = BRIDGE_STATES.split(b"+")


def state_topic_of(prefixes: TopicPrefixes, client_id: str) -> bytes:
    """Return the state topic of a gateway that reports under its client id."""
    prefix, sent_id = prefixes.split_id(client_id)
    return prefix.encode() + _BEFORE_NAME + sent_id.encode() + _AFTER_NAME


def gateway_of(prefixes: TopicPrefixes, topic_name: bytes) -> str | None:
    """Undo `state_topic_of`; return None for any other topic."""
    start, found, rest = topic_name.rpartition(_BEFORE_NAME)
    if not found or not matches(BRIDGE_STATES, found + rest):
        return None
    prefix, name = start.decode(), rest.removesuffix(_AFTER_NAME).decode()
    if not prefix:
        return name
    return full_client_id(prefix, name) if prefixes.can_give(prefix) else None


def is_prefixed_state(prefixes: TopicPrefixes, topic_name: bytes) -> bool:
    """Return whether a topic is the state topic of a gateway with a topic prefix, and so no sensor's."""
    return not topic_name.startswith(_BEFORE_NAME) and gateway_of(prefixes, topic_name) is not None


def state_filters(prefixes: TopicPrefixes) -> list[bytes]:
    """Return filters that match all state topics. `gateway_of` decides about each match."""
    return [start + BRIDGE_STATES for start in (b"", *prefixes.filters)]
