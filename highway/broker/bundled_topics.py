"""The topics of gateways' bundles, on their way into the device list (`devices.py`)."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from .extensions.bridge_properties import original_time_ms

_BACKLOG_MS = 10_000
# Topic names and properties from gateways' message bundles are buffered, and the device list is updated from them
# later. While the buffer exceeds this size, each new bundle updates the list at once.
MAX_BUNDLED_BYTES = 32 * 1024 * 1024
_WAITING_BYTES = 200  # overhead per bundled topic that is not yet in the device list


def _dated(
    last_blocks: dict[bytes, bytes], counts: Counter[bytes], client_id: str, now_ms: int
) -> Iterator[tuple[bytes, str, int, int]]:
    for topic_name, block in last_blocks.items():
        yield topic_name, client_id, min(original_time_ms(0, block) or now_ms, now_ms), counts[topic_name]


class BundledTopics:
    """Collects the last message of each topic, so that the device list is updated once for many bundles."""

    def __init__(self, note_dated: Callable[[bytes, str, int, int], None]) -> None:
        self._note_dated = note_dated
        # (gateway, whether it is a backlog) -> the last properties and the number of messages, by topic
        self._bundles: dict[tuple[str, bool], tuple[dict[bytes, bytes], Counter[bytes]]] = {}
        self._bundles_ms = 0  # when the last bundle arrived
        self._bundled_bytes = 0
        self._taken_bytes = 0  # size of the bundles that `take` is still yielding

    @property
    def is_waiting(self) -> bool:
        return bool(self._bundles)

    def add(self, topic_names: Sequence[bytes], properties: Sequence[bytes], client_id: str, now_ms: int) -> None:
        """Collect the messages of a gateway's bundle for `take`, without a Python call for each.

        If more than MAX_BUNDLED_BYTES are waiting already, the messages are recorded at once instead.
        """
        if self.waiting_bytes > MAX_BUNDLED_BYTES:
            for found in _dated(
                dict(zip(topic_names, properties, strict=True)), Counter(topic_names), client_id, now_ms
            ):
                self._note_dated(*found)
            return
        # Collect old messages separately, so that their timestamps don't overwrite those of live messages.
        is_backlog = (original_time_ms(0, properties[-1]) or now_ms) < now_ms - _BACKLOG_MS
        last_blocks, counts = self._bundles.setdefault((client_id, is_backlog), ({}, Counter()))
        known = len(counts)
        last_blocks.update(zip(topic_names, properties, strict=True))
        counts.update(topic_names)
        self._bundles_ms = now_ms
        self._bundled_bytes += sum(map(len, topic_names)) + sum(map(len, properties))
        self._bundled_bytes += (len(counts) - known) * _WAITING_BYTES

    @property
    def waiting_bytes(self) -> int:
        """An upper bound for the memory of the bundled messages that are not yet in the device list."""
        return self._bundled_bytes + self._taken_bytes

    @property
    def has_many(self) -> bool:
        return self._bundled_bytes > MAX_BUNDLED_BYTES // 2

    def take(self) -> Iterator[tuple[bytes, str, int, int]]:
        """Yield the arguments of `Devices.note_dated` for each collected topic, with its time at the gateway."""
        bundles, now_ms, size = self._bundles, self._bundles_ms, self._bundled_bytes
        self._bundles, self._bundled_bytes = {}, 0
        self._taken_bytes += size
        try:
            for (client_id, _), (last_blocks, counts) in bundles.items():
                yield from _dated(last_blocks, counts, client_id, now_ms)
        finally:
            self._taken_bytes -= size
