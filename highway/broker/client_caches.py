"""One bound for the caches by topic name that each client or group has: decisions about rights, and delivery options.

Clients choose the names, and a fleet has as many caches as devices. When they are too large together, the largest ones
are emptied. So a device that uses each topic once doesn't slow down the others.

Owner: the event loop.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from .topic_tables import MAX_NAME_BYTES

T = TypeVar("T")

MAX_CACHED_BYTES = 32 * 1024 * 1024
# Entries of one cache. For a reader of 100,000 topics, it is cheaper to compute results again (2 us each) than to keep
# 40 MB of them.
MAX_ENTRIES = 4096
USUAL_ENTRIES = 8  # of a cache that isn't counted, so that a sensor costs nothing here
ENTRY_BYTES = 100  # in addition to the name


class ClientCaches:
    """The caches with more than USUAL_ENTRIES. That of a client which has left stays until its room is needed."""

    def __init__(self) -> None:
        self._counted: dict[int, tuple[dict[bytes, Any], int]] = {}  # each cache with its size, by its id
        self.total = 0

    def remember(self, cache: dict[bytes, T], name: bytes, value: T) -> T:
        """Put a result into a cache unless the name is too long, and return it. This may empty any cache before."""
        if len(name) <= MAX_NAME_BYTES:
            if len(cache) >= USUAL_ENTRIES:
                self._count(cache, ENTRY_BYTES + len(name))
            cache[name] = value
        return value

    def _count(self, cache: dict[bytes, Any], size: int) -> None:
        _, before = self._counted.get(id(cache), (cache, 0))
        self.total += size
        if len(cache) == USUAL_ENTRIES:  # its owner may have emptied it
            self.total, before = self.total - before, 0
        self._counted[id(cache)] = cache, before + size
        if len(cache) >= MAX_ENTRIES:
            self._empty(cache)
        if self.total > MAX_CACHED_BYTES:
            by_size = sorted(self._counted.values(), key=lambda counted: counted[1])
            while self.total > MAX_CACHED_BYTES // 2:
                self._empty(by_size.pop()[0])

    def _empty(self, cache: dict[bytes, Any]) -> None:
        _, size = self._counted.pop(id(cache))
        self.total -= size
        cache.clear()


class ComputedCache(dict[bytes, bool]):
    """A cache in which `cache[name]` computes a missing answer."""

    __slots__ = ("_caches", "_compute")

    def __init__(self, caches: ClientCaches, compute: Callable[[bytes], bool]) -> None:
        super().__init__()
        self._caches = caches
        self._compute = compute

    def __missing__(self, name: bytes) -> bool:
        return self._caches.remember(self, name, self._compute(name))
