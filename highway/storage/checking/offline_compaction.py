"""Compaction of logs by a command, while no broker has the directory open.

`plan` computes the result without changing anything, even while a broker is running. `compact` opens the directory,
seals the active segments, and compacts the logs at once, as the broker does for logs with `cleanup: compact`.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from highway.clock import SystemClock
from highway.errors import StorageError
from highway.storage.disk.filesystem import DISK
from highway.storage.disk.layout import Layout
from highway.storage.engine import Storage
from highway.storage.log.log import Log
from highway.storage.log.writer import SETTLING_CHECKPOINTS
from highway.storage.recovery.log_recovery import RecoveredLog
from highway.storage.settings import LogSettings

from .directory_view import look_at
from .empty_folders import require_folders
from .offline_repair import open_quietly
from .stored_records import iterate_records


class Compaction(NamedTuple):
    """The actual or predicted result of compacting one log."""

    log: str
    topics: int
    records: int
    records_left: int
    bytes: int  # size of the log's segments before the compaction
    bytes_left: int | None  # None: the log wasn't compacted


def plan(directory: Path, names: Sequence[str]) -> list[Compaction]:
    """Return what `compact` would do, without changing anything; a broker may be running."""
    view = look_at(directory)
    return [_plan_log(name, view.logs[name]) for name in names]


def _plan_log(name: str, log: RecoveredLog) -> Compaction:
    expired_ms = SystemClock().now_ms() - LogSettings("").tombstone_ms
    newest: dict[bytes, bool] = {}  # topic -> whether its newest record is kept
    records = 0
    for _, _, time_ms, topic, _, payload in iterate_records(log, 0, None, lambda _: None):
        records += 1
        newest[topic] = bool(payload) or time_ms >= expired_ms
    length = sum(segment.file_size() for segment in log.segments)
    return Compaction(name, len(newest), records, sum(newest.values()), length, None)


def compact(directory: Path, names: Sequence[str], on_log: Callable[[int], None]) -> list[Compaction]:
    """Compact logs; `on_log` is called after each. Raises DirectoryInUseError while a broker has the directory open."""
    require_folders(Layout(directory), DISK)  # before the open, which would record the messages as lost
    planned = plan(directory, names)
    with closing(open_quietly(Layout(directory), DISK, rebuild=False)) as storage:
        seal(storage, [storage.logs[name] for name in names])
        done = []
        for before in planned:
            log = storage.logs[before.log]
            storage.maintainer.compact_now(log)
            on_log(1)
            segments = log.writer.segments
            records = sum(segment.index.records for segment in segments)
            done.append(before._replace(records_left=records, bytes_left=sum(segment.length for segment in segments)))
        return done


def write_tails(storage: Storage, logs: Iterable[Log]) -> None:
    """Write the records that are only in the journal to segments."""
    storage.settle()  # the start's checkpoints may be flushing these logs too
    for log in logs:
        log.drainer.flush(log.drainer.synced, everything=True)
        storage.settle()


def seal(storage: Storage, logs: Sequence[Log]) -> None:
    """Move all records of `logs` into sealed segments, and write the checkpoints that allow rewriting them.

    The checkpoints also make earlier puts durable. They are written even if `logs` is empty.
    """
    write_tails(storage, logs)
    for log in logs:
        log.roll(lambda: None)
        storage.settle()
    for _ in range(SETTLING_CHECKPOINTS):
        durable: list[bool] = []
        storage.checkpoint(durable.append)
        storage.settle()
        if durable != [True]:
            cause = f": {storage.fault.detail}" if storage.fault else ""
            raise StorageError(f"can't write a checkpoint{cause}", "nothing is lost; check the disk")
