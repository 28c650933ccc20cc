"""Record and report that `retention_bytes` has deleted messages from a compacted log.

    J/c NUL <the log's name in its topic entry>      JSON: commit time of the last such deletion

A size limit deletes the oldest segments, which have the only messages of quiet topics. The record is no `Part` of
`broker.recent_losses`, because a new part would be a new format.

Owner: the event loop.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial

from highway.broker.core import Core
from highway.broker.recent_losses import RECENT_MS
from highway.broker.retention_hooks import RetentionStep
from highway.errors import OffsetNotFoundError, StorageError
from highway.foundations.stored_keys import RECENT_LOSS
from highway.storage import SIZE, RecordBatch

from .finding import HealthFinding
from .kinds import ProblemKind

_PREFIX = RECENT_LOSS + b"c\0"


def record_deletions(core: Core) -> None:
    """Record each such deletion from now on. The record is durable before the messages are deleted."""
    core.before_retention.register(RetentionStep.NOTE_LOST_VALUES, partial(_before_retention, core))


def _before_retention(core: Core, name: str, end: int, reason: str, proceed: Callable[[], None]) -> None:
    def record_unless_empty(last_deleted: RecordBatch | StorageError) -> None:
        # Compaction leaves empty segments behind. An unreadable one may have had messages.
        if not isinstance(last_deleted, OffsetNotFoundError):
            entry = name.partition("/")[0]  # a `per_topic` entry may have thousands of logs
            core.store([(_PREFIX + entry.encode(), json.dumps(core.time.now_ms()).encode())])
        proceed()

    log = core.storage.logs.get(name)
    if reason == SIZE and log is not None and log.settings.cleanup == "compact":  # `max_bytes` spares these logs
        log.load_before(end, record_unless_empty)
    else:
        proceed()


def findings(core: Core) -> Iterator[HealthFinding]:
    """Yield one finding for each compacted log that has lost messages to its size limit in the last day."""
    for key, value in sorted(core.storage.meta.items(_PREFIX)):
        name = key.removeprefix(_PREFIX).decode()
        deleted_ms = json.loads(value)
        if core.time.age_ms(deleted_ms) < RECENT_MS:
            text = (
                f"Current values may be gone from the compacted log {name}, because retention_bytes deleted its oldest "
                "messages. Raise the limit, and leave disk space for compaction"
            )
            when_ms = core.time.wall_ms(deleted_ms)
            yield HealthFinding(ProblemKind.COMPACTED_LOG_CUT, text, subject=name, log=name, when_ms=when_ms)
