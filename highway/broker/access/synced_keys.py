"""Stored state whose changes are synced at once, and take effect even while the disk is full.

A ban can't wait for disk space, because the client to be banned may be the one that filled the disk.
"""

from collections.abc import Iterator, Mapping

from highway.storage import Durability, Engine


class SyncedKeys:
    """Access to the stored keys that have one prefix. The methods take and return keys without the prefix."""

    def __init__(self, storage: Engine, prefix: bytes) -> None:
        self._storage = storage
        self._prefix = prefix

    def get(self, name: str) -> bytes | None:
        return self._storage.meta.get(self._prefix + name.encode())

    def names(self) -> list[str]:
        """Return the keys that have a value, sorted."""
        return sorted(name for name, _ in self.items())

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield the keys and values in no order, as they were at the first step. The caller may pause between steps."""
        start = len(self._prefix)
        for key, stored in self._storage.meta.items(self._prefix):
            yield key[start:].decode(), stored

    def put(self, values: Mapping[str, bytes | None]) -> None:
        """Store values together; None deletes a key. Raises StorageError if the disk has failed."""
        puts = [(self._prefix + name.encode(), value) for name, value in values.items()]
        self._storage.put(puts, Durability.SAFE)
