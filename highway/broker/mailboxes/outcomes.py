"""End commands: delete each one's copy, atomically with its receipt. A crash neither loses nor repeats a receipt."""

import logging
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from highway.broker.core import Core, Puts
from highway.broker.special_topics import RECEIPTS
from highway.errors import StorageError
from highway.foundations.log_lines import about
from highway.storage import Durability

from .command import Command, Outcome
from .deliveries import drop_puts
from .receipts import receipt
from .table import CommandTable

logger = logging.getLogger("highway.broker")

AT_ONCE = 250  # outcomes that are stored in one turn
_RECEIPTS_AT_ONCE = 32  # in one append


class Appender(NamedTuple):
    """The way into the logs, which the dispatcher provides."""

    add_own: Callable[[bytes, bytes, Puts], None]  # see `Dispatcher.add_own`
    flush: Callable[[], None]


class Outcomes:
    """The commands that have ended, until that is stored."""

    def __init__(self, core: Core, table: CommandTable, appender: Appender) -> None:
        self.counts: Counter[Outcome] = Counter()  # since the start, at this node
        self.unstored: dict[bytes, tuple[Command, Outcome]] = {}  # by key
        self._core = core
        self._table = table
        self._appender = appender
        self._is_scheduled = False

    def end(self, command: Command, outcome: Outcome) -> None:
        """Remove a command from its mailbox, unless it has an outcome already."""
        if command not in self._table:
            return
        if outcome is Outcome.UNACKNOWLEDGED:
            why = "a command is given up: its device has repeatedly disconnected without acknowledging it"
            logger.warning(why, extra=about(client=command.client_id, topic=command.message.topic_name))
        self._table.remove(command)
        self.counts[outcome] += 1
        self.unstored[command.key] = command, outcome
        self.store_soon()

    def expire_some(self) -> bool:
        """End expired commands, as far as their outcomes can be stored; return whether to go on in the next turn."""
        if self.unstored and not self._is_scheduled:
            return False
        while len(self.unstored) < AT_ONCE:
            command = self._table.first_to_expire()
            if command is None or not has_expired(command, self._core):
                return False
            self.end(command, Outcome.EXPIRED)
        return True

    def store_soon(self) -> None:
        if self.unstored and not self._is_scheduled:
            self._is_scheduled = True
            self._core.scheduler.call_soon(self._store_scheduled)

    def _store_scheduled(self) -> None:
        self._is_scheduled = False
        self.store_some()

    def store_some(self) -> None:
        """Store the oldest outcomes now, and the others in later turns. After a failure, call `store_soon` again."""
        if self.store(list(islice(self.unstored, AT_ONCE))):
            self.store_soon()

    def store(self, keys: Collection[bytes]) -> bool:
        """Queue some of the `unstored` outcomes for the disk; return whether it has taken them all."""
        if not keys:
            return True
        flush = self._appender.flush
        flush()  # a copy must be stored before it is deleted
        with suppress(StorageError):  # the storage reports its own faults
            for count, key in enumerate(keys, 1):
                self._delete(key)
                if not count % _RECEIPTS_AT_ONCE:
                    flush()
        flush()
        for key in keys:
            if self._core.storage.journalled_value(key) is None:
                self.unstored.pop(key, None)
        return self.unstored.keys().isdisjoint(keys)

    def _delete(self, key: bytes) -> None:
        core = self._core
        command, outcome = self.unstored[key]
        if core.storage.meta.get(key) is None:  # another node has ended the command too, or the disk is full
            core.store(drop_puts(core, command))
            return
        puts = [(key, None), *drop_puts(core, command)]
        if RECEIPTS in core.settings.own_prefixes:
            self._appender.add_own(*receipt(command, outcome, core), puts)
        else:
            core.storage.put(puts, Durability.BALANCED)

    def close(self) -> None:
        self.store(list(self.unstored))
        self.unstored.clear()


def has_expired(command: Command, core: Core) -> bool:
    """Return whether a command may no longer be sent."""
    return core.unexpired(command.message.properties, command.message.stored_ms) is None
