"""Track which messages a database has, with marks: rows of `highway_positions` that are committed with the data.

    sink                            log         next_offset
    <sink>/<generation>             <log>       the generation's messages below this offset are written, or refused
    <sink>/<generation>/<log>       <offset>    a message that was refused: 0, and 1 once it is written
    <sink>/<generation>                         the receipt: the number of writes while this generation was the newest

Offsets can repeat after a restore of a disk image, but not within a generation; see `highway.broker.extensions.generations`.
The sink resumes at its own position or at the first message that no mark covers, whichever is lower, and skips messages
that are already written. So either the broker or the database may be restored from a backup. If the database has no
mark for a log, the sink assumes that it has none of that log's messages (`WriteProgress.open` has the exceptions).

The broker remembers the last receipt. A lower receipt in the database means that the database was restored. The restore
may also have removed messages below the positions: those that were first rejected, and later written by a retry.
"""

from collections import ChainMap
from collections.abc import Collection, Container, Iterable, Mapping, Sequence

from highway.broker.extensions import generations
from highway.broker.logs.removed_logs import Removed
from highway.forwarding.positions import ForwarderState
from highway.forwarding.readers import RangeReader, SourceTrack
from highway.foundations.record_fields import COMMIT_MS, OFFSET
from highway.storage import Record

from .rows import Row
from .sink import TargetError
from .target import Key, MarkedTarget, PositionChange, Target

_REFUSED, _WRITTEN = 0, 1
_RECEIPT = ""  # the `log` column of the row that counts writes (the receipt)


