"""A log's list of the logs that stored its topics before they moved. `former_logs.py` makes the lists."""

from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from highway.mqtt.topics import has_wildcard

if TYPE_CHECKING:
    from .feed import Feed


class FormerLog(NamedTuple):
    """A log that holds messages of the topics that match a filter, at offsets below `end`."""

    feed: Feed
    topic_filter: bytes
    end: int


class FormerLogs(tuple[FormerLog, ...]):  # noqa: SLOT001  cached_property needs a __dict__
    """The logs that stored a log's topics before they moved.

    After a change of a `per_topic` entry, there may be thousands.
    """

    @cached_property
    def with_wildcards(self) -> list[FormerLog]:
        return [former for former in self if has_wildcard(former.topic_filter)]

    @cached_property
    def by_name(self) -> dict[bytes, list[FormerLog]]:
        """The former logs whose filter has no wildcard, by topic name."""
        found: dict[bytes, list[FormerLog]] = {}
        for former in self:
            if not has_wildcard(former.topic_filter):
                found.setdefault(former.topic_filter, []).append(former)
        return found

    @cached_property
    def _by_entry(self) -> dict[str, bytes]:
        """For each `per_topic` entry, one filter that matches the topics of all its former logs."""
        topic_names: dict[str, list[bytes]] = {}
        for former in self:
            head, slash, _ = former.feed.log.name.partition("/")
            if slash:
                topic_names.setdefault(head + slash, []).append(former.topic_filter)
        return {head: _common_filter(names) for head, names in topic_names.items()}

    def filter_of(self, former: FormerLog) -> bytes:
        """Return the filter that a reader postpones while it waits for `former`.

        All logs of a `per_topic` entry share one filter, so that the reader rewinds only once.
        """
        head, slash, _ = former.feed.log.name.partition("/")
        return self._by_entry[head + slash] if slash else former.topic_filter

    def before(self, topic_name: bytes, offset: int) -> list[FormerLog]:
        """Return the former logs that may have to be read before the message at `offset`.

        These are only candidates: `Logs.narrowed` removes the logs that never stored the topic.
        """
        return [one for one in (*self.by_name.get(topic_name, ()), *self.with_wildcards) if one.end <= offset]


def _common_filter(topic_names: Sequence[bytes]) -> bytes:
    """Return the narrowest filter that matches all the topic names, for example `a/+` for `a/1` and `a/2`."""
    names = [topic_name.split(b"/") for topic_name in topic_names]
    levels = [column[0] if len(set(column)) == 1 else b"+" for column in zip(*names, strict=False)]
    return b"/".join([*levels, b"#"] if len(set(map(len, names))) > 1 else levels)
