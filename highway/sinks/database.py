"""Write the messages of some topics to a database or a web server, continuously.

The sink reads all logs in turns, and writes what it finds as one batch. When it has caught up, it waits for a second.
So a few messages take one write per second, and many take large ones. After a write has failed, the batches are half
as large, and then grow again.

If the database refuses a batch, the sink writes its halves, and so on, until the refused messages are alone. For them,
`highway.forwarding.policy` decides. No halves are needed if the answer shows which rows are unfit.

Owner: the event loop.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Container, Sequence

from highway.broker import Broker
from highway.config.sinks import SinkSection
from highway.forwarding.forwarder import TICK_S
from highway.forwarding.readers import NO_END, RangeReader, Reader, SourceTrack
from highway.forwarding.window import Window
from highway.record_fields import OFFSET, PAYLOAD, TOPIC
from highway.storage import Record

from .rows import Portion, Row, by_message
from .sink import INCOMPLETE, RefusedError, Sink, TargetError
from .written_offsets import Progress, Target

logger = logging.getLogger("highway.bridge")

# A batch ends at the first of these limits. They shrink together.
MAX_RECORDS = 10_000
MAX_BYTES = 8 * 1024 * 1024


class DatabaseSink(Sink):
    """Writes to a database."""

    def __init__(self, broker: Broker, name: str, section: SinkSection, client_id: str, target: Target) -> None:
        super().__init__(broker, name, section, client_id, target.address)
        self._target = target
        self._tracks: dict[str, SourceTrack] = {}  # by name: the logs whose positions the database knows
        self._window = Window(MAX_RECORDS)

    def _sought(self, logs: list[str]) -> None:
        super()._sought(logs)
        memory = self.positions.memory
        memory.sought_logs = sorted({*memory.sought_logs, *logs})

    async def _serve(self) -> None:
        progress = Progress(self._target, self.client_id, self._generations, self.positions.memory)
        try:
            await self._target.connect()
            await self._find_positions(progress, is_restored=await progress.is_restored())
            while self._is_wanted():
                self.state = "connected"  # only now, because before, no message would count as waiting
                batch, weight = await self._read()
                is_full = weight >= self._window.size
                try:
                    await (self._write(progress, batch) if batch else progress.check())
                except TargetError as error:
                    self._least_pause_s = error.retry_after_s
                    if batch:
                        self._window.shrink(weight)
                    raise
                self._window.grow(weight)
                self.error = ""
                if not is_full:
                    await self._sleep(TICK_S)
                await self._find_positions(progress)
        finally:
            self._tracks = {}
            await self._target.close()

    async def _find_positions(self, progress: Progress, *, is_restored: bool = False) -> None:
        """Begin to read new logs, at the positions that the database has."""
        positions, memory = self.positions, self.positions.memory
        await positions.look_for_logs()
        tracks = {track.source.name: track for track in positions.logs.values()}
        new = {log: track.ranges[0] for log, track in tracks.items() if self._tracks.get(log) is not track}
        lost = await self._lost_in_removed_logs(progress, tracks) if is_restored else 0
        if new:
            found = await progress.open(new, {feed.log.name: feed.log.last_ms for feed in positions.logs})
            for log, reader in new.items():
                self._continue_at(reader, found[log], is_restored=is_restored)
        self._tracks = tracks
        if is_restored:
            positions.add_lost(lost, is_upper_bound=True)
            progress.accept_restore()
        if memory.sought_logs or is_restored:
            memory.sought_logs = []
            # Otherwise, a crash would move the database's positions again, or hide the restore.
            await positions.store_durably(positions.logs)

    async def _lost_in_removed_logs(self, progress: Progress, existing: Container[str]) -> int:
        since_ms = self.positions.memory.created_ms
        removed = self._broker.logs.removed.since(since_ms)
        wanted = [one for one in removed if one.last_ms >= since_ms and self.sends(one.topic_name)]
        lost = await progress.missing_of(wanted, existing) if wanted else 0
        if lost:
            logger.warning("sink %s: the database lacks %d messages of logs that were removed", self.name, lost)
        return lost

    @staticmethod
    def _continue_at(reader: RangeReader, offset: int, *, is_restored: bool) -> None:
        track = reader.track
        reader.returns_waiting = True  # the database must get a mark for each of them
        counted = min(reader.position, track.source.start)  # what is deleted below this was written, or is in `lost`
        reader.skip_to(offset if is_restored else max(offset, counted))
        track.count_deleted()
        if is_restored and track.refusals.late:
            track.refusals.late.remove_range(reader.position, NO_END)
            track.refusals.late.move_to(track.refusals.waiting)  # their marks decide
            track.retry.send_everything()

    async def _read(self) -> tuple[dict[Reader, list[Record]], int]:
        """Return the next messages of all logs, and their weight: their number, or more if they are large."""
        ready, most = self.positions.ready, self._window.size
        batch: dict[Reader, list[Record]] = defaultdict(list)
        ends: dict[Reader, int] = {}  # fixed for the batch, because it is written log by log
        postponed = []
        count = size = weight = 0
        while weight < most:
            reader = next((one for one in ready if self._tracks.get(one.track.source.name) is one.track), None)
            if reader is None:
                break
            if reader is reader.track.retry:
                reader.track.ranges[0].reclaim_waiting()  # a batch must not get a message from both readers
            if not (records := await self.positions.read(reader, most - weight)):
                continue
            if reader not in ends:
                ends[reader] = self.positions.ordered_end(reader)
            if records := reader.keep_below(ends[reader], records):
                reader.hold(self, records[0][OFFSET])
                self.positions.notify(reader)  # the other logs come first
                batch[reader] += records
                count += len(records)
                size += sum(len(record[PAYLOAD]) for record in records)
                weight = max(count, size * MAX_RECORDS // MAX_BYTES)
            else:
                postponed.append(reader)
        for reader in postponed:
            self.positions.notify(reader)
        return batch, weight

    async def _write(self, progress: Progress, batch: dict[Reader, list[Record]]) -> None:
        waiting: dict[str, list[Record]] = {}
        new: dict[str, list[Record]] = {}
        for reader, records in batch.items():
            track, log = reader.track, reader.track.source.name
            written = await progress.written(log, records, were_refused=reader is track.retry)
            part = waiting if reader is track.retry else new
            part[log] = [record for record in records if record[OFFSET] not in written]
        tried: set[tuple[str, int]] = set()
        incomplete: list[tuple[str, int]] = []
        async for portion in self._portions(waiting):
            await self._put(progress, by_message(portion.rows))
            tried.update(row.place for row in portion.rows)
            incomplete += portion.incomplete
        self._forget_rowless(batch, tried)
        await self._set_aside(incomplete)
        async for portion in self._portions(new):
            await self._set_aside(portion.incomplete)
            await self._put(progress, by_message(portion.rows))
        await progress.finish(new)
        self._report_unconverted()
        for reader in batch:
            reader.release(self)
            self.positions.notify(reader)

    async def _portions(self, records: dict[str, list[Record]]) -> AsyncIterator[Portion]:
        portions = self._rows.portions(records)
        while (portion := await asyncio.to_thread(lambda: next(portions, None))) is not None:
            yield portion

    async def _set_aside(self, incomplete: Sequence[tuple[str, int]]) -> None:
        """Set messages without a required value aside, durably, before the position in the database passes them.

        They get no marks there: most messages of a topic may be like this, and marks stay for ever.
        """
        if not incomplete:
            return
        new = [(log, offset) for log, offset in incomplete if offset not in self._tracks[log].refusals.aside]
        for log, offset in new:
            self._tracks[log].refusals.aside.add(offset, INCOMPLETE)
        self._report_incomplete(new, "set aside")
        logs = {log for log, _ in incomplete}
        await self.positions.store_durably([feed for feed in self.positions.logs if feed.log.name in logs])

    @staticmethod
    def _forget_rowless(batch: dict[Reader, list[Record]], tried: set[tuple[str, int]]) -> None:
        """Stop waiting for messages that the database already has, or that the sink no longer wants."""
        for reader, records in batch.items():
            for record in records if reader is reader.track.retry else ():
                if (reader.track.source.name, record[OFFSET]) not in tried:
                    reader.track.refusals.done(record[OFFSET], record[TOPIC])

    async def _put(self, progress: Progress, messages: Sequence[list[Row]]) -> None:
        """Write the rows of messages, except for those that the database refuses, and those that must wait behind them."""
        troubled = {log for log in {rows[0].log for rows in messages} if self._tracks[log].refusals}
        if troubled:
            messages = [rows for rows in messages if not self._holds_back(progress, rows[0])]
            progress.note_aside(
                row for row, *_ in messages if row.record[OFFSET] in self._tracks[row.log].refusals.aside
            )
        if not messages:
            return
        refusal = await self._try(progress, [row for rows in messages for row in rows])
        if refusal is None:
            self._count_written(len(messages))
            for row, *_ in messages if troubled else ():
                self._tracks[row.log].refusals.accepted(row.record[OFFSET], row.record[TOPIC])
        elif refusal.unfit:
            unfit = self._set_unfit_aside(progress, refusal)
            await self._put(progress, [rows for rows in messages if rows[0].place not in unfit])
        elif len(messages) > 1:
            half = len(messages) // 2
            await self._put(progress, messages[:half])
            await self._put(progress, messages[half:])
        else:
            row = messages[0][0]
            progress.refuse(row)
            refusals = self._tracks[row.log].refusals
            self._count_rejected(refusals.refuse(row.record[OFFSET], row.record[TOPIC], refusal.failure, str(refusal)))

    def _set_unfit_aside(self, progress: Progress, refusal: RefusedError) -> Container[tuple[str, int]]:
        """Set the messages of the unfit rows aside, with one line in the broker's log. Return their places."""
        unfit = {row.place: row for row in refusal.unfit}
        for (log, offset), row in unfit.items():
            progress.refuse(row)
            self._count_rejected(self._tracks[log].refusals.set_aside(offset, row.record[TOPIC], str(refusal)))
        logger.warning("sink %s: messages are set aside: %s", self.name, refusal)
        return unfit

    @staticmethod
    async def _try(progress: Progress, rows: Sequence[Row]) -> RefusedError | None:
        """Write rows; return why the database refuses them, or None."""
        try:
            await progress.write(rows)
        except RefusedError as error:
            return error.with_traceback(None)  # which would keep the rows in a cycle
        return None

    def _holds_back(self, progress: Progress, row: Row) -> bool:
        """Let a row wait if it is behind the first one of a blocked topic; return whether it is."""
        refusals, offset, topic_name = self._tracks[row.log].refusals, row.record[OFFSET], row.record[TOPIC]
        if offset <= refusals.blocked.get(topic_name, NO_END):
            return False
        progress.refuse(row)
        return refusals.holds_back(offset, topic_name)
