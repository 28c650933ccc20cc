"""The broker's state in memory: the keys that all nodes share, and those of this node's clients."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TypeAlias

from .client_keys import ClientKeys, is_client_key
from .format import Put

# The number and the writer of an append: unique, also if two nodes use the same number.
Rank: TypeAlias = tuple[int, int]
# The rank of the append that set a key, and its value: None if the key is deleted.
Value: TypeAlias = "tuple[Rank, bytes | None]"

_NO_VALUE: Value = ((0, 0), None)
_HEAD_BYTES = 24  # of a key and its value in a message


def _set(values: dict[bytes, Value], rank: Rank, puts: Iterable[Put]) -> list[Put]:
    """Set the keys that no append of a higher rank has set; return those puts."""
    newest = [put for put in puts if rank >= values.get(put[0], _NO_VALUE)[0]]
    for key, value in newest:
        values[key] = rank, value
    return newest


class State:
    """The last value of each key. `interface.KeyValues` describes `get` and `items`; the rest concerns shared keys."""

    def __init__(self) -> None:
        self.clients = ClientKeys()
        self._values: dict[bytes, Value] = {}
        self.uncopied: dict[bytes, Value] = {}  # the last stored values that the servers' copy lacks
        # Deletions that the copy has. They are still needed while an older value may come through another stream.
        self.deleted: dict[bytes, Rank] = {}
        # The keys by what is before their first NUL, because each client has some of its own.
        self._keys: defaultdict[bytes, dict[bytes, None]] = defaultdict(dict)

    def get(self, key: bytes) -> bytes | None:
        return self.clients.value(key) if is_client_key(key) else self._values.get(key, _NO_VALUE)[1]

    def writer_of(self, key: bytes) -> str:
        """Return the node that changed a key last; "0" if there is none."""
        return f"{self._values.get(key, _NO_VALUE)[0][1]:x}"

    def writers(self) -> set[str]:
        """Return the nodes that have changed the last value of any key."""
        return {f"{writer:x}" for (_, writer), _ in self._values.values()}

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        head, nul, _ = prefix.partition(b"\0")
        keys: Collection[bytes] = self._keys.get(head, ()) if nul else self._values
        found = [(key, self._values[key][1]) for key in keys if key.startswith(prefix) and not is_client_key(key)]
        return iter([*((key, value) for key, value in found if value is not None), *self.clients.starting_with(prefix)])

    def put(self, rank: Rank, puts: Iterable[Put]) -> None:
        """Set keys for an append that isn't stored yet."""
        self._set(puts, rank)

    def put_copied(self, copied: Iterable[tuple[bytes, Value]]) -> None:
        """Set keys to values from the servers' copy of the state."""
        for key, (rank, value) in copied:
            if self._set([(key, value)], rank) and value is None:
                self.deleted[key] = rank

    def put_stored(self, rank: Rank, puts: Sequence[Put]) -> list[Put]:
        """Set keys for an append of any node that is stored in a stream; return the puts that took effect."""
        newest = self._set(puts, rank)
        if len(newest) < len(puts):
            puts = [put for put in puts if rank >= self.deleted.get(put[0], rank)]
        _set(self.uncopied, rank, puts)
        return newest

    def _set(self, puts: Iterable[Put], rank: Rank) -> list[Put]:
        newest = _set(self._values, rank, puts)
        for key, _ in newest:
            head, nul, _ = key.partition(b"\0")
            if nul:
                self._keys[head][key] = None
        return newest

    def note_copied(self, copied: Iterable[tuple[bytes, Value]]) -> None:
        """Note values that the servers' copy has."""
        for key, found in copied:
            if self.uncopied.get(key, _NO_VALUE)[0] <= found[0]:
                self.uncopied.pop(key, None)
            if found[1] is None and self._values.get(key) == found:
                self.deleted[key] = found[0]

    def forget(self, deleted: Mapping[bytes, Rank]) -> None:
        """Forget some of the deletions. The newest one stays, so that a node that starts uses higher numbers."""
        newest = max(deleted, key=deleted.__getitem__, default=None)
        for key, rank in deleted.items():
            if key == newest or self.deleted.get(key) != rank:
                continue
            del self.deleted[key]
            if self._values.get(key) == (rank, None):
                del self._values[key]
                head = key.partition(b"\0")[0]
                if head in self._keys:
                    self._keys[head].pop(key, None)
                    if not self._keys[head]:
                        del self._keys[head]

    def values(self) -> Iterator[tuple[bytes, Value]]:
        """Yield the keys with their values, also deleted ones that aren't forgotten. The state may change meanwhile."""
        for key in list(self._values):
            if (found := self._values.get(key)) is not None:
                yield key, found

    def size(self) -> int:
        """Return about the number of bytes that all values need."""
        return sum(len(key) + len(value or b"") + _HEAD_BYTES for key, (_, value) in self._values.items())

    def last_number(self) -> int:
        """Return the highest number of an append that has set a key."""
        return max((number for (number, _), _ in self._values.values()), default=0)
