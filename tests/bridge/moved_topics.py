"""Move the topics of a gateway between its logs."""

from dataclasses import replace

from highway.broker.settings import TopicEntry
from highway.storage import Durability

LOGS = ((b"unused/a", "a", Durability.FAST), (b"unused/b", "b", Durability.FAST), (b"#", "other", Durability.FAST))


def move(gateway, topic_filter, log):
    entries = gateway.settings.entries
    gateway.settings = replace(gateway.settings, entries=(TopicEntry(topic_filter, log), *entries[-len(LOGS) :]))
    gateway.broker.reconfigure(gateway.settings)
