"""Know which messages a database has, from marks that are written in the same transaction as the rows.

    sink                            log         next_offset
    <sink>/<generation>             <log>       the generation's messages below this offset are written, or refused
    <sink>/<generation>/<log>       <offset>    a message that was refused: 0, and 1 once it is written

Offsets repeat after a restore of the broker, but not within a generation, see `highway.broker.extensions.generations`. The sink
continues at its own position or at that of the database, whichever is lower, and leaves out what is written. So either
of them may be restored.
"""

from collections import ChainMap
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from highway.broker.extensions.generations import Generations
from highway.storage import Record

from .rows import Row

Key: TypeAlias = tuple[str, str]  # the first two columns

_REFUSED, _WRITTEN = 0, 1


class Change(NamedTuple):
    """A new value for a mark. The transaction fails unless the mark is `before`; a missing one is, and None is any."""

    before: int | None
    after: int


class Target(Protocol):
    """A connection to the database at `address`. One that keeps no marks gets each message at least once."""

    address: str

    async def connect(self) -> None:
        """Connect, and check that the database can take the rows. Raises TargetError."""

    async def marks(self, sinks: Collection[str], logs: Collection[str]) -> dict[Key, int]:
        """Return the marks with any of these values in the first two columns. Raises TargetError."""

    async def write(self, rows: Sequence[Row], changes: Mapping[Key, Change]) -> None:
        """Write rows and marks durably. Raises TargetError and RefusedError."""

    async def close(self) -> None:
        """Disconnect."""


class Progress:
    """The marks of one sink, during one connection."""

    def __init__(self, target: Target, sink: str, generations: Generations) -> None:
        self._target = target
        self._generations = generations
        self._sinks = {name: f"{sink}/{name}" for name in generations.names}
        self._ranks = {name: rank for rank, name in enumerate(self._sinks.values())}
        self._positions: dict[Key, int] = {}  # as the database has them
        self._newest: dict[str, str] = {}  # by log: the first column of its position in the newest generation
        self._repeated: set[tuple[str, int]] = set()  # log and offset of refused messages that are tried again
        self._aside: set[tuple[str, int]] = set()  # the same for those that are read again while they are set aside
        self._refusals: dict[Key, Change] = {}  # for the next transaction

    async def open(self, positions: Mapping[str, int], sought: Collection[str]) -> dict[str, int]:
        """Return where to continue in some logs, given the broker's positions. In the logs `sought`, these decide."""
        found = await self._target.marks(self._ranks, positions)
        self._remember(found)
        current = self._sinks[self._generations.names[-1]]
        keys = [key for key in found if key[1] in sought]
        keys += [(current, log) for log in positions if log not in self._newest]
        await self._commit([], {key: positions[key[1]] for key in keys})
        return {log: min(position, self._positions[self._newest[log], log]) for log, position in positions.items()}

    async def written(self, log: str, records: Sequence[Record], *, were_refused: bool) -> set[int]:
        """Return the offsets of those records that the database has."""
        passed = [
            record
            for record in records
            if were_refused or record[0] < self._positions.get((self._sink_at(record[2]), log), 0)
        ]
        if not passed:
            return set()
        keys = {record[0]: self._key_of(log, record[0], record[2]) for record in passed}
        marks = await self._target.marks({sink for sink, _ in keys.values()}, [name for _, name in keys.values()])
        unmarked = _REFUSED if were_refused else _WRITTEN
        written = {offset for offset, key in keys.items() if marks.get(key, unmarked) == _WRITTEN}
        self._repeated.update((log, offset) for offset in keys.keys() - written)
        return written

    def refuse(self, row: Row) -> None:
        """Mark a row as refused, at the latest when a position passes it."""
        if (row.log, row.record[0]) not in self._repeated:
            self._refusals[self._key_of(row.log, row.record[0], row.commit_ms)] = Change(None, _REFUSED)

    def note_aside(self, rows: Iterable[Row]) -> None:
        """Give these rows a mark when they are written. After a crash or a restore, they may be set aside again."""
        self._aside.update((row.log, row.record[0]) for row in rows)

    async def write(self, rows: Sequence[Row]) -> None:
        """Write rows. All earlier messages of their logs must be written or refused. Raises like `Target.write`."""
        await self._commit(rows, self._behind((row.log, row.record[0], row.commit_ms) for row in rows))

    async def finish(self, records: Mapping[str, Sequence[Record]]) -> None:
        """Move the positions behind the records of a batch, also behind those without a row."""
        await self._commit([], self._behind((log, part[-1][0], part[-1][2]) for log, part in records.items() if part))
        self._repeated.clear()
        self._aside.clear()

    def _behind(self, messages: Iterable[tuple[str, int, int]]) -> dict[Key, int]:
        """Return the positions that must move to be behind some messages: their logs, offsets and commit times."""
        moved = {
            (self._sink_at(commit_ms), log): offset + 1
            for log, offset, commit_ms in messages
            if (log, offset) not in self._repeated
        }
        for (sink, log), offset in list(moved.items()):
            # The newest position says where to continue, so it also moves with the messages of older generations.
            newest = self._newest[log]
            if self._ranks[newest] > self._ranks[sink]:
                moved[newest, log] = max(offset, moved.get((newest, log), 0))
        return {key: offset for key, offset in moved.items() if offset > self._positions.get(key, 0)}

    async def _commit(self, rows: Sequence[Row], positions: dict[Key, int]) -> None:
        changes = {key: Change(self._positions.get(key, 0), offset) for key, offset in positions.items()}
        for row in rows if self._repeated or self._aside else ():
            if (row.log, row.record[0]) in self._repeated:
                changes[self._key_of(row.log, row.record[0], row.commit_ms)] = Change(_REFUSED, _WRITTEN)
            elif (row.log, row.record[0]) in self._aside:
                changes[self._key_of(row.log, row.record[0], row.commit_ms)] = Change(None, _WRITTEN)
        if rows or changes or self._refusals:
            await self._target.write(rows, ChainMap(changes, self._refusals))
        self._refusals = {}
        self._remember(positions)

    def _remember(self, positions: dict[Key, int]) -> None:
        self._positions |= positions
        for sink, log in positions:
            self._newest[log] = max(sink, self._newest.get(log, sink), key=self._ranks.__getitem__)

    def _sink_at(self, commit_ms: int) -> str:
        return self._sinks[self._generations.name_at(commit_ms)]

    def _key_of(self, log: str, offset: int, commit_ms: int) -> Key:
        return f"{self._sink_at(commit_ms)}/{log}", str(offset)
