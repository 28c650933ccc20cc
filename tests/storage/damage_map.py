"""Map every byte of a data directory to its meaning, and to the records that may be lost if it is damaged.

directory = DirectoryMap(filesystem)
directory.places                     # {kind of byte: [(path, position), ...]} for all bytes of all files
directory.may_lose(path, position)   # {log: offsets} of the damaged frame; empty for bytes outside of frames
"""

import struct
from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import pairwise

from highway.storage.checkpoint.checkpoint import CheckpointSlots
from highway.storage.journal.format import (
    FILE_HEADER_BYTES,
    FRAME_HEADER_BYTES as JOURNAL_FRAME_HEADER_BYTES,
    RecordsEntry,
    decode_entries,
    make_position,
    split_position,
)
from highway.storage.journal.reader import scan_journal
from highway.storage.journal.sync_mark import read_sync_mark
from highway.storage.segment.format import FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader
from highway.storage.segment.scan import FrameWalk
from tests.storage.harness import DIRECTORY


@dataclass
class Unit:
    """A frame. One damaged byte damages all of it."""

    start: int
    end: int
    lost: dict[str, set[int]] = field(default_factory=dict)
    known_durable: bool = True


class DirectoryMap:
    """See the description of the module."""

    def __init__(self, filesystem):
        self.filesystem = filesystem
        self.places = defaultdict(list)
        self.checkpoints = CheckpointSlots(filesystem, DIRECTORY).load()
        self.names = {state.log_id: state.name for state in self.checkpoints[0].logs}
        self._units = defaultdict(list)
        for path in sorted(path for path, node in filesystem._names.items() if node is not None):
            kind = path.suffix.lstrip(".") if path.parent != DIRECTORY else path.name.partition(".")[0]
            getattr(self, f"_map_{kind.lower()}")(path, filesystem.content(path))
        self._map_journal()

    def unit(self, path, position):
        return next((unit for unit in self._units[path] if unit.start <= position < unit.end), None)

    def may_lose(self, path, position):
        unit = self.unit(path, position)
        if unit is None:
            return {}
        lost = {name: set(offsets) for name, offsets in unit.lost.items()}
        if not unit.known_durable:  # the damage looks like a torn write, which ends the journal
            for later in self._units[path]:
                if later.start > position:
                    for name, offsets in later.lost.items():
                        lost.setdefault(name, set()).update(offsets)
        return lost

    def _add(self, name, path, start, end):
        self.places[name] += [(path, position) for position in range(start, end)]

    def _map_lock(self, path, data):
        self._add("LOCK", path, 0, len(data))

    def _map_format(self, path, data):
        self._add("FORMAT", path, 0, len(data))

    def _map_synced(self, path, data):
        self._add("SYNCED", path, 0, len(data))

    def _map_reserve(self, path, data):
        self._add("RESERVE", path, 0, 64)  # its contents don't matter

    def _map_checkpoint(self, path, data):
        newest = path.name == f"CHECKPOINT.{self._newest_slot()}"
        end = 76 + struct.unpack_from(">I", data, 12)[0] + 4
        self._add(f"checkpoint header, {'newest' if newest else 'older'}", path, 0, 76)
        self._add(f"checkpoint body, {'newest' if newest else 'older'}", path, 76, end)
        self._add("checkpoint, unused", path, end, len(data))

    def _newest_slot(self):
        slots = {
            struct.unpack_from(">Q", self.filesystem.content(DIRECTORY / f"CHECKPOINT.{slot}"), 16)[0]: slot
            for slot in "ab"
        }
        return slots[max(slots)]

    def _map_snap(self, path, data):
        self._add("snapshot", path, 0, len(data))

    def _map_copy(self, path, data):
        self._add("snapshot copy", path, 0, len(data))

    def _map_idx(self, path, data):
        self._add("index header", path, 0, 76)
        self._add("index body", path, 76, len(data))

    def _map_log(self, path, data):
        header = SegmentHeader.decode(data, str(path))
        state = next(state for state in self.checkpoints[0].logs if state.uuid == header.log_uuid)
        if header.base_offset > state.active_base:
            self._add("segment, newer than the checkpoint", path, 0, len(data))
            return
        sealed = "sealed" if self.filesystem.exists(path.with_suffix(".idx")) else "active"
        durable_length = len(data) if sealed == "sealed" else state.durable_length
        self._add(f"segment header, {sealed}", path, 0, SEGMENT_HEADER_BYTES)
        self._add("segment, newer than the checkpoint", path, durable_length, len(data))
        walk = FrameWalk(
            lambda length, position: data[position : position + length],
            durable_length,
            header.salt,
            position=SEGMENT_HEADER_BYTES,
            next_offset=header.base_offset,
        )
        for frame in walk:
            start = walk.position - frame.frame_length
            lost = {state.name: set(range(frame.base_offset, frame.end_offset))}
            self._units[path].append(Unit(start, walk.position, lost))
            self._add(f"segment frame header, {sealed}", path, start, start + FRAME_HEADER_BYTES)
            self._add(f"segment payload, {sealed}", path, start + FRAME_HEADER_BYTES, walk.position)

    def _map_wal(self, path, data):
        """Do nothing: `_map_journal` maps all journal files."""

    def _map_journal(self):
        newest, older = self.checkpoints[0], self.checkpoints[-1]
        first = split_position(older.journal_position)[0]
        needed = self._scan(newest.journal_position, newest.journal_frame)
        mark = read_sync_mark(self.filesystem, DIRECTORY / "SYNCED")
        known = max(
            [newest.durable_frame, mark.durable_frame, *(frame.header.durable_frame for frame in needed.frames)]
        )
        used = defaultdict(lambda: [(0, FILE_HEADER_BYTES)])
        for frame in needed.frames:
            self._map_frame(frame, frame.header.sequence < known)
            used[frame.path].append((split_position(frame.position)[1], split_position(frame.end)[1]))
        # Frames that only the older checkpoint needs. Recovery can't notice damage to the first one.
        for frame in self._scan(make_position(first, FILE_HEADER_BYTES), -1).frames[1:]:
            start, end = split_position(frame.position)[1], split_position(frame.end)[1]
            if frame not in needed.frames:
                self._add("journal, for the older checkpoint", frame.path, start, end)
                used[frame.path].append((start, end))
        for sequence, path in needed.files:
            size = len(self.filesystem.content(path))
            if sequence >= first:
                self._add("journal file header", path, 0, FILE_HEADER_BYTES)
                spans = sorted(used[path])
                behind = min(size, spans[-1][1] + 2000)
                for (_, end), (start, _) in pairwise([*spans, (behind, behind)]):
                    self._add("journal, unused", path, end, start)
            else:
                self._add("journal, unused", path, 0, size)

    def _scan(self, position, frame):
        start = replace(self.checkpoints[0], journal_position=position, journal_frame=frame)
        scan = scan_journal(self.filesystem, DIRECTORY / "journal", start)
        assert not scan.damaged
        return scan

    def _map_frame(self, frame, known_durable):
        start = split_position(frame.position)[1]
        body = start + JOURNAL_FRAME_HEADER_BYTES
        end = body + frame.header.length
        lost = defaultdict(set)
        for entry in decode_entries(self.filesystem.content(frame.path)[body:end], ""):
            if isinstance(entry, RecordsEntry):
                lost[self.names[entry.log_id]] |= set(range(entry.batch.base_offset, entry.batch.end_offset))
        self._units[frame.path].append(Unit(start, end, dict(lost), known_durable))
        self._add("journal frame header", frame.path, start, body)
        self._add("journal entries", frame.path, body, end)
