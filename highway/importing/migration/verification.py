"""Read the target of a migration back, and compare it with the source."""

from bisect import bisect_left
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import NamedTuple

from highway.broker.logs.feed import messages_between
from highway.errors import StorageError
from highway.foundations.record_fields import OFFSET
from highway.foundations.stored_keys import RETAINED_MESSAGE, SESSION, describe
from highway.storage import Engine, Record

from .logs import Show, read_dated
from .state import state_of

_HINT = "delete the target, and run the same command again"


class MovedLog(NamedTuple):
    """The summary of one migrated log, as read back from the target."""

    name: str
    messages: int
    end_offset: int


class Moved(NamedTuple):
    """The result of a migration."""

    logs: list[MovedLog]
    sessions: int
    retained: int
    damaged: list[str]  # descriptions of the damaged data in the source, which could not be copied


async def compare(old: Engine, wanted: Mapping[bytes, bytes], new: Engine, show: Show) -> Moved:
    """Compare the target with the logs of the source and the `wanted` state. Raises StorageError if they differ."""
    logs, damaged = [], [*old.report.damage_lines()]
    total = sum(messages_between(log, log.log_start_offset, log.high_watermark) for log in old.logs.values())
    with show("verified", total) as advance:
        for name, log in old.logs.items():
            messages = await _compare_log(old, new, name, advance)
            logs.append(MovedLog(name, messages, new.logs[name].high_watermark))
            if log.corrupt_records:
                damaged.append(f"log {name}: {log.corrupt_records:,} messages can't be read")
    found = state_of(new)
    if different := [key for key in {*wanted, *found} if wanted.get(key) != found.get(key)]:
        where = f"{len(different):,} of its keys, including {describe(min(different))}"
        raise StorageError(f"the migrated state differs from the original in {where}", _HINT)
    kinds = [key[:2] for key in found]
    return Moved(logs, kinds.count(SESSION), kinds.count(RETAINED_MESSAGE), damaged)


async def _compare_log(old: Engine, new: Engine, name: str, advance: Callable[[int], None]) -> int:
    """Return the number of messages in a log. Raises StorageError if its copy differs.

    NATS servers apply retention even while no node runs, so the copy may have messages below the start of the source.
    """
    log, copy = old.logs[name], new.logs[name]
    end = log.log_start_offset
    copied_parts = read_dated(new, copy, end)
    copied: list[Record] = []  # read from the copy, but not compared yet
    messages = 0
    async for part in read_dated(old, log, end):
        wanted = part.records()
        start = min(log.log_start_offset, part.offsets[0])
        copied = _from_offset(copied, start)
        while len(copied) < len(wanted) and (more := await anext(copied_parts, None)):
            copied += _from_offset(more.records(), start)
        if copied[: len(wanted)] != wanted:
            raise _difference(name, end)
        del copied[: len(wanted)]
        messages += len(wanted)
        advance(messages_between(log, end, part.offsets[-1] + 1))
        end = part.offsets[-1] + 1
    surplus = await anext(read_dated(new, copy, max(end, log.log_start_offset)), None)
    if surplus is not None or copy.high_watermark < log.high_watermark:
        raise _difference(name, end)
    advance(messages_between(log, end, log.high_watermark))
    return messages


def _from_offset(records: list[Record], offset: int) -> list[Record]:
    return records[bisect_left(records, offset, key=itemgetter(OFFSET)) :]


def _difference(log: str, offset: int) -> StorageError:
    return StorageError(f"log {log} differs after the migration, at or after offset {offset}", _HINT)
