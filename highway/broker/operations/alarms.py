"""Alarms: a stored message on `$highway/alarms/<topic>` when a sensor goes silent, returns, or is no longer watched.

A sensor whose last alarm said `silent` has the key `A/ NUL <topic>`, with the fields of `_RAISED`. The key changes
atomically with the message, so each change is sent once, whatever crashes. In a cluster, only one node may send.

Owner: the event loop.
"""

import enum
import json
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from highway.broker.access.authorisation import ALARMS
from highway.broker.core import Core
from highway.broker.devices import Device
from highway.broker.publishing.dispatcher import Dispatcher
from highway.stored_keys import SILENCE_ALARM

_PREFIX = SILENCE_ALARM + b"\0"
_RAISED = struct.Struct(">qqq")  # the last message, `silent_after`, and the time up to which no other one had come
_URGENT = b"!"  # follows these fields if the alarm was urgent


class State(enum.StrEnum):
    """What an alarm says of a sensor."""

    SILENT = "silent"
    OK = "ok"
    UNWATCHED = "unwatched"  # it was silent, and is forgotten or has lost its `silent_after`


class Change(NamedTuple):
    """The content of one alarm."""

    topic_name: bytes
    state: State
    last_ms: int
    silent_after_ms: int
    urgent: bool = False  # the entry of the topic has an urgent rule, or had one when the silence began


def _was_urgent(stored: bytes) -> bool:
    return stored[_RAISED.size :] == _URGENT


class Alarms:
    """Compares sensors with their last alarm, and sends the next one."""

    def __init__(self, core: Core, dispatcher: Dispatcher) -> None:
        self._meta = core.storage.meta
        self._dispatcher = dispatcher

    def change_of(self, device: Device, limit_ms: int, now_ms: int, silent_before_ms: int) -> Change | None:
        """Return the alarm that is due for a sensor with the `silent_after` of `limit_ms`, if there is one."""
        last_ms, stored = device.last_ms, self._meta.get(_PREFIX + device.topic_name)
        if stored is None:
            return Change(device.topic_name, State.SILENT, last_ms, limit_ms) if last_ms < silent_before_ms else None
        raised_last_ms, raised_limit_ms, raised_ms = _RAISED.unpack_from(stored)
        # A gateway may bring a message from before the alarm, and a reload a longer limit. A clock that is set back
        # brings no sensor back.
        is_in_time = now_ms - last_ms <= limit_ms and (last_ms, limit_ms) != (raised_last_ms, raised_limit_ms)
        is_back = is_in_time or (last_ms > raised_ms and last_ms >= silent_before_ms)
        return Change(device.topic_name, State.OK, last_ms, limit_ms, _was_urgent(stored)) if is_back else None

    def raised(self) -> Iterator[bytes]:
        """Yield the topics whose last alarm said `silent`."""
        return (key[len(_PREFIX) :] for key, _ in self._meta.items(_PREFIX))

    def end_of(self, topic_name: bytes) -> Change | None:
        """Return the alarm for a sensor that is no longer watched; None unless it was silent."""
        stored = self._meta.get(_PREFIX + topic_name)
        if stored is None:
            return None
        last_ms, limit_ms, _ = _RAISED.unpack_from(stored)
        return Change(topic_name, State.UNWATCHED, last_ms, limit_ms, _was_urgent(stored))

    def send(self, changes: Iterable[Change], now_ms: int) -> None:
        """Store an alarm for each change, of different topics. Raises StorageError; those left out stay due."""
        try:
            for topic_name, state, last_ms, limit_ms, urgent in changes:
                fields = {"topic": topic_name.decode(), "state": state, "time_ms": now_ms, "last_ms": last_ms}
                fields["silent_after_ms"] = limit_ms
                raised = _RAISED.pack(last_ms, limit_ms, now_ms)
                if urgent:
                    fields["urgent"] = True
                    raised += _URGENT
                put = _PREFIX + topic_name, raised if state is State.SILENT else None
                self._dispatcher.add_own(ALARMS + topic_name, json.dumps(fields).encode(), [put])
        finally:
            self._dispatcher.buffer.flush()
