"""Enforce `max_topics`. Topic names come from payloads, so a noisy or hostile device could create any number."""

import re

from highway.broker.devices import Devices
from highway.config.forwarders.unpack import UnpackSection


class TopicLimit:
    """Counts a sink's topics in the device list, and enforces `max_topics`. Owner: the event loop."""

    def __init__(self, devices: Devices, section: UnpackSection) -> None:
        self.problem = ""  # why a topic was refused; cleared when capacity is free again
        self._devices = devices
        self._section = section
        self._topics: set[bytes] | None = None  # filled at the first new topic, by which time the device list is loaded

    def admits(self, topic_name: bytes) -> bool:
        """Return whether a topic is known, or can be added."""
        if topic_name in self._devices.topics:
            if self._topics is not None:
                self._topics.add(topic_name)
            return True
        if self._topics is None:
            self._topics = self._listed()
        if topic_name in self._topics or len(self._topics) < self._section.max_topics:
            self._topics.add(topic_name)
            return True
        remedy = "raise it, or make room with `highway devices --forget`"
        self.problem = f"new sensors are left out, because `max_topics` is {self._section.max_topics:,}: {remedy}"
        return False

    def _listed(self) -> set[bytes]:
        patterns = (re.escape(one).replace(rb"\+", b"[^/]+") for one in self._section.topic_filters)
        return set(filter(re.compile(b"|".join(patterns)).fullmatch, self._devices.topics))

    def release_forgotten(self) -> None:
        """Stop counting forgotten devices. Skipped while the device list is full, as it may then omit active topics."""
        if self._topics is None or len(self._topics) < self._section.max_topics or self._devices.is_full:
            return
        self._topics = set(filter(self._devices.topics.__contains__, self._topics))
        if len(self._topics) < self._section.max_topics:
            self.problem = ""
