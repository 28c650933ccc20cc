"""The alarm check's position in each log, and the checkpoints that store it with the sensors' state.

    V/p NUL    JSON: by log, the offset below which all messages are evaluated and their effects are stored

Checkpoints can be infrequent, because rereading a message after a crash does no harm. Evaluation continues while a
checkpoint is being stored.

Owner: the event loop, at the node that checks.
"""

import json
from collections.abc import AsyncIterator, Callable, Sequence
from math import inf
from typing import NamedTuple

from highway.alarms.scheduling import first_store_at
from highway.broker.core import Core
from highway.foundations.record_fields import COMMIT_MS
from highway.foundations.stored_keys import VALUE_ALARMS
from highway.foundations.turns import GrowingTurns
from highway.storage import RETENTION, Gap, Record

from .sensors import Sensors

_POSITIONS = VALUE_ALARMS + b"p\0"
_ROUND_TOPICS = 2000  # topics stored per round, before evaluation continues
# A checkpoint is due after this time or this many records, which bounds the rereading after a crash. Both limits grow
# with the number of changed topics, because storing each topic takes time.
STORE_S, _STORE_S_PER_TOPIC = 60.0, 0.003
_STORE_RECORDS, _STORE_RECORDS_PER_TOPIC = 100_000, 10


class _Checkpoint(NamedTuple):
    """A checkpoint in progress: the topics that remain to be stored, and the log positions to store after them."""

    topic_names: list[bytes]
    positions: bytes


class AlarmCheckpoints:
    """Tracks and stores the evaluation progress. Its coroutines raise StorageError."""

    def __init__(self, core: Core, sensors: Sensors, turns: GrowingTurns, sync_ms: Callable[[], int]) -> None:
        """`sync_ms` returns within which time a checkpoint should be durable."""
        self._core = core
        self._sensors = sensors
        self._turns = turns
        self._sync_ms = sync_ms
        self.positions: dict[str, int] = json.loads(core.storage.meta.get(_POSITIONS) or b"{}")  # by log
        self.checked_ms: dict[str, int] = {}  # by log: the commit time of the last evaluated message
        self._unstored_records = 0
        self._stored_at = core.clock.monotonic()
        self._first_store_at = first_store_at(core)
        self._unfinished: _Checkpoint | None = None
        # By log, the offset up to which messages may already have been evaluated, before a crash or by another node.
        is_exact = core.storage.report.clean or core.storage.report.new
        self._earlier_ends = {} if is_exact else {name: log.high_watermark for name, log in core.storage.logs.items()}

    def unchecked_in(self, log: str, gap: Gap) -> int:
        """Return how many messages of a gap were never evaluated.

        Expired messages don't count if they may have been evaluated before a crash, or by another node.
        """
        checked_end = self._earlier_ends.get(log, 0) if gap.reason == RETENTION else 0
        return max(0, gap.to_offset - max(gap.from_offset, checked_end))

    def advance(self, log: str, position: int, records: Sequence[Record], lost: int) -> None:
        """Note that the messages before a position are checked, or lost."""
        self.positions[log] = position
        if records:
            self.checked_ms[log] = records[-1][COMMIT_MS]
        # Lost messages also make a checkpoint due. Otherwise a crash, even much later, would report the same loss
        # again.
        self._unstored_records += len(records) + lost

    def due_in_s(self) -> float | None:
        """Return the seconds until `store_some` is due; None if no message was processed since the last checkpoint."""
        topics = len(self._sensors.unstored)
        has_many = self._unstored_records >= _STORE_RECORDS + topics * _STORE_RECORDS_PER_TOPIC
        if self._unfinished is not None or has_many:
            return 0
        if not self._unstored_records:
            return None
        due_at = min(self._first_store_at, self._stored_at + STORE_S + topics * _STORE_S_PER_TOPIC)
        return max(0, due_at - self._core.clock.monotonic())

    async def store_some(self) -> None:
        """Begin or continue a checkpoint."""
        await self._sensors.sync()  # in a cluster, puts may overtake the messages of a log
        if self._unfinished is None:
            self._unfinished = self._begin()
        topic_names, positions = self._unfinished
        sync_ms = self._sync_ms()
        async for names in self._turns.of(topic_names[-_ROUND_TOPICS:]):
            self._sensors.store(names, sync_ms)
        del topic_names[-_ROUND_TOPICS:]
        if not topic_names:
            self._core.storage.put([(_POSITIONS, positions)], sync_ms=sync_ms)
            self._unfinished = None

    def _begin(self) -> _Checkpoint:
        logs = self._core.storage.logs
        self.positions = {name: offset for name, offset in self.positions.items() if name in logs}
        self.checked_ms = {name: time_ms for name, time_ms in self.checked_ms.items() if name in logs}
        self._unstored_records = 0
        self._stored_at = self._core.clock.monotonic()
        self._first_store_at = inf
        return _Checkpoint(list(self._sensors.unstored), json.dumps(self.positions).encode())

    async def store_in_steps(self) -> AsyncIterator[None]:
        """Store a complete checkpoint, yielding after each step so that the caller can evaluate new messages."""
        checkpoint = self._unfinished = self._begin()
        while self._unfinished is checkpoint:
            await self.store_some()
            yield

    async def store(self) -> None:
        """Store a whole checkpoint now."""
        async for _ in self.store_in_steps():
            pass
