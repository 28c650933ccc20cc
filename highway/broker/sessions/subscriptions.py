"""All subscriptions of one session, and their stored form."""

from __future__ import annotations

import json
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain

from highway.broker.core import Puts
from highway.broker.extensions.replay_requests import NO_OPTIONS, source_of
from highway.broker.logs.feed import Feed
from highway.broker.logs.routing import Router
from highway.broker.logs.subscription import Subscription
from highway.storage import KeyValues

from .reader import MANY_SUBSCRIPTIONS, ORDINARY, SessionCursor, SessionReader
from .snapshot import Snapshot
from .stored import as_json, subscription_key


class Membership(SessionReader):
    """What a session knows of its place in the group of a shared subscription."""

    __slots__ = ()

    @property
    def topic_prefix(self) -> bytes:
        # The `prefix` of a member is that of its filter even if it is plain, because its rights depend on it.
        return next(reversed(self.subscriptions.values())).topic_prefix if self.subscriptions else self.prefix

    @abstractmethod
    def wake_group(self) -> None:
        """Schedule a delivery by the group, and have its positions stored."""

    @abstractmethod
    def suspend_puts(self) -> Puts:
        """Return the positions of the group to store when the member goes offline."""


@dataclass(slots=True, eq=False, repr=False)
class Subscriptions:
    """All subscriptions of one session, also shared ones, and its positions in the logs."""

    client_id: str
    router: Router
    readers: dict[bytes, SessionReader] = field(default_factory=dict)  # by source
    groups: dict[bytes, Membership] = field(default_factory=dict)  # memberships, by name of the subscription
    passed_over: set[Membership] = field(default_factory=set)  # in groups that had a message while it was blocked
    snapshots: OrderedDict[bytes, Snapshot] = field(default_factory=OrderedDict)  # to send, by name of the subscription
    _logs_seen: int = -1  # value of `Logs.begun` when cursors were last added for new logs

    def __iter__(self) -> Iterator[Subscription]:
        own = (subscription for reader in self.readers.values() for subscription in reader.subscriptions.values())
        return chain(own, (member.subscriptions[name] for name, member in self.groups.items()))

    def __len__(self) -> int:
        # Each $replay and $log has a reader of its own.
        ordinary = self.readers.get(ORDINARY)  # None: the session has ended
        return 0 if ordinary is None else len(self.groups) + len(ordinary.subscriptions) + len(self.readers) - 1

    def all_readers(self) -> Iterator[SessionReader]:
        """Return all readers; a member of a group once for each of its subscriptions."""
        return chain(self.readers.values(), self.groups.values())

    def reader_of(self, name: bytes) -> SessionReader | None:
        """Return the reader that has the subscription with a name, or None."""
        for source in (ORDINARY, source_of(name)):
            reader = self.readers.get(source)
            if reader is not None and name in reader.subscriptions:
                return reader
        return self.groups.get(name)

    def cursors(self) -> Iterator[SessionCursor]:
        """Return the positions of the session; a group has its own."""
        for reader in self.readers.values():
            yield from reader.cursors.values()

    def place_missing(self) -> None:
        """Add cursors for logs that got their first messages for the session since the last call."""
        for reader in self.readers.values():
            for feed in self.missing_logs(reader):
                reader.place(feed, feed.origin)
        self._logs_seen = self.router.logs.begun

    def missing_logs(self, reader: SessionReader) -> list[Feed]:
        """Return the logs in which `place_missing` would give a reader a position."""
        logs = self.router.logs
        if self._logs_seen == logs.begun:
            return []
        # Looking up each filter is quicker than comparing it with the logs of thousands of other sensors.
        is_many = logs.begun - self._logs_seen > MANY_SUBSCRIPTIONS * len(reader.subscriptions)
        return reader.missing_logs(None if is_many else logs.begun_since(self._logs_seen))

    def send_retained(self, reader: SessionReader, subscription: Subscription, feeds: Iterable[Feed]) -> None:
        """Send all retained messages that a subscription selects; see `Snapshot`."""
        self.snapshots[subscription.name] = Snapshot(reader, subscription, feeds)
        self.snapshots.move_to_end(subscription.name)

    def next_snapshot(self) -> Snapshot | None:
        """Return the snapshot whose messages are sent next. Those of paused subscriptions wait."""
        return next((one for one in self.snapshots.values() if not one.subscription.is_paused), None)

    def end(self, reader: SessionReader) -> Puts:
        """End the subscription of a replay; return the changes that delete its positions."""
        for name in list(reader.subscriptions):
            reader.remove(name)
        self.readers.pop(reader.source, None)
        reader.session.behind.pop(reader, None)
        reader.session.notices.move(reader.source, None)
        return [reader.drop(feed) for feed in list(reader.cursors)]

    def clear(self) -> None:
        """Remove the subscriptions of an ended session.

        This also breaks the reference cycles, so that the garbage collector has nothing to do.
        """
        for reader in self.readers.values():
            for subscription in reader.subscriptions.values():
                self.router.remove(reader, subscription)
            reader.cursors.clear()
        for held in (self.readers, self.snapshots, self.groups):
            held.clear()

    def is_plain(self, name: bytes, *, default: bool) -> bool:
        """Return whether a replay with this filter is plain. One that replaces another keeps the form of that."""
        member, reader = self.groups.get(name), self.readers.get(source_of(name))
        if member is not None:
            return member.subscriptions[name].is_plain
        return default if reader is None else reader.is_plain

    # The stored state: `stored` describes its format.

    def puts(self, names: Iterable[bytes]) -> Puts:
        """Return the changes that store or delete the subscriptions with these names."""
        return [(subscription_key(self.client_id, name), self._row(name)) for name in names]

    def is_stored(self, name: bytes, meta: KeyValues) -> bool:
        """Return whether storage has a subscription with this name and its current QoS."""
        stored, reader = meta.get(subscription_key(self.client_id, name)), self.reader_of(name)
        if stored is None or reader is None:
            return False
        return bool(json.loads(stored)["qos"] == reader.subscriptions[name].qos)

    def _row(self, name: bytes) -> bytes | None:
        """Return what is stored of a subscription, shared or not; None if there is none with this name."""
        reader = self.reader_of(name)
        if reader is None:
            return None
        subscription, options, replay = reader.subscriptions[name], reader.options, None
        if options is not NO_OPTIONS or reader.until:
            replay = {
                "start_text": options.start_text.decode(),
                "rate": options.rate,
                "with_offset": options.with_offset,
                "until": reader.until,
                "until_ms": reader.until_ms,
                "until_text": options.until_text.decode(),
            }
        row = {
            "name": name.decode(),
            "filter": subscription.topic_filter.decode(),
            "qos": subscription.qos,
            "source": reader.source.decode(),
            "since": {} if subscription.is_paused else subscription.passed | subscription.since,
            "paused_at": reader.paused_at(subscription) if subscription.is_paused else None,
            "no_local": subscription.no_local,
            "retain_as_published": subscription.retain_as_published,
            "identifier": subscription.identifier,
            "begun_ms": subscription.begun_ms,
            "plain": subscription.is_plain,
            "replay": replay,
            "retained_owed": name in self.snapshots,
        }
        if subscription.history_ms:
            row["history_ms"] = subscription.history_ms
        return as_json(row)
