"""Keep one copy of each large payload in memory, however many clients are still receiving it.

Payloads are found by their content. Object identity wouldn't do, because a payload is decoded again whenever its batch
has left the cache, and each encoded packet has its own copy.
"""

from dataclasses import dataclass
from weakref import WeakValueDictionary

from crc32c import crc32c

LARGE_BYTES = 64 * 1024  # payloads above this size are shared


@dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class SharedPayload:
    """A payload that others can find for as long as someone refers to this object."""

    data: bytes


class LargePayloads:
    """The large payloads that are in use."""

    def __init__(self) -> None:
        self._by_checksum: WeakValueDictionary[tuple[int, int], SharedPayload] = WeakValueDictionary()

    def share(self, data: bytes, start: int = 0) -> SharedPayload:
        """Return the one copy of `data[start:]`."""
        key = len(data) - start, crc32c(memoryview(data)[start:], gil_release_mode=0)
        shared = self._by_checksum.get(key)
        if shared is None or not data.startswith(shared.data, start):
            shared = self._by_checksum[key] = SharedPayload(data[start:])
        return shared
