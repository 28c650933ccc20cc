"""Run a writer for each topic entry with `history`, make retention wait for the writer, and report its status.

Owner: the event loop.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from highway.broker import Broker
from highway.broker.history_logs import is_history_log, message_log_of
from highway.broker.logs.feed import messages_between
from highway.broker.recent_losses import Part, loss_puts
from highway.broker.retention_hooks import RetentionStep
from highway.errors import StorageError
from highway.foundations.log_lines import counted
from highway.storage import AGE, SIZE
from highway.tasks import stop_tasks

from .ends import logs_with_writer
from .lead_watch import watch_leads
from .running import feeds_with_history
from .writer import Writer

logger = logging.getLogger("highway.history")

_TASK = "write the history"
_WANTED = "history is wanted"  # the cluster request that asks each node to copy messages to a history now
_INTERVAL_S = 1.0  # the minimum time for which an idle writer sleeps, unless it is woken
_WAIT_S, _LONGEST_WAIT_S = 0.02, 20.0
_SIZE_WAIT_S = 60.0  # how long a size limit waits for a writer; no log is trimmed meanwhile
_PATIENCE_S = 600.0  # how long retention waits for a failing writer, so that a temporary fault loses no readings
_ALL_OFFSETS = 1 << 63


@dataclass(eq=False)
class _History:
    """A writer, with its wake-up event and its health."""

    writer: Writer
    wake: asyncio.Event
    error: str = ""  # the error of the last attempt; empty after a success
    failing_since: float = 0.0  # monotonic time
    on_time_at: float = 0.0  # the monotonic time at which the writer last advanced or had nothing overdue


class Histories:
    """The histories of one broker."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._core = broker.core
        self._by_log: dict[str, _History] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._waits: set[asyncio.Task[None]] = set()  # tasks that copy messages before a size limit deletes them
        self._one_span = asyncio.Lock()
        self._lead_watch: list[asyncio.Task[None]] = []
        broker.core.before_retention.register(RetentionStep.WRITE_HISTORIES, self._before_retention)
        storage = broker.core.storage
        if storage.cluster is not None:
            storage.cluster.handlers[_WANTED] = self._want

    def watch_leads(self) -> None:
        """Start to measure how far ahead the readings of each log are dated, even without a history."""
        self._lead_watch.append(self._core.tasks.keep("search for forecasts", partial(watch_leads, self._core)))

    def use_entries(self) -> None:
        """Start and stop writers to match the current topic entries. A history that has ended keeps its writer."""
        stored = logs_with_writer(self._core.storage.meta)
        logs = [feed.log for feed in feeds_with_history(self._broker)]
        names = [log.name for log in logs if log.settings.is_held or log.name in stored]
        for name in self._by_log.keys() - names:
            del self._by_log[name]
            self._tasks.pop(name).cancel()
        for name in names:
            if name not in self._by_log:
                writer = Writer(self._core, self._broker.logs.feeds[name], self._one_span)
                history = self._by_log[name] = _History(
                    writer, asyncio.Event(), on_time_at=self._core.clock.monotonic()
                )
                self._tasks[name] = self._core.tasks.keep(_TASK, partial(self._run, history))
            self._by_log[name].writer.look()
            # `look` may have moved the writer back, such as after an edit of the timestamp settings. Make retention
            # keep the messages that the writer must copy again.
            self._hold(self._by_log[name])
        self.wake()

    def wake(self) -> None:
        """Make the writers look for work now."""
        for history in self._by_log.values():
            history.wake.set()

    async def close(self) -> None:
        """Stop the writers. A span that is interrupted is written again after the next broker start."""
        await stop_tasks(*self._tasks.values(), *self._waits, *self._lead_watch)

    # Writing.

    async def _run(self, history: _History) -> None:
        while True:
            history.wake.clear()
            if not await self._attempt(history):
                await self._rest(history)

    async def _rest(self, history: _History) -> None:
        """Sleep until a span may be due, another node has written one, or `wake` is called."""
        writer, loop = history.writer, asyncio.get_running_loop()
        rest_s, end = writer.rest()
        timer = loop.call_later(_INTERVAL_S if history.error else max(_INTERVAL_S, rest_s), history.wake.set)

        def look_soon() -> None:
            nonlocal timer, end
            if end != _ALL_OFFSETS:
                end = _ALL_OFFSETS
                timer.cancel()
                timer = loop.call_at(min(timer.when(), loop.time() + _INTERVAL_S), history.wake.set)

        def on_messages() -> None:
            if writer.end >= end:
                look_soon()

        writer.feed.watch(on_messages)
        writer.history.on_visible = look_soon  # a history log has no feed, so nothing else uses this callback
        try:
            await history.wake.wait()
        finally:
            timer.cancel()
            writer.feed.unwatch(on_messages)
            writer.history.on_visible = None

    async def _attempt(self, history: _History) -> bool:
        """Write a span if one is due; return whether the history has advanced."""
        writer, position = history.writer, history.writer.position
        try:
            await writer.follow()
            self._hold(history)
            has_advanced = await writer.write_if_due()
        except StorageError as error:
            self._note_failure(history, str(error))
            return False
        except Exception:
            self._note_failure(history, "internal error")
            raise
        history.error = ""
        if writer.position != position or writer.lag_ms < writer.span_ms:
            history.on_time_at = self._core.clock.monotonic()
        self._hold(history)
        return has_advanced

    def _note_failure(self, history: _History, error: str) -> None:
        if not history.error:
            history.failing_since = self._core.clock.monotonic()
            logger.warning("history of log %s can't be written: %s", history.writer.log.name, error)
        elif self._core.storage.fault is not None or self._core.storage.outage:
            # No log grows while the storage is down, so restart the timer after which retention stops waiting.
            history.failing_since = self._core.clock.monotonic()
        history.error = error
        self._hold(history)

    def _hold(self, history: _History) -> None:
        """Make retention by age keep the messages that the writer still needs.

        Nothing is kept if the writer has been failing for over `_PATIENCE_S`, or its history has ended and is complete.
        """
        writer = history.writer
        is_stuck = bool(history.error) and self._core.clock.monotonic() - history.failing_since > _PATIENCE_S
        self._core.storage.keep_from(
            writer.log.name, _ALL_OFFSETS if is_stuck or writer.is_retired else writer.needed_from
        )

    def reaches(self, log: str, end: int) -> bool:
        """Return whether the log has a history writer that doesn't stop copying before the offset `end`."""
        history = self._by_log.get(log)
        return history is not None and (history.writer.final_end is None or end <= history.writer.final_end)

    async def write_below(self, log: str, end: int, longest_s: float = _LONGEST_WAIT_S) -> None:
        """Copy a log's messages below the offset `end` to its history, and wait until that is done.

        Returns early if the log has no history writer, or if the writer fails. Raises StorageError after `longest_s`
        seconds.
        """
        history, cluster = self._by_log.get(log), self._core.storage.cluster
        if history is None:
            return
        await (self._want((log, end)) if cluster is None else cluster.ask_each(_WANTED, (log, end)))
        writer, deadline = history.writer, self._core.clock.monotonic() + longest_s
        while messages_between(writer.log, writer.needed_from, min(end, writer.end)) and not history.error:
            if self._core.clock.monotonic() > deadline:
                what = f"the history of log {log} still lacks {counted(writer.lag_records, 'message')}"
                raise StorageError(what, "try again when `highway status` shows that it has them")
            self.wake()
            await asyncio.sleep(_WAIT_S)

    async def _want(self, request: tuple[str, int]) -> None:
        log, end = request
        if (history := self._by_log.get(log)) is not None:
            history.writer.wanted_end = max(history.writer.wanted_end, min(end, history.writer.log.high_watermark))
            history.wake.set()

    def _before_retention(self, log: str, end: int, reason: str, proceed: Callable[[], None]) -> None:
        storage, history = self._core.storage, self._by_log.get(log)
        # A size limit waits for the writer, because the segment to delete may be most of the log. It doesn't wait in a
        # cluster, which deletes only the oldest eighth, or during a storage fault such as a full disk.
        may_wait = reason == SIZE and not storage.is_shared and storage.fault is None
        if may_wait and history is not None and history.writer.position < end:
            task = self._core.tasks.start(_TASK, self._write_before_deletion(history.writer, end, proceed))
            self._waits.add(task)
            task.add_done_callback(self._waits.discard)
        else:
            self._allow_deletion(log, reason, proceed)

    async def _write_before_deletion(self, writer: Writer, end: int, proceed: Callable[[], None]) -> None:
        with suppress(StorageError):  # after a timeout, the deletion proceeds, and the writer counts the lost messages
            await self.write_below(writer.log.name, min(end, writer.feed.visible_end), _SIZE_WAIT_S)
        self._allow_deletion(writer.log.name, SIZE, proceed)

    def _allow_deletion(self, log: str, reason: str, proceed: Callable[[], None]) -> None:
        if reason != AGE and (history := self._by_log.get(message_log_of(log))) is not None:
            # After the deletion, the writer may have a loss to report, or a mark to replace.
            asyncio.get_running_loop().call_later(_INTERVAL_S, history.wake.set)
        if is_history_log(log) and reason == SIZE:
            self._core.store(loss_puts(self._core, Part.HISTORY_SIZE, message_log_of(log), 0))
            logger.warning("%s", cut_text(message_log_of(log)))
        proceed()

    # For operators.

    def status(self) -> list[dict[str, Any]]:
        """Return the status of each writer, except those whose history has ended and is complete."""
        return [
            {
                "log": name,
                "bytes": history.writer.history.stored_bytes + history.writer.history.journal_bytes,
                "lag_records": history.writer.lag_records,
                "lag_seconds": history.writer.lag_ms / 1000,
                "lost": history.writer.lost,
                "error": history.error or None,
            }
            for name, history in self._by_log.items()
            if not history.writer.is_retired
        ]

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (log, sentence) for each history that fails or doesn't advance."""
        now = self._core.clock.monotonic()
        for name, history in self._by_log.items():
            if history.error:
                yield name, f"The history of log {name} can't be written: {history.error}"
            # There is no local error if, for example, the writer on another cluster node is stuck.
            elif now - history.on_time_at > _PATIENCE_S and history.writer.lag_records:
                behind = counted(history.writer.lag_records, "message")
                yield name, f"The history of log {name} is {behind} behind, and doesn't advance"


def cut_text(log: str) -> str:
    """Return the warning for the diagnostic log and the health list when a size limit deletes history blocks."""
    return (
        f"a size limit deletes the readings that were stored first in the history of log {log}: "
        "raise its history_bytes, or storage.max_bytes"
    )
