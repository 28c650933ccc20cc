"""What this broker's bridges send and fetch, which shows whether a message reaches a broker directly; see `via`.

Each bridge describes itself here. The descriptions are stored, because they must hold while a link is down after a
restart, and at the nodes of a cluster that don't run the bridge.

    5/<bridge>    JSON: `Link`
    5/            exists once another Highway's bridge has connected to this broker

Owner: the event loop.
"""

import json
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import NamedTuple

from highway.broker.topic_tables import TopicCache
from highway.foundations.stored_keys import BRIDGE_LINK
from highway.mqtt.topics import matches
from highway.storage import KeyValues

from .bridge_properties import Trail, own_trail, split_trail
from .generations import Generations
from .via import Via, tag_of

_CACHED_TOPICS = 65_536


class Selection(NamedTuple):
    """Topics that a bridge has carried to or from one broker since a certain time."""

    since_ms: int
    peer: str  # that broker's tag; "" if the bridge has never connected, or promises nothing about that broker
    topic_filter: str
    exclude: tuple[str, ...] = ()

    def selects(self, topic_name: bytes) -> bool:
        is_excluded = any(matches(one.encode(), topic_name) for one in self.exclude)
        return matches(self.topic_filter.encode(), topic_name) and not is_excluded


class Link(NamedTuple):
    """One of this broker's bridges."""

    peer: str = ""  # the tag of the other broker at the last connection
    is_third_party: bool = False  # whether that broker is no Highway
    max_hops: int | None = None
    sends: tuple[Selection, ...] = ()  # with commit times
    # The granted subscriptions at each of the bridge's addresses, with the other brokers' topics and Unix times.
    fetches: tuple[Selection, ...] = ()
    brings: tuple[Selection, ...] = ()  # the local topics of all incoming filters

    @classmethod
    def load(cls, value: bytes) -> Link:
        peer, is_third_party, max_hops, *lists = json.loads(value)
        sends, fetches, brings = (
            tuple(
                Selection(since_ms, tag, topic_filter, tuple(exclude)) for since_ms, tag, topic_filter, exclude in rows
            )
            for rows in lists
        )
        return cls(peer, is_third_party, max_hops, sends, fetches, brings)

    @property
    def has_several_sources(self) -> bool:
        """Whether a failover has left the bridge with subscriptions at different brokers."""
        return len({one.peer for one in self.fetches}) > 1


class Carrier(NamedTuple):
    """A bridge that carries one topic to or from another broker."""

    bridge: str
    peer: str
    is_third_party: bool
    since_ms: int
    max_hops: int | None

    def takes(self, time_ms: int, hops: int) -> bool:
        """Return whether it carries a message of a certain time, which has crossed `hops` bridges before."""
        return bool(self.peer) and time_ms >= self.since_ms and (self.max_hops is None or hops < self.max_hops)


def promises(senders: Iterable[Carrier], commit_ms: int, hops: int) -> tuple[str, ...]:
    """Return the tags of the brokers to which these bridges send a stored message."""
    return tuple([sender.peer for sender in senders if sender.takes(commit_ms, hops)])


