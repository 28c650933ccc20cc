"""The broker's state in memory: the keys that all nodes share, and those of this node's clients.

Changes to a shared key can arrive through different streams, in any order. Each value therefore has a *rank*, and the
highest rank wins at every node. A deleted key keeps its rank as a tombstone, so that a late older value can't restore
it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from .client_keys import ClientKeys, is_client_key
from .format import Put

# Decides which change to a key is newer: (append number, node id). The node id breaks ties.
type Rank = tuple[int, int]
# (rank, value) of a key's latest change. The value is None if the key is deleted.
type Value = tuple[Rank, bytes | None]

_NO_VALUE: Value = ((0, 0), None)
_HEAD_BYTES = 24  # the encoding overhead of each key in a checkpoint


def _set(values: dict[bytes, Value], rank: Rank, puts: Iterable[Put]) -> list[Put]:
    """Apply the changes, except to keys that already have a higher rank. Return the changes that were applied."""
    newest = [put for put in puts if rank >= values.get(put[0], _NO_VALUE)[0]]
    for key, value in newest:
        values[key] = rank, value
    return newest


class State:
    """The current value of each key.

    `get` and `items` implement `storage.interface.KeyValues`, and cover all keys. The other methods cover only shared
    keys. This class stores nothing durably: to change a key, use `EntryStream.add`.
    """

    def __init__(self) -> None:
        self.clients = ClientKeys()
        self._values: dict[bytes, Value] = {}
        self.uncopied: dict[bytes, Value] = {}  # values that are stored in a stream, but not yet checkpointed
        # The deleted keys (tombstones) that a checkpoint already includes. A key stays here until no older value for it
        # can arrive any more.
        self.deleted: dict[bytes, Rank] = {}
        # An index of the keys that contain a NUL, by the text before the first NUL. It lets `items` find a prefix
        # without scanning all keys.
        self._keys: defaultdict[bytes, dict[bytes, None]] = defaultdict(dict)
        # All keys with their values, by the keys' first two bytes.
        self._kinds: defaultdict[bytes, dict[bytes, bytes | None]] = defaultdict(dict)

    def get(self, key: bytes) -> bytes | None:
        return self.clients.value(key) if is_client_key(key) else self._values.get(key, _NO_VALUE)[1]

    def writer_of(self, key: bytes) -> str:
        """Return the node that changed a key last; "0" if there is none."""
        return f"{self._values.get(key, _NO_VALUE)[0][1]:x}"

    def writers(self) -> set[str]:
        """Return the nodes that wrote the current value of at least one key."""
        return {f"{writer:x}" for writer in {rank[1] for rank, _ in self._values.values()}}

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if len(prefix) == 2 and not is_client_key(prefix):
            # A kind such as the stored users may have 100,000 keys. Copy them quickly, and filter as the caller reads.
            copied = self._kinds.get(prefix, {}).copy()
            return ((key, value) for key, value in copied.items() if value is not None)
        return iter([*self.shared_items(prefix), *self.clients.starting_with(prefix)])

    def shared_items(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        head, nul, _ = prefix.partition(b"\0")
        keys: Collection[bytes] = self._values
        if nul:
            keys = self._keys.get(head, ())
        elif len(prefix) > 1:
            keys = self._kinds.get(prefix[:2], ())
        found = [(key, self._values[key][1]) for key in keys if key.startswith(prefix) and not is_client_key(key)]
        return [(key, value) for key, value in found if value is not None]

    def put(self, rank: Rank, puts: Iterable[Put]) -> None:
        """Apply this node's own changes in memory, before the NATS servers have stored them."""
        self._set(puts, rank)

    def put_copied(self, copied: Iterable[tuple[bytes, Value]]) -> None:
        """Load values from a checkpoint."""
        for key, (rank, value) in copied:
            if self._set([(key, value)], rank) and value is None:
                self.deleted[key] = rank

    def put_stored(self, rank: Rank, puts: Sequence[Put]) -> list[Put]:
        """Apply the changes of a stored append, from any node. Return the changes that took effect."""
        newest = self._set(puts, rank)
        if len(newest) < len(puts):
            puts = [put for put in puts if rank >= self.deleted.get(put[0], rank)]
        _set(self.uncopied, rank, puts)
        return newest

    def _set(self, puts: Iterable[Put], rank: Rank) -> list[Put]:
        newest = _set(self._values, rank, puts)
        for key, value in newest:
            self._kinds[key[:2]][key] = value
            head, nul, _ = key.partition(b"\0")
            if nul:
                self._keys[head][key] = None
        return newest

    def note_copied(self, copied: Iterable[tuple[bytes, Value]]) -> None:
        """Record that these values are now in a checkpoint."""
        for key, found in copied:
            if self.uncopied.get(key, _NO_VALUE)[0] <= found[0]:
                self.uncopied.pop(key, None)
            if found[1] is None and self._values.get(key) == found:
                self.deleted[key] = found[0]

    def forget(self, deleted: Mapping[bytes, Rank]) -> None:
        """Drop the tombstones in `deleted`, except the newest one.

        The newest tombstone may have the highest append number in the state. A starting node needs that number to
        initialise its append counter.
        """
        newest = max(deleted, key=deleted.__getitem__, default=None)
        for key, rank in deleted.items():
            if key == newest or self.deleted.get(key) != rank:
                continue
            del self.deleted[key]
            if self._values.get(key) == (rank, None):
                del self._values[key], self._kinds[key[:2]][key]
                head = key.partition(b"\0")[0]
                if head in self._keys:
                    self._keys[head].pop(key, None)
                    if not self._keys[head]:
                        del self._keys[head]

    def values(self) -> Iterator[tuple[bytes, Value]]:
        """Yield each shared key with its rank and value, including tombstones.

        The state may change during iteration.
        """
        for key in list(self._values):
            if (found := self._values.get(key)) is not None:
                yield key, found

    def size(self) -> int:
        """Estimate the size of a full checkpoint in bytes."""
        return sum(len(key) + len(value or b"") + _HEAD_BYTES for key, (_, value) in self._values.items())

    def last_number(self) -> int:
        """Return the highest append number in the shared state."""
        return max((number for (number, _), _ in self._values.values()), default=0)
