"""The feed of a log that several nodes share."""

from __future__ import annotations

from collections.abc import Sequence

from highway.broker.core import Core, Puts
from highway.broker.delivery.groups.cursor import GroupCursor
from highway.broker.logs.feed import Batch, Feed, FeedCallbacks
from highway.broker.message import Message
from highway.broker.sessions.stored_format import read_retained
from highway.storage import FLAG_RETAIN, Durability, KeyValues, Log, SharedLog


class SharedFeed(Feed):
    """The feed of a log that other nodes append to as well. Their messages come from the log."""

    __slots__ = ("_has_sleepers", "_own", "_taken")

    log: SharedLog

    def __init__(self, log: Log, callbacks: FeedCallbacks, core: Core) -> None:
        super().__init__(log, callbacks, core)
        self._own: dict[int, Batch] = {}  # batches of this node that are about to become visible, by offset
        self._taken = log.high_watermark  # end of the messages that are in `invisible` or delivered
        self._has_sleepers = False  # whether retention needs the backlogs of offline sessions: see `awaited_messages`

    def note_sleepers(self, *, exist: bool) -> None:
        """Note whether offline sessions may wait for messages that retention is going to delete."""
        self._has_sleepers = exist

    def add_invisible(self, batch: Batch) -> None:
        """Add nothing, because the offsets aren't known yet."""

    def _store(self, topics: Sequence[bytes], batch: Batch, durability: Durability, puts: Puts | tuple[()]) -> None:
        def placed(offset: int) -> None:
            batch.set_base_offset(offset)
            self._own[offset] = batch

        self.log.append(topics, batch.flags, batch.properties, batch.payloads, durability, puts, placed)

    def advance(self) -> None:
        """Deliver what has become visible."""
        while self._taken < self.log.high_watermark:
            stored = self.log.read(self._taken) if self._needs_records() else None
            if stored is None:  # also if no messages have these offsets
                self._skip_routing(self.log.high_watermark)
                self._taken = self.log.high_watermark
                self._own.clear()
                break
            batch = self._own.pop(max(self._taken, stored.base_offset), None)
            if batch is None:
                batch = self._batch_of(stored.columns())
            else:
                batch.set_commit_ms(stored.last_ms)
            self.invisible.append(batch)
            self._taken = batch.end_offset
        super().advance()

    def _needs_records(self) -> bool:
        """Return whether to decode the new messages. Otherwise they are only counted, and later readers search them.

        Groups read the messages that they claim by themselves, and these are mostly the node's own.
        """
        has_retained = self.log.retained_end > self._taken
        has_readers = self._has_sleepers or any(not isinstance(cursor, GroupCursor) for cursor in self.cursors)
        return has_readers or bool(self.invisible) or has_retained or self.core.settings.sparkplug_certificates

    def _show(self, batch: Batch) -> None:
        batch.set_retained_changes(_retained_of(batch, self.log.name, self.core.storage.meta))
        super()._show(batch)


def _retained_of(batch: Batch, log: str, meta: KeyValues) -> list[Message]:
    """Return the retained messages that a batch of a shared log has changed; they were stored with the batch."""
    if max(batch.flags) < FLAG_RETAIN:
        return []
    offsets = {
        batch.routes[index].topic_name: batch.base_offset + index
        for index, flags in enumerate(batch.flags)
        if flags & FLAG_RETAIN
    }
    return [read_retained(meta, name)._replace(log=log, offset=offset) for name, offset in offsets.items()]