class Links:
    """The links between this broker and others."""

    def __init__(
        self,
        name: str,
        generations: Generations,
        state: KeyValues,
        store: Callable[[list[tuple[bytes, bytes | None]]], None],
    ) -> None:
        self.own_tag = tag_of(name)
        self._generations = generations
        self.by_bridge: dict[str, Link] = {}
        self.revision = 0  # counts the changes, for the caches of callers
        self.senders = TopicCache(_CACHED_TOPICS, lambda topic_name: self._carriers(topic_name, is_outgoing=True))
        self._fetchers = TopicCache(_CACHED_TOPICS, lambda topic_name: self._carriers(topic_name, is_outgoing=False))
        self._is_brought = TopicCache(_CACHED_TOPICS, self._brings)
        self._state = state
        self._store = store
        self._has_visitors = state.get(BRIDGE_LINK) is not None

    # Changes.

    def stored(self, bridge: str) -> Link | None:
        value = self._state.get(BRIDGE_LINK + bridge.encode())
        return None if value is None else Link.load(value)

    def describe(self, bridge: str, link: Link) -> None:
        """Set the description of a bridge that runs here."""
        if link != self.stored(bridge):
            self._store([(BRIDGE_LINK + bridge.encode(), json.dumps(link).encode())])
        self._use({**self.by_bridge, bridge: link})

    def load(self, bridges: Iterable[str]) -> None:
        """Use the stored descriptions of the configured bridges, and no others. A cluster's node repeats this."""
        self._use({bridge: link for bridge in bridges if (link := self.stored(bridge)) is not None})
        if self._state.get(BRIDGE_LINK) is not None:
            self.assume_visitors()

    def note_visitor(self) -> None:
        """Record that another Highway's bridge has connected, through which messages may return to this broker."""
        if self._state.get(BRIDGE_LINK) is None:
            self._store([(BRIDGE_LINK, b"1")])
        self.assume_visitors()

    def assume_visitors(self) -> None:
        """Like `note_visitor`, but without storing anything."""
        if not self._has_visitors:
            self._has_visitors = True
            self.revision += 1

    def _use(self, by_bridge: dict[str, Link]) -> None:
        if by_bridge != self.by_bridge:
            self.by_bridge = by_bridge
            self.senders.clear()
            self._fetchers.clear()
            self._is_brought.clear()
            self.revision += 1

    # Questions.

    def tag_when_sent(self, commit_ms: int) -> str:
        """Return the tag that this broker adds to a stored message.

        Clones of a data directory have the same name, but their own generations. The name is needed only by visitors,
        which know this broker by it.
        """
        return self.own_tag if self._has_visitors else self._generations.name_at(commit_ms)

    def is_reached_by(self, via: Via) -> bool:
        """Return whether this broker has had a message, or gets it directly from a broker that has."""
        if self._has_visitors and via.reaches(self.own_tag):
            return True
        return any(tag in self._generations.names for tag in (*via.passed, *via.distant))

    def _carriers(self, topic_name: bytes, *, is_outgoing: bool) -> tuple[Carrier, ...]:
        return tuple(
            Carrier(bridge, one.peer, link.is_third_party, one.since_ms, link.max_hops)
            for bridge, link in self.by_bridge.items()
            for one in (link.sends if is_outgoing else link.fetches)
            if one.selects(topic_name)
        )

    def _brings(self, topic_name: bytes) -> bool:
        return any(one.selects(topic_name) for link in self.by_bridge.values() for one in link.brings)

    def added_when_fetched(self, topic_name: bytes, commit_ms: int, properties: bytes, *, is_copy: bool) -> bytes:
        """Return the `highway-via` that this broker adds to a stored message for another Highway's bridge, or b"".

        That bridge needs only the promises. But one of an earlier release stores the property as the start of its trail,
        so a message that has crossed no bridge also says where it comes from, if it could return.
        """
        senders = self.senders[topic_name]
        if not (senders or is_copy or self._is_brought[topic_name]):
            return b""
        trail = own_trail(split_trail(properties)[1], is_copy=is_copy)
        promised = promises(senders, commit_ms, trail.hops) if senders else ()
        if trail.hops:
            return _promises_only(promised)
        may_return = is_copy or self._is_brought[topic_name]
        return _start_of_way(trail.via, self.own_tag, promised) if promised or may_return else b""

    def is_plain_gateway(self, bridge: str, topic_name: bytes) -> bool:
        """Return whether a bridge, to one broker, is the only link between a local topic and other Highways."""
        for name, link in self.by_bridge.items():
            if name != bridge:
                selections = (*link.sends, *link.brings)
            else:
                selections = link.brings if link.has_several_sources else ()
            if any(one.selects(topic_name) for one in selections):
                return False
        return not self._has_visitors

    def fetches_directly(self, earlier: Collection[str], topic_name: bytes, trail: Trail) -> bool:
        """Return whether a bridge fetches a message from one of the brokers that had it before its sender.

        `trail` is the one that the sender has stored. A subscription misses the messages from before it was granted.
        """
        fetchers = (one for one in self._fetchers[topic_name] if one.peer in earlier)
        return any(one.takes(trail.original_ms, trail.hops - 1) for one in fetchers)

    def is_second_copy(self, topic_name: bytes, trail: Trail) -> bool:
        """Return whether this broker itself fetches a message that another Highway's bridge has passed on to it."""
        earlier = trail.via.passed[:-1]
        return bool(earlier) and self.fetches_directly(earlier, topic_name, trail._replace(hops=trail.hops - 1))


@lru_cache(256)
def _promises_only(promised: tuple[str, ...]) -> bytes:
    return Via(promised=promised).encode()


@lru_cache(256)
def _start_of_way(via: Via, tag: str, promised: tuple[str, ...]) -> bytes:
    return via.after(tag, promised).encode()
