"""Read what earlier releases have stored about logs. `broker/upgrades.py` converts sessions and producers."""

from highway.broker.core import Puts
from highway.foundations.stored_keys import OLD_TOPIC_NOTE
from highway.storage import KeyValues


def passed_on_topics(meta: KeyValues) -> tuple[list[tuple[bytes, str]], Puts]:
    """Read an earlier release's notes on topics that overflowed a full `per_topic` entry.

    Return their (topic, log) pairs, and the changes that delete the notes.
    """
    topics: list[tuple[bytes, str]] = []
    deletions: Puts = []
    for key, _ in meta.items(OLD_TOPIC_NOTE):
        log, _, topic_name = key[2:].partition(b"\0")
        topics.append((topic_name, log.decode()))
        deletions.append((key, None))
    return topics, deletions
