"""Know which retained values of this broker the other one has. Owner: the event loop.

    R/<bridge> NUL <topic>      the other broker may retain a value from here, which a deletion must remove

The values are known only in memory, so that a changing value causes no further writes.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from highway.broker.core import Core, Puts
from highway.forwarding.readers import Track
from highway.storage import Durability

_UNKNOWN = -1  # in place of the hash of a payload; no hash has this value


class _Sent(NamedTuple):
    track: Track
    offset: int
    payload: bytes
    expires: bool


class RemoteValues:
    """The topics on which a bridge has sent a retained value, and the values that were acknowledged."""

    def __init__(self, core: Core, name: str) -> None:
        self.on_their_way: dict[bytes, _Sent] = {}  # the newest one of each topic, on this connection
        self._core = core
        self._prefix = b"R/%b\0" % name.encode()
        keys = (key for key, _ in core.storage.meta.items(self._prefix))
        self._hashes = {key.removeprefix(self._prefix): _UNKNOWN for key in keys}
        self._changed: set[bytes] = set()  # topics that were added or removed

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._hashes)

    def has(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether the other broker is known to retain a payload, or none if that is empty."""
        return self._hashes.get(topic_name, hash(b"")) == hash(payload)

    def doubt(self, topic_names: Iterable[bytes]) -> None:
        """Record that the other broker may retain any value on some topics."""
        for topic_name in topic_names:
            if topic_name not in self._hashes:
                self._changed.add(topic_name)
            self._hashes[topic_name] = _UNKNOWN

    def sent(self, topic_name: bytes, track: Track, offset: int, payload: bytes, *, expires: bool) -> None:
        """Record a message with RETAIN that is about to be sent."""
        self.doubt([topic_name])
        self.on_their_way[topic_name] = _Sent(track, offset, payload, expires)

    def accepted(self, topic_name: bytes, track: Track, offset: int) -> None:
        """Record that the other broker has taken a message, which may have had RETAIN."""
        sent = self.on_their_way.get(topic_name)
        if sent is not None and (sent.track, sent.offset) == (track, offset):
            del self.on_their_way[topic_name]
            self.note(topic_name, b"" if sent.expires else sent.payload)  # the other broker deletes it by itself

    def note(self, topic_name: bytes, payload: bytes) -> None:
        """Record what the other broker retains. With an empty payload, the topic is forgotten."""
        if bool(payload) != (topic_name in self._hashes):
            self._changed.add(topic_name)
        if payload:
            self._hashes[topic_name] = hash(payload)
        else:
            self._hashes.pop(topic_name, None)

    def store(self) -> None:
        """Store the topics. Call it before the positions behind their messages are stored."""
        puts: Puts = []
        for topic_name in self._changed:
            key, value = self._prefix + topic_name, b"1" if topic_name in self._hashes else None
            if self._core.storage.meta.get(key) != value:
                puts.append((key, value))
        self._changed = set()
        self._core.store(puts, Durability.FAST)
