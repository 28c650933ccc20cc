"""Maintenance of segments: merging small frames, compaction, freeing deleted parts, and rebuilding topic postings.

Only the loop thread uses this module.
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from highway.errors import CorruptionError
from highway.foundations.record_fields import OFFSET
from highway.storage.checkpoint.checkpointer import Checkpointer
from highway.storage.core import Core
from highway.storage.disk.filesystem import is_full
from highway.storage.log.cuts import Cut
from highway.storage.log.deletions import COMPACTION
from highway.storage.log.log import Log
from highway.storage.segment.segment import Segment
from highway.storage.settings import KIB, MIB, LogSettings

from .background import Background, Task
from .compaction import Compactor, is_due
from .segment_rewriter import Rewriting, Rewritten, concerns_only, rewrite

RATE = 16 * MIB  # maximum read rate, in bytes per second
_REST = 3  # pause for three times each step's duration, so that maintenance uses at most a quarter of a CPU
_MORE_SPACE = 1.25  # a rewrite that found no space is tried again once the free space has grown by this factor
# An active segment below this size gets its topic postings rebuilt only when a reader needs them.
_LONG_BYTES = 256 * KIB

_logger = logging.getLogger(__name__)


class Maintainer(Background):
    """Maintains the segments of all logs, one log at a time."""

    def __init__(self, core: Core, logs: Mapping[str, Log], checkpointer: Checkpointer) -> None:
        super().__init__(core, RATE, _REST)
        self._logs = logs
        self._checkpointer = checkpointer
        self._cuts: Sequence[Cut] = ()  # cuts to copy once the running task has ended

    def copy_cuts(self, cuts: Sequence[Cut]) -> None:
        """Rewrite cut segments without their deleted parts, even on a full disk.

        If another task is running, a later `begin_round` starts the copies.
        """
        self._cuts = [cut for cut in cuts if cut.is_pending and cut.log.fault is None]
        if self._cuts and not (self.closed or self.running) and self._core.committer.can_write:
            cuts, self._cuts = self._cuts, ()
            self._rest = _REST
            self.run(self._copy_all(cuts))

    def begin_round(self) -> None:
        """Start the maintenance that is due in any log.

        A newly sealed segment can be rewritten only after some checkpoints, so this also requests a checkpoint for it.
        """
        committer = self._core.committer
        self.copy_cuts(self._cuts)
        if self.closed or self.running or committer.fault is not None:
            return
        healthy = [log for log in self._logs.values() if log.fault is None]
        logs = [log for log in healthy if not all(s.tidy for s in log.writer.segments[:-1])]
        if any(segment.settled_at > committer.checkpoints for log in logs for segment in log.writer.segments[:-1]):
            self._checkpointer.request()
        work = [(log, log.settings, rewriting) for log in logs if (rewriting := self._work_for(log)) is not None]
        segments = [segment for log in healthy for segment in reversed(log.writer.segments)]
        unchecked = [segment for segment in segments if segment.sealed and not segment.postings_checked]
        if work or unchecked:
            self._rest = _REST
            self.run(self._round(work, unchecked))

    def index_active_segments(self) -> None:
        """Rebuild the topic postings of large active segments, which are lost in a crash.

        The task runs without pauses, because reconnecting clients wait for the postings.
        """
        newest = [segment for log in self._logs.values() for segment in log.writer.segments[-1:]]
        active = [segment for segment in newest if not segment.sealed and segment.length >= _LONG_BYTES]
        if active and not self.running:
            self._rest = 0
            self.run(0 for _ in self._rebuild_postings(active))

    def _round(self, work: Sequence[tuple[Log, LogSettings, Rewriting]], unchecked: Sequence[Segment]) -> Task:
        yield from self._maintain(work)  # first, because a rewritten segment gets new postings anyway
        yield from self._rebuild_postings(unchecked)

    def _rebuild_postings(self, segments: Sequence[Segment]) -> Task:
        for segment in segments:
            if self._core.committer.fault is not None:
                return  # the disk may be full
            if segment.stale or segment.deleted:
                continue
            try:
                yield from segment.rebuild_postings()
            # A reader that needs the postings retries, and reports any damage.
            except (CorruptionError, OSError) as error:
                _logger.info("topic postings not rebuilt: path=%s error=%s", segment.path, error)
            segment.postings_checked = True
            yield 0

    def compact_now(self, log: Log) -> None:
        """Compact the sealed segments of a log at once, in this thread; for commands that run without a broker."""
        expired_ms = self._core.time.younger_than(log.settings.tombstone_ms)
        for step in Compactor(self._core, log, expired_ms).run(log.writer.segments[:-1]):
            if isinstance(step, Rewritten):
                self._use(log, step)

    def _use(self, log: Log, rewritten: Rewritten) -> None:
        log.replace_segment(rewritten.segment)
        if rewritten.removed_records and log.settings.cleanup == "compact":  # retention counts its own deletions
            self._core.deletions.count(log.name, COMPACTION, rewritten.removed_records, rewritten.saved_bytes)

    def _work_for(self, log: Log) -> Rewriting | None:
        settled: list[Segment] = []
        for segment in log.writer.segments[:-1]:
            if segment.settled_at > self._core.committer.checkpoints:
                break
            settled.append(segment)
        if log.settings.cleanup == "compact":
            expired_ms = self._core.time.settled_younger_than(log.settings.tombstone_ms)
            return Compactor(self._core, log, expired_ms).run(settled) if is_due(settled) else None
        untidy = [segment for segment in settled if not segment.tidy]
        return self._merge_frames(log, untidy) if untidy and log.settings.merges_frames else None

    def _copy_all(self, cuts: Sequence[Cut]) -> Task:
        for cut in cuts:
            try:
                with closing(self._drop_deleted(cut)) as rewriting:
                    for step in rewriting:
                        yield partial(self._use, cut.log, step) if isinstance(step, Rewritten) else step
                        if not self._core.committer.can_write:
                            return
            except OSError as error:
                _logger.warning("deleted part of a segment not freed: path=%s error=%s", cut.segment.path, error)
                # The copy didn't fit as planned, perhaps because of a disk quota or a changed `compression`.
                if is_full(error):
                    cut.segment.min_copy_bytes = self._free_bytes()

    def _drop_deleted(self, cut: Cut) -> Rewriting:
        filesystem = self._core.filesystem
        settings = _settings_for_copy(cut.log, cut.segment)
        yield from rewrite(cut.segment, filesystem, settings, lambda record: record[OFFSET] >= cut.offset)
        cut.segment.copied_from = cut.offset

    def _merge_frames(self, log: Log, segments: Sequence[Segment]) -> Rewriting:
        # Newest first: earlier runs have already tried the older segments, and this run may be short.
        for segment in reversed(segments):
            try:
                yield from rewrite(segment, self._core.filesystem, _settings_for_copy(log, segment))
            except OSError as error:
                if not concerns_only(segment, error):
                    raise
                _logger.warning("segment not rewritten: path=%s error=%s", segment.path, error)
            segment.tidy = True  # even after an error: merging only saves space, so it isn't worth another attempt

    def _maintain(self, work: Sequence[tuple[Log, LogSettings, Rewriting]]) -> Task:
        for log, settings, rewriting in work:
            try:
                if self._still_lacks_space(log):
                    continue
                log.writer.insufficient_free_bytes = None
                with closing(rewriting):
                    for step in rewriting:
                        yield partial(self._use, log, step) if isinstance(step, Rewritten) else step
                        if self._core.committer.fault is not None:
                            return  # the disk may be full, and the new file of a segment takes space
                        if log.settings is not settings:
                            break  # a reload may have turned compaction off; the next round decides again
                if log.settings.cleanup != settings.cleanup:  # this work has marked segments after `Log.change`
                    for segment in list(log.writer.segments):
                        segment.tidy = False
            except Exception as error:  # noqa: BLE001 - the other logs need maintenance too
                _logger.warning(
                    "maintenance of a log failed; its segments are unchanged: log=%s error=%r", log.name, error
                )
                if isinstance(error, OSError) and is_full(error):
                    self._note_lack_of_space(log)
                yield RATE  # reporting one second's worth of bytes pauses the task for a second

    def _still_lacks_space(self, log: Log) -> bool:
        """Return whether another rewrite would fill the disk in vain, which also wears out a memory card."""
        insufficient_bytes = log.writer.insufficient_free_bytes
        return insufficient_bytes is not None and self._free_bytes() <= _MORE_SPACE * insufficient_bytes

    def _note_lack_of_space(self, log: Log) -> None:
        """Pause the rewrites of a log, unless the disk was full only for a moment."""
        free_bytes = self._free_bytes()
        if any(segment.length > free_bytes for segment in list(log.writer.segments)):
            log.writer.insufficient_free_bytes = free_bytes

    def _free_bytes(self) -> int:
        return self._core.filesystem.free_bytes(self._core.layout.logs)


def _settings_for_copy(log: Log, segment: Segment) -> LogSettings:
    """Return the settings with which to rewrite a segment. Call it in the pool.

    An oversized segment keeps its frames. Retention deletes whole frames, and a merged one could be most of the log.
    """
    with suppress(CorruptionError, OSError):  # `rewrite` reports these
        # Loading the index also sets the length of a segment from an earlier run.
        if segment.index.records and log.writer.sizes.is_oversized(segment):
            return replace(log.settings, merges_frames=False)
    return log.settings
