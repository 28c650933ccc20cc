"""The topic filters that an operator has removed from the list of devices.

The logs and the lists of other nodes still have these topics. So each filter stays in the stored state, and only a
later message brings a topic back.

    key: DEVICE_LIST "f" NUL <topic filter>      value: the time of the removal, in Unix milliseconds, as digits

The file DEVICES has these topics too, until its next regular write. Meanwhile, this key exists, with an empty value:

    key: DEVICE_LIST "o"

Without that key, all topics in the file count, including those whose clock was set back after their removal.

Owner: the event loop.
"""

from highway.broker.core import Core
from highway.broker.devices import Device
from highway.broker.topic_tables import TopicMap
from highway.foundations.stored_keys import DEVICE_LIST

_PREFIX = DEVICE_LIST + b"f\0"
_OUTDATED = DEVICE_LIST + b"o"


class Forgotten:
    """The stored filters, as of the last `refresh`."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._times_ms: TopicMap[int] = TopicMap()
        self.refresh()

    def add(self, topic_filter: bytes) -> None:
        """Forget the matching topics until they get a new message."""
        now_ms = self._core.clock.now_ms()
        self._times_ms.set(topic_filter, now_ms)
        self._core.store([(_PREFIX + topic_filter, b"%d" % now_ms), (_OUTDATED, b"")])

    @property
    def is_file_outdated(self) -> bool:
        """Whether the file may still have forgotten topics."""
        return self._core.storage.meta.get(_OUTDATED) is not None

    def note_file_written(self) -> None:
        if self.is_file_outdated:
            self._core.store([(_OUTDATED, None)])

    def refresh(self) -> bool:
        """Read the filters; return whether another node has added or renewed one."""
        has_changed = False
        for key, value in self._core.storage.meta.items(_PREFIX):
            topic_filter, time_ms = key.removeprefix(_PREFIX), int(value)
            if self._times_ms.get(topic_filter) != time_ms:
                self._times_ms.set(topic_filter, time_ms)
                has_changed = True
        return has_changed

    def __contains__(self, device: Device) -> bool:
        """Return whether a topic was forgotten after its last message."""
        if not self._times_ms:
            return False
        return any(device.last_ms <= time_ms for time_ms in self._times_ms.match(device.topic_name))