class WriteProgress:
    """Tracks which messages the database has, during one connection. The module docstring explains the marks."""

    def __init__(
        self, target: Target | MarkedTarget, sink: str, known: generations.Generations, memory: ForwarderState
    ) -> None:
        self._target = target
        self._has_marks = isinstance(target, MarkedTarget)
        self._generations = known
        self._memory = memory
        self._sinks = {name: f"{sink}/{name}" for name in known.names}
        self._first, self._current = self._sinks[known.names[0]], self._sinks[known.names[-1]]
        self._receipts: dict[Key, int] = {}  # the write counters as stored in the database
        self._tracks: dict[str, SourceTrack] = {}  # keyed by log name
        self._ranks = {name: rank for rank, name in enumerate(self._sinks.values())}
        self._positions: dict[Key, int] = {}  # the positions as stored in the database
        self._newest: dict[str, str] = {}  # for each log, the `sink` column of the newest generation with a position
        self._repeated: set[tuple[str, int]] = set()  # (log, offset) of rejected messages that are being retried
        self._dead_letters: set[tuple[str, int]] = set()  # (log, offset) of dead letters that are being read again
        self._refusals: dict[Key, PositionChange] = {}  # rejection marks to write with the next transaction
        self._refusals_ahead: dict[tuple[str, int], Key] = {}  # marks that wait for the position, by (log, offset)

    async def is_restored(self) -> bool:
        """Return whether the database lacks the last write that the broker remembers."""
        sink, count = self._memory.receipt
        self._receipts = await self._marks({sink, self._current}, [_RECEIPT])
        return self._receipts.get((sink, _RECEIPT), 0) < count

    async def check(self) -> None:
        """Raise TargetError if an idle sink's target has failed or was restored. Writes check that too."""
        if isinstance(self._target, Target):
            await self._target.idle()
        elif await self.is_restored():
            raise TargetError("the database has lost rows, which the sink writes again")

    def accept_restore(self) -> None:
        """Adopt the restored database's write counter. Call this after rewinding the positions."""
        sink, _ = self._memory.receipt
        self._memory.receipt = sink, self._receipts.get((sink, _RECEIPT), 0)

    async def missing_of(self, removed: Sequence[Removed], existing: Container[str]) -> int:
        """Return how many messages of removed logs the database lacks. Call it before `open`."""
        marks: dict[str, int] = {}
        for (_, log), offset in (await self._marks(self._ranks, {one.log for one in removed})).items():
            marks[log] = max(offset, marks.get(log, 0))
        # Skip recreated logs that have a mark: their readers already count the messages lost since that mark.
        unread = (one for one in removed if one.log not in marks or one.log not in existing)
        return sum(max(0, one.end - max(one.origin, marks.get(one.log, 0))) for one in unread)

    async def open(self, readers: Mapping[str, RangeReader], last_ms: Mapping[str, int]) -> dict[str, int]:
        """Return the offset at which to resume each log. `last_ms` has each log's newest commit time."""
        memory = self._memory
        self._tracks |= {log: reader.track for log, reader in readers.items()}
        found = await self._marks(self._ranks, readers)
        self._remember(found)
        # A migration or a rollback may change the name under which marks are stored. Missing or lower marks then don't
        # mean that the database lacks messages, so the broker's own positions are used.
        has_same_name = memory.marked_as == self._first if memory.marked_as else bool(found)
        is_known = self._has_marks and has_same_name
        sought = set(memory.sought_logs)
        moved = {key: readers[key[1]].position for key in found if key[1] in sought}
        for log, reader in readers.items():
            if log in sought or not is_known:
                key = self._sink_at(last_ms[log]), log
                moved[key] = reader.position if log in sought else max(reader.position, found.get(key, 0))
            elif log not in self._newest:
                moved[self._current, log] = min(reader.start, reader.position)
        await self._commit([], moved)
        memory.marked_as = self._first
        starts = {log: await self._first_unmarked(reader, last_ms[log]) for log, reader in readers.items()}
        # If a log's newest position belongs to an old generation, copy it to the current generation. The broker
        # eventually forgets old generations, and could then no longer find their marks.
        oldest_kept = len(self._ranks) - generations.MAX_GENERATIONS // 2
        fading = [log for log in readers if self._ranks[self._newest[log]] < oldest_kept]
        await self._commit([], {(self._current, log): starts[log] for log in fading})
        return starts

    async def _first_unmarked(self, reader: RangeReader, last_ms: int) -> int:
        """Return the position of a reader, or the offset of an earlier message that the database may lack."""
        source = reader.track.source
        newest = self._newest[source.name]
        high = min(reader.position, self._positions[newest, source.name])

        def is_later(commit_ms: int | None) -> bool:
            return commit_ms is None or self._ranks[self._sink_at(commit_ms)] > self._ranks[newest]

        # After a restore of the broker, a later generation may have messages below the mark.
        low = max(source.start, reader.start) if is_later(last_ms) else high
        middle = high - 1  # probe the last offset first, which usually ends the binary search
        while low < high:
            if is_later(await source.time_at(middle)):
                high = middle
            else:
                low = middle + 1
            middle = (low + high) // 2
        return high

    async def written(self, log: str, records: Sequence[Record], *, were_refused: bool) -> set[int]:
        """Return the offsets of those records that the database has."""
        passed = [
            record
            for record in records
            if were_refused or record[OFFSET] < self._positions.get((self._sink_at(record[COMMIT_MS]), log), 0)
        ]
        if not passed:
            return set()
        keys = {offset: self._key_of(log, offset, commit_ms) for offset, _, commit_ms, *_ in passed}
        marks = await self._marks({sink for sink, _ in keys.values()}, [name for _, name in keys.values()])
        unmarked = _REFUSED if were_refused else _WRITTEN
        written = {offset for offset, key in keys.items() if marks.get(key, unmarked) == _WRITTEN}
        self._repeated.update((log, offset) for offset in keys.keys() - written)
        for offset in written:
            if keys[offset] in marks:
                self._tracks[log].refusals.late.add(offset, "")
        return written

    def refuse(self, row: Row) -> None:
        """Queue a rejection mark for the row's message. The next transaction writes it, along with any new position."""
        if (row.log, row.record[OFFSET]) not in self._repeated:
            self._refusals[self._key_of(row.log, row.record[OFFSET], row.commit_ms)] = PositionChange(None, _REFUSED)

    def refuse_when_passed(self, row: Row) -> None:
        """Queue a rejection mark for the transaction that moves the position past the row's message.

        Use this if earlier messages have yet to be written. After a crash, a message above the position is written
        without a look at its mark, which would then make the sink write it once more after the next crash.
        """
        if self._has_marks and row.place not in self._repeated:
            self._refusals_ahead[row.place] = self._key_of(*row.place, row.commit_ms)

    def note_dead_letters(self, rows: Iterable[Row]) -> None:
        """Note that these rows are dead letters, so that writing them also marks each one as written.

        The mark prevents a duplicate if a crash or restore makes the message a dead letter again.
        """
        self._dead_letters.update((row.log, row.record[OFFSET]) for row in rows)

    async def write(self, rows: Sequence[Row]) -> None:
        """Write rows. All earlier messages of their logs must be written or refused. Raises like `Target.write`."""
        await self._commit(rows, self._behind((row.log, row.record[OFFSET], row.commit_ms) for row in rows))

    async def finish(self, records: Mapping[str, Sequence[Record]]) -> None:
        """Advance the positions past a batch's records, including records that produced no row."""
        ends = ((log, part[-1][OFFSET], part[-1][COMMIT_MS]) for log, part in records.items() if part)
        await self._commit([], self._behind(ends))
        self._repeated.clear()
        self._dead_letters.clear()

    def _behind(self, messages: Iterable[tuple[str, int, int]]) -> dict[Key, int]:
        """Return the position updates needed to advance past `messages`, given as (log, offset, commit time)."""
        moved = {
            (self._sink_at(commit_ms), log): offset + 1
            for log, offset, commit_ms in messages
            if (log, offset) not in self._repeated
        }
        for (sink, log), offset in list(moved.items()):
            # The sink resumes at the newest generation's position, so messages of older generations advance it too.
            newest = self._newest[log]
            if self._ranks[newest] > self._ranks[sink]:
                moved[newest, log] = max(offset, moved.get((newest, log), 0))
        return {key: offset for key, offset in moved.items() if offset > self._positions.get(key, 0)}

    async def _commit(self, rows: Sequence[Row], positions: dict[Key, int]) -> None:
        changes = {key: PositionChange(self._positions.get(key, 0), offset) for key, offset in positions.items()}
        passed = self._refusals_below(positions)
        changes |= dict.fromkeys(passed.values(), PositionChange(None, _REFUSED))
        late = []
        for row in rows if self._repeated or self._dead_letters else ():
            place = row.log, row.record[OFFSET]
            if place in self._repeated or place in self._dead_letters:
                before = _REFUSED if place in self._repeated else None
                changes[self._key_of(*place, row.commit_ms)] = PositionChange(before, _WRITTEN)
                late.append(place)
        receipts = self._next_receipts() if rows else {}
        if isinstance(self._target, Target):
            if rows:
                await self._target.write(rows)
        elif rows or changes or self._refusals:
            await self._target.write(rows, ChainMap(changes, receipts, self._refusals))
        self._refusals = {}
        for place in passed:
            del self._refusals_ahead[place]
        self._remember(positions)
        if receipts and self._has_marks:
            count = receipts[self._current, _RECEIPT].after
            self._receipts = {(self._current, _RECEIPT): count}
            self._memory.receipt = self._current, count
            for log, offset in late:
                self._tracks[log].refusals.late.add(offset, "")

    def _refusals_below(self, positions: Mapping[Key, int]) -> dict[tuple[str, int], Key]:
        """Return the marks of `refuse_when_passed` that these new positions pass."""
        ends: dict[str, int] = {}
        for (_, log), offset in positions.items():
            ends[log] = max(offset, ends.get(log, 0))
        return {(log, offset): key for (log, offset), key in self._refusals_ahead.items() if offset < ends.get(log, 0)}

    async def _marks(self, sinks: Collection[str], logs: Collection[str]) -> dict[Key, int]:
        return await self._target.marks(sinks, logs) if isinstance(self._target, MarkedTarget) else {}

    def _next_receipts(self) -> dict[Key, PositionChange]:
        """Return the changes that increment the write counter. They fail if a restore has rolled the counter back."""
        unchanged = {key: PositionChange(count, count) for key, count in self._receipts.items()}
        count = self._receipts.get((self._current, _RECEIPT), 0)
        return unchanged | {(self._current, _RECEIPT): PositionChange(count, count + 1)}

    def _remember(self, positions: dict[Key, int]) -> None:
        self._positions |= positions
        for sink, log in positions:
            self._newest[log] = max(sink, self._newest.get(log, sink), key=self._ranks.__getitem__)

    def _sink_at(self, commit_ms: int) -> str:
        return self._sinks[self._generations.name_at(commit_ms)]

    def _key_of(self, log: str, offset: int, commit_ms: int) -> Key:
        return f"{self._sink_at(commit_ms)}/{log}", str(offset)
