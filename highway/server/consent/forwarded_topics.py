"""Compare the topics that a bridge or sink has sent with those of a section of the file."""

from collections.abc import Iterable

from highway.config import Settings
from highway.config.forwarders.bridges import BridgeSection
from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.filter_periods import Selector
from highway.mqtt.topics import intersection


def sections_of(settings: Settings) -> dict[str, BridgeSection | SinkSection]:
    """Return the bridges and sinks of a file, by name."""
    return {**settings.file.bridges, **settings.file.sinks}


def sent_by(section: BridgeSection | SinkSection) -> list[Selector]:
    """Return the topics that a section sends."""
    if isinstance(section, SinkSection):
        return [Selector(topic_filter.encode()) for topic_filter in section.topics]
    return [Selector(rule.topic_filter, rule.exclude) for rule in section.rules() if not rule.inbound]


def left_out_by(section: BridgeSection | SinkSection, selectors: Iterable[Selector]) -> list[Selector]:
    """Return the selectors of which a section lacks some topics."""
    sent = sent_by(section)
    return [one for one in selectors if one not in sent and not any(_includes(other, one) for other in sent)]


def _includes(wide: Selector, narrow: Selector) -> bool:
    """Return whether `wide` selects every topic that `narrow` selects."""
    if intersection(narrow.topic_filter, wide.topic_filter) != narrow.topic_filter:
        return False
    left_out = filter(None, (intersection(narrow.topic_filter, excluded) for excluded in wide.exclude))
    return all(any(intersection(part, excluded) == part for excluded in narrow.exclude) for part in left_out)
