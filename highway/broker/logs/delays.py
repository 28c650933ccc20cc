"""Track the delay with which each message was stored. A message keeps that delay if its topic entry changes.

    e/delays    JSON: [{entry's log: delay of new messages}, {log: spans that were stored with another delay}]

The delay of an existing log changes only at startup. A log whose entry was removed keeps its last delay. Data formats 1
and 2 have no delays, so their messages get their log's current delay.
"""

import json
import logging
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from highway.broker.core import Core, Puts
from highway.broker.settings import TopicEntry
from highway.descriptions import entry_of
from highway.foundations.log_lines import about
from highway.foundations.stored_keys import ENTRIES
from highway.storage import Log

logger = logging.getLogger("highway.broker")

KEY = ENTRIES + b"delays"
_AS_LOG = -1  # as `Span.delay_ms`: the delay was not recorded, so the log's current delay applies


class Span(NamedTuple):
    """Consecutive messages that were stored with the same delay, from the end of the previous span up to `end`."""

    end: int
    delay_ms: int
    last_ms: int  # commit time of the span's last message


class Delays:
    """The delays of all logs."""

    def __init__(self, core: Core) -> None:
        """Load the stored delays, and apply the configured delays to new messages."""
        self._core = core
        configured = {entry.log: entry.delay_ms for entry in core.settings.entries}
        stored = core.storage.meta.get(KEY)
        before = configured
        spans: dict[str, list[list[int]]] = {}
        if stored is not None:
            before, spans = json.loads(stored)
        heads = {entry_of(name) for name in core.storage.logs}
        self._of_entry: dict[str, int] = {head: ms for head, ms in before.items() if head in heads} | configured
        self._earlier: dict[str, list[Span]] = {}
        for name, log in core.storage.logs.items():
            found = [Span(*span) for span in spans.get(name, ())]
            last_delay_ms = _AS_LOG if stored is None and self.of(log) else before.get(entry_of(name), 0)
            if last_delay_ms != self.of(log) and log.last_ms:
                found.append(Span(log.log_end_offset, last_delay_ms, log.last_ms))
            longest_ms = max([self.of(log), *(span.delay_ms for span in found)])
            if found and core.time.age_ms(found[-1].last_ms) < longest_ms:
                self._earlier[name] = found

    def of(self, log: Log) -> int:
        """Return the delay in ms that applies to new messages of a log."""
        return self._of_entry.get(entry_of(log.name), 0)

    def earlier(self, log: Log) -> Sequence[Span]:
        """Return the spans of a log that were stored with an earlier delay and may still affect delivery."""
        spans = self._earlier.get(log.name, ())
        return [span._replace(delay_ms=self.of(log)) if span.delay_ms == _AS_LOG else span for span in spans]

    def configure(self, entries: Iterable[TopicEntry], open_logs: Iterable[str]) -> Puts:
        """Apply the entries' delays; return the changes to store.

        An entry with a log in `open_logs` keeps its old delay until a restart.
        """
        in_use = set(map(entry_of, open_logs))
        for entry in entries:
            if entry.log not in in_use:
                self._of_entry[entry.log] = entry.delay_ms
            elif entry.delay_ms != self._of_entry.get(entry.log, 0):
                logger.warning("the new delay takes effect after a restart", extra=about(log=entry.log))
        value = json.dumps([{head: ms for head, ms in self._of_entry.items() if ms}, self._earlier]).encode()
        return [] if value == self._core.storage.meta.get(KEY) else [(KEY, value)]
