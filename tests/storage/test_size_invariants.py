"""The eight invariants of `retention_bytes` in `highway/storage/README.md`, under random events.

A trickle follows each event, because several faults appear only at the second deletion.
"""

import pickle
import subprocess
from contextlib import suppress
from dataclasses import replace

import pytest

from highway.storage.segment.format import SEGMENT_HEADER_BYTES
from highway.storage.settings import KIB, MIB
from tests.harness.broker_process import ROOT
from tests.harness.depth import seeds
from tests.releases.programs import python_of
from tests.releases.recorded import COMMITS
from tests.storage.limited_log import LIMITS, LimitedLog, files_below, leave_free
from tests.storage.simulated_filesystem import Crash, Failure, PowerCut

pytestmark = pytest.mark.slow


class Trial(LimitedLog):
    """Applies events to a log, and collects the first violation of each invariant."""

    def __init__(self, seed):
        super().__init__(seed)
        self.events = [self.settings, self.message_bytes]
        self.violations = {}
        self.has_space = True
        self.was_full = False  # whether the broker has refused messages since `has_space` ended
        self.is_spared = False  # whether the newest segment may be exempt from the limit
        self.old_frame_bytes = 0  # the largest frame that was written under a higher limit
        self.excused_below = 0  # current values below this offset may be gone
        self.checked_start = 0
        self.written_bytes = 0
        self.created_segments = 0

    @property
    def limit(self):
        return self.settings.retention_bytes

    @property
    def skipped_bytes(self):
        """How much the log may have beyond its limit, because compaction couldn't read it."""
        lengths = [segment.length for segment in self.log.writer.segments if segment.was_skipped]
        return min(sum(lengths), 2 * self.settings.segment_bytes)

    def open(self):
        self.harness.filesystem.on_operation = self._count_write
        self.harness.open([self.settings]).before_retention = self._before_retention

    def _count_write(self, operation):
        if not self.has_space and self.harness.storage.fault is not None:
            self.was_full = True
        if "logs" in operation.path.parts and operation.kind.startswith("pwrite"):
            self.written_bytes += operation.length
            self.created_segments += operation.path.suffix == ".log" and operation.position == 0

    def _before_retention(self, _log, end, _reason, proceed):
        segments = self.log.writer.segments
        compacted_bytes = sum(segment.length for segment in segments if segment.tidy and not segment.was_skipped)
        waiting_bytes = self.log.stored_bytes - compacted_bytes - self.skipped_bytes
        if compacted_bytes > self.limit or waiting_bytes > 2 * self.settings.segment_bytes or not self.has_space:
            self.excused_below = end
        proceed()

    def note_old_frames(self):
        lengths = [header.frame_length for segment in self.log.writer.segments for header, _ in segment.frames()]
        self.old_frame_bytes = max(lengths, default=0)

    # Events.

    def burst(self):
        """Publish up to three times the limit, between two checkpoints."""
        size_bytes = int(self.limit * self.rng.choice([0.1, 0.3, 0.6, 1.2, 3]))
        self.events.append(size_bytes)
        before = self.created_segments
        self.publish(size_bytes)
        # The first write may follow a full segment, and the previous event may have left a tail.
        allowed = 2 + size_bytes // min(4 * MIB, self.settings.segment_bytes)
        self.expect("cost", self.created_segments - before <= allowed, self.created_segments - before)

    def trickle(self):
        for _ in range(3):
            self.publish(self.limit // 14)
            self.settle()
            self.check()

    def restart(self):
        stop = self.rng.choice([self.harness.close, self.harness.kill, self._cut_power])
        self.events.append(stop.__name__)
        stop()
        self.open()

    def _cut_power(self):
        self.harness.power_cut(self.rng.choice([Crash.NOTHING, Crash.EVERYTHING, Crash.SUBSET]), self.rng.random())

    def restart_after_burst(self):
        self.burst()
        if self.rng.random() < 0.5:
            self.harness.checkpoint()
        self.restart()

    def crash_in_checkpoint(self):
        self.burst()
        self.harness.filesystem.fail(self.rng.randrange(1, 20), Failure.POWER_CUT)
        with suppress(PowerCut):
            self.harness.checkpoint()
        self.rng.choice([self.harness.kill, self._cut_power])()
        self.open()

    def change_limit(self):
        """Reload with another limit. A start with a lower limit does the same, after opening with the earlier one."""
        if self.rng.random() < 0.5:
            self.restart()
            self.settle()
        start = self.log.log_start_offset
        self.settings = replace(self.settings, retention_bytes=self.rng.choice(LIMITS))
        self.events.append(self.limit)
        self.note_old_frames()
        previews = []
        self.harness.storage.plan_retention([self.settings], previews.append, only_new=True)
        self.harness.settle()
        self.harness.storage.change_logs([self.settings])
        self.harness.settle()
        if self.rng.random() < 0.3:
            self.restart()
        self.settle()
        self.expect("preview", previews[0] or self.log.log_start_offset == start, "deleted without a preview")
        if not self.is_compacted and not self.is_spared:
            frames_bytes = self.log.stored_bytes - len(self.log.writer.segments) * SEGMENT_HEADER_BYTES
            self.expect("preview", previews[0] or frames_bytes <= self.ceiling, "will delete later")
        self.check()

    def grow_without_limit(self):
        self.settings = replace(self.settings, retention_bytes=None)
        self.harness.storage.change_logs([self.settings])
        self.publish(self.rng.randrange(3 * MIB))
        self.settle()
        self.change_limit()

    def run_out_of_space(self):
        """Let other files fill the disk: nearly, or so far that the broker refuses messages."""
        self.burst()
        self.write_tail()
        leave_free(self.harness.filesystem, self.rng.choice([20, 100, 400]) * KIB)
        self.has_space = False
        if self.rng.random() < 0.3:
            self.burst()
        self.settle()
        self.settle()
        if self.harness.storage.fault is None:
            self.check()
            self.check_rest()
        self.harness.free_disk()
        self.settle()
        self.settle()
        self.check()
        self.has_space, self.was_full = True, False

    def fail_to_read(self):
        """Let compaction meet a read error in a full segment. The error has passed when the next segments fill."""
        segment_bytes, disk = self.settings.segment_bytes, self.harness.filesystem
        segment = self.log.writer.segments[-1]
        while segment is self.log.writer.segments[-1]:
            self.publish(segment_bytes // 8)
            self.write_tail()
        if not segment.deleted and not segment.stale:
            disk.make_unreadable(segment.path, SEGMENT_HEADER_BYTES, segment.length)
        self.settle()
        disk.end_wear()
        self.publish(int(segment_bytes * self.rng.uniform(1, 2)))

    # Invariants.

    def expect(self, invariant, holds, found):
        if not holds:
            self.violations.setdefault(invariant, f"{found} after {self.events}")

    @property
    def frame_bytes(self):
        """The size of the largest frame: half a step and a message, unless the limit was higher."""
        return max(self.limit // 16 + self.message_bytes, self.old_frame_bytes) + KIB

    @property
    def ceiling(self):
        if self.is_compacted:
            last_write_bytes = self.settings.flush_bytes + self.message_bytes
            allowed_bytes = self.limit + 2 * self.settings.segment_bytes + self.skipped_bytes
            return max(allowed_bytes, self.settings.segment_bytes + last_write_bytes)
        return max(self.limit, self.limit // 8 + self.frame_bytes)

    def check(self):
        found = self.harness.contents("a")
        start = self.log.log_start_offset
        files = files_below(self.harness.filesystem, self.log.writer.segments[0].path.parent)
        file_bytes = sum(
            len(content) - SEGMENT_HEADER_BYTES for path, content in files.items() if path.suffix != ".idx"
        )
        waits_for_space = not self.has_space and any("stays above" in text for text in self.harness.storage.warnings)
        self.expect("ceiling", file_bytes <= self.ceiling or self.is_spared or waits_for_space, file_bytes)
        if self.is_compacted:
            lost = [offset for offset in self.current_offsets() if found.get(offset) != self.published[offset][1]]
            self.expect("values", all(offset < self.excused_below for offset in lost), lost)
        else:
            newest = {offset: payload for offset, (_, payload) in self.published.items() if offset >= start}
            self.expect("suffix", found == newest, sorted(found))
            if start > self.checked_start and not self.was_full:
                kept_bytes = len(found) * self.message_bytes
                self.expect("floor", found and kept_bytes >= self.limit * 3 // 4 - self.frame_bytes, kept_bytes)
        self.checked_start = start

    def current_offsets(self):
        newest_by_topic = {topic: offset for offset, (topic, _) in self.published.items()}
        return set(newest_by_topic.values())

    def check_rest(self):
        operations = self.harness.filesystem.operations
        before = len(operations)
        self.settle()
        changes = [operation for operation in operations[before:] if "logs" in operation.path.parts]
        self.expect("rest", not changes, changes[:1])

    def finish(self):
        self.check_rest()
        input_bytes = len(self.published) * self.message_bytes
        self.expect("cost", self.written_bytes < 5 * input_bytes, self.written_bytes / input_bytes)
        assert not self.violations, "\n".join(f"violates {name}: {text}" for name, text in self.violations.items())


EVENTS = [
    Trial.burst,
    Trial.restart_after_burst,
    Trial.crash_in_checkpoint,
    Trial.change_limit,
    Trial.grow_without_limit,
    Trial.run_out_of_space,
]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(25))
def test_a_size_limit_keeps_its_invariants(seed):
    trial = Trial(seed)
    trial.open()
    trial.trickle()
    events = trial.rng.choices(EVENTS, k=6)
    if trial.is_compacted:
        events.insert(trial.rng.randrange(len(events)), Trial.fail_to_read)
    for event in events:
        trial.events.append(event.__name__)
        event(trial)
        trial.trickle()
    trial.finish()


@pytest.fixture(scope="module", params=["0.11.0", "0.12.0"])
def earlier_python(request, tmp_path_factory):
    """The releases that sealed segments by other rules."""
    return python_of(COMMITS[request.param], tmp_path_factory.mktemp("release"), ROOT)


@pytest.mark.parametrize("seed", seeds(3))
def test_an_upgrade_deletes_nothing_more(earlier_python, seed):
    trial = Trial(seed)
    output = subprocess.check_output([*earlier_python, "-m", "tests.storage.limited_log", str(seed)])
    files, trial.published, kept = pickle.loads(output)
    filesystem = trial.harness.filesystem
    for path, content in files.items():
        if content is None:
            filesystem.mkdir(path)
            filesystem.sync_dir(path.parent)
        else:
            filesystem.overwrite(path, content)
    trial.harness.clock.advance(600)  # beyond the end of the earlier run
    trial.open()
    trial.checked_start = trial.excused_below = trial.log.log_start_offset
    trial.settle()
    wanted = kept & trial.current_offsets() if trial.is_compacted else kept
    missing = wanted - trial.harness.contents("a").keys()
    trial.expect("upgrade", not missing, missing)

    trial.is_spared = True
    trial.change_limit()
    trial.trickle()
    trial.harness.clock.advance(86_400)
    trial.is_spared = False
    trial.trickle()
    trial.finish()
