"""The open value alarms, which every cluster node knows.

    V/o NUL <topic> NUL <field>    JSON: the fields of `OpenAlarm`, in their order
    V/o NUL <topic> NUL <field> NUL missing    the same for `missing`, which can be open alongside a threshold alarm

Owner: the event loop.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from pydantic_core import from_json

from highway.alarms.kinds import MISSING
from highway.broker.core import Core
from highway.foundations.stored_keys import VALUE_ALARMS

OPEN = VALUE_ALARMS + b"o\0"


class OpenAlarm(NamedTuple):
    """The details of an open alarm, as of when it fired."""

    field: str
    state: str  # above, below, equals or missing
    value: Any  # None for `missing`, as is the limit
    limit: Any
    since: int  # Unix time in ms of the first reading that was out of range or lacked the value
    unit: str | None
    log: str  # the log name of the topic entry
    urgent: bool = False


def open_key(topic_name: bytes, field: str, state: str) -> bytes:
    """Return the key that exists while an alarm is open. `above`, `below` and `equals` share one key per field."""
    key = b"%b%b\0%b" % (OPEN, topic_name, field.encode())
    return key + b"\0missing" if state == MISSING else key


class OpenAlarms(Mapping[bytes, tuple[OpenAlarm, ...]]):
    """The open alarms by topic name, as they are stored. A topic without any isn't a key."""

    def __init__(self, core: Core) -> None:
        self._meta = core.storage.meta
        self._by_topic: dict[bytes, dict[bytes, OpenAlarm]] = {}  # by topic name and stored key
        self.counts: Counter[tuple[str, str]] = Counter()  # by log and field
        for key, _ in self._meta.items(OPEN):
            self.refresh(key)
        core.peers.follow(OPEN, self.refresh)

    def __getitem__(self, topic_name: bytes) -> tuple[OpenAlarm, ...]:
        return tuple(sorted(self._by_topic[topic_name].values()))

    def __contains__(self, topic_name: object) -> bool:
        return topic_name in self._by_topic

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._by_topic)

    def __len__(self) -> int:
        return len(self._by_topic)

    def refresh(self, key: bytes) -> None:
        """Update the open alarms and their counts from a stored key that may have changed."""
        topic_name = key.split(b"\0")[1]
        alarms = self._by_topic.setdefault(topic_name, {})
        if (ended := alarms.pop(key, None)) is not None:
            self.counts[ended.log, ended.field] -= 1
        if (stored := self._meta.get(key)) is not None:
            begun = OpenAlarm(*from_json(stored))
            alarms[key] = begun
            self.counts[begun.log, begun.field] += 1
        if not alarms:
            del self._by_topic[topic_name]
