"""Generations make the offsets of this broker unique for other brokers and for databases.

On a disk image or another copy of the data, new messages get offsets that other messages had before. Nothing on the disk
tells a start after a restore from any other start. So each start begins a generation with a random name, and a message
belongs for ever to the generation in which it was stored. Generation, log and offset identify it: a restored message
keeps its identity, and a new one never has that of another.

Commit times never decrease, so the commit time of a message tells its generation. The key `G/` has the list as JSON:

    [[0, "5f0c3a9e"], [1790000000000, "c1d27be04a66"]]      the first commit time and the name of each generation

The first generation's name also identifies the broker in its CONNACK to a bridge.

A cluster has one generation of its own, whose name comes from the storage engine. It follows those that a migration has
brought along, in the key `2/` (JSON: `Inherited`). A cluster ignores `G/`, which an earlier release may have copied.
"""

import json
import secrets
from bisect import bisect_right
from contextlib import suppress
from typing import NamedTuple

from highway.errors import StorageError
from highway.foundations.stored_keys import GENERATIONS, INHERITED
from highway.storage import Engine

# Beyond this number, the oldest generations are merged into the first. Their messages then change identity, so a
# receiver wouldn't recognise them as duplicates.
MAX_GENERATIONS = 1000
_NEVER_MS = 1 << 63


class Inherited(NamedTuple):
    """The identity that a migration has passed from its source to its target."""

    target: str  # the target's own name
    name: str  # the name of the data, which is part of the default client ids of bridges and sinks
    generations: list[tuple[int, str]]  # only if the target is a cluster; otherwise they are in `G/`


def read_inherited(storage: Engine, own_name: str) -> Inherited | None:
    """Return what a migration has passed to the storage `own_name`, or None.

    The key is void in a copy that an earlier release or a NATS tool has made. Such a copy has another name of its own,
    and may have run with it already.
    """
    stored = storage.meta.get(INHERITED)
    if stored is None:
        return None
    inherited = Inherited(*json.loads(stored))
    return inherited if inherited.target == own_name else None


def stored_generations(storage: Engine) -> list[tuple[int, str]]:
    """Return the first commit time and the name of each stored generation. The list may be empty."""
    if storage.cluster is None:
        return [(begin_ms, name) for begin_ms, name in json.loads(storage.meta.get(GENERATIONS) or b"[]")]
    inherited = read_inherited(storage, getattr(storage, "generation", ""))
    return [] if inherited is None else inherited.generations


class Generations:
    """The generations of the stored messages, the oldest first."""

    def __init__(self, storage: Engine, first_name: str) -> None:
        """Load the stored generations. If there are none, all messages belong to the generation `first_name`."""
        self._storage = storage
        rows = stored_generations(storage) or [(0, first_name)]
        self.names: list[str] = [name for _, name in rows]
        self._begins_ms: list[int] = [begin_ms for begin_ms, _ in rows]
        # The encoded list of generations, until `store` writes it before the first append.
        self._unstored: bytes | None = None

    def name_at(self, commit_ms: int) -> str:
        """Return the name of the generation that contains a commit time."""
        return self.names[bisect_right(self._begins_ms, commit_ms) - 1]

    def period_at(self, commit_ms: int) -> range:
        """Return the range of commit times of the generation that contains `commit_ms`."""
        following = bisect_right(self._begins_ms, commit_ms)
        end_ms = self._begins_ms[following] if following < len(self.names) else _NEVER_MS
        return range(self._begins_ms[following - 1], end_ms)

    def last_ms_of(self, names: list[str]) -> int:
        """Return the last commit time of the newest generation in `names` that this broker knows.

        Return `_NEVER_MS` if it knows none, or if that generation is the current one.
        """
        following = max((number + 1 for number, name in enumerate(self.names) if name in names), default=0)
        return self._begins_ms[following] - 1 if 0 < following < len(self.names) else _NEVER_MS

    def begin(self, removed_ms: int = 0) -> None:
        """Start a new generation. Call this before the broker accepts messages.

        `removed_ms` is the commit time of the newest message in any log that has been removed.
        """
        storage = self._storage
        newest_ms = max((log.last_ms for log in storage.logs.values()), default=0)
        # A sink's database may still refer to the messages of removed logs.
        newest_ms = max(newest_ms, min(removed_ms, storage.time.now_ms()))
        # Generations without messages are dropped, so that a broker that keeps crashing doesn't fill the list.
        first, *later = [row for row in zip(self._begins_ms, self.names, strict=True) if row[0] <= newest_ms]
        rows = [first, *later[-MAX_GENERATIONS:], (storage.time.now_ms(), secrets.token_hex(6))]
        self._unstored = json.dumps(rows).encode()
        self._begins_ms = [begin_ms for begin_ms, _ in rows]
        self.names = [name for _, name in rows]
        if storage.meta.get(GENERATIONS) is None:
            with suppress(StorageError):  # safe to ignore, because no message can be stored either
                self.store()  # store now, because other brokers identify this broker by the first generation's name

    def store(self) -> None:
        """Store the new generation if it isn't stored yet. Call this before each append. Raises StorageError.

        The journal writes in order, so no message survives a crash without its generation. Except at the first start,
        the write is deferred until the first message. Otherwise a broker that keeps crashing would leave a new journal
        file at each start.
        """
        if self._unstored is not None:
            self._storage.put([(GENERATIONS, self._unstored)])
            self._unstored = None
