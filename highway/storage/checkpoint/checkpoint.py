"""The checkpoint: the end of each log's durable part, and the position from which a start has to read the journal.

The files `CHECKPOINT.a` and `CHECKPOINT.b` are overwritten in turn, so that a torn write leaves the other one intact.
The newest valid one is used. The first checkpoint after an open is written to both files before any append is accepted.
Otherwise, if the new checkpoint were damaged, a start would use the old one with the clean flag and ignore all records
after it. The format of a file:

      0       8     10      12       16         24         32        40      48      56       64        72      76
     +-------+-----+-------+--------+----------+----------+---------+-------+-------+--------+---------+-------+---- - -
     | magic | fmt | flags | body   | sequence | journal  | journal | meta  | next  | durable| written | log   | logs,
     |  8 B  | u16 | u16   | length | u64      | position | frame   | entry | entry | frame  | ms, i64 | count | crc32c
     |       |     |       | u32    |          | u64      | u64     | u64   | u64   | u64    |         | u32   |
     +-------+-----+-------+--------+----------+----------+---------+-------+-------+--------+---------+-------+---- - -

Flag bit 0 is the clean flag: the broker was closed properly, so every next offset is exact and no offsets are reserved.

A log without a name was removed. The journal may still have entries of it, which must be ignored.
"""

import struct
from dataclasses import dataclass, field, fields
from operator import attrgetter
from pathlib import Path

from crc32c import crc32c

from highway.errors import CorruptionError, DataDirectoryError
from highway.storage.disk.filesystem import FileSystem, is_disk_error, opened
from highway.storage.disk.layout import Layout
from highway.storage.disk.read_errors import read_if_present
from highway.storage.disk.small_files import delete_file
from highway.storage.gaps import UNCLEAN_STOP, Gap, UnusedOffsets

_MAGIC = b"HWCHKP\r\n"
_UNUSED = b"unused"  # the stored reason of `UnusedOffsets`
_FORMAT = 1
_FLAG_CLEAN = 1
NO_SEGMENT = -1

_HEADER = struct.Struct(
    ">"
    "8s"  # magic
    "H"  # format
    "H"  # flags
    "I"  # length of the logs, which follow the header
    "Q"  # sequence of the checkpoint
    "Q"  # journal position to read from
    "Q"  # sequence number of the journal frame there
    "Q"  # first journal entry that the meta snapshot doesn't cover
    "Q"  # number of the next journal entry
    "Q"  # number of the first journal frame that wasn't synced
    "q"  # written, ms
    "I"  # log count
)
_LOG = struct.Struct(
    ">"
    "I"  # log id
    "16s"  # uuid
    "q"  # base offset of the active segment, -1 without one
    "Q"  # durable length of the active segment
    "Q"  # offset after the last record in the durable part
    "Q"  # next offset: all lower offsets are durable or will never be used
    "Q"  # log start offset
    "I"  # epoch
    "Q"  # reserved ceiling, 0 without a reservation
    "q"  # last commit time, ms
    "H"  # name length
    "I"  # gap count
)
_GAP = struct.Struct(">QQqB")  # from, to (exclusive), when ms, length of the reason
_CRC_BYTES = 4


@dataclass(slots=True)
class LogState:
    """The state of one log in a checkpoint. Apart from the name, its fields have the order of `_LOG`."""

    log_id: int
    name: str
    uuid: bytes
    active_base: int = NO_SEGMENT
    durable_length: int = 0
    durable_end: int = 0
    next_offset: int = 0
    log_start: int = 0
    epoch: int = 1
    ceiling: int = 0
    last_ms: int = 0
    gaps: list[Gap] = field(default_factory=list)


@dataclass(slots=True)
class Checkpoint:
    """The content of a checkpoint. Apart from the clean flag, its fields have the order of `_HEADER`."""

    sequence: int = 0
    clean: bool = False
    journal_position: int = 0
    journal_frame: int = 1
    meta_entry: int = 1
    next_entry: int = 1
    durable_frame: int = 1  # journal frames below this number were synced
    written_ms: int = 0
    logs: list[LogState] = field(default_factory=list)


_log_fields = attrgetter(*(item.name for item in fields(LogState) if item.name not in ("name", "gaps")))
_checkpoint_fields = attrgetter(*(item.name for item in fields(Checkpoint) if item.name not in ("clean", "logs")))


def encode_log_state(state: LogState) -> bytes:
    """Return the state of one log as bytes."""
    name = state.name.encode()
    parts = [_LOG.pack(*_log_fields(state), len(name), len(state.gaps)), name]
    for gap in state.gaps:
        reason = _UNUSED if isinstance(gap, UnusedOffsets) else gap.reason.encode()
        parts += (_GAP.pack(gap.from_offset, gap.to_offset, gap.when_ms, len(reason)), reason)
    return b"".join(parts)


def encode_checkpoint(checkpoint: Checkpoint, logs: list[bytes]) -> bytes:
    """Return the content of a checkpoint file. `logs` has the encoded states; `checkpoint.logs` is ignored."""
    body = b"".join(logs)
    flags = _FLAG_CLEAN if checkpoint.clean else 0
    header = _HEADER.pack(_MAGIC, _FORMAT, flags, len(body), *_checkpoint_fields(checkpoint), len(logs))
    return b"".join((header, body, crc32c(body, crc32c(header)).to_bytes(_CRC_BYTES, "big")))


def parse_checkpoint(data: bytes, path: str) -> Checkpoint:
    """Decode a checkpoint; raises CorruptionError if it is damaged, DataDirectoryError if it has a newer format."""
    if len(data) < _HEADER.size + _CRC_BYTES:
        raise CorruptionError(
            path, 0, f"checkpoint of {len(data)} B; it must have at least {_HEADER.size + _CRC_BYTES} B"
        )
    magic, file_format, flags, length, *numbers, log_count = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise CorruptionError(path, 0, f"expected magic {_MAGIC!r}, got {magic!r}")
    end = _HEADER.size + length
    if len(data) < end + _CRC_BYTES:
        raise CorruptionError(path, 12, f"checkpoint of {len(data)} B; by its header it has {end + _CRC_BYTES} B")
    if crc32c(memoryview(data)[:end]) != int.from_bytes(data[end : end + _CRC_BYTES], "big"):
        raise CorruptionError(path, end, "the checkpoint's checksum is wrong")
    if file_format != _FORMAT or flags & ~_FLAG_CLEAN:
        raise DataDirectoryError(f"{path} has format {file_format}, flags {flags:#x}; this version reads {_FORMAT}")
    sequence, *numbers = numbers
    checkpoint = Checkpoint(sequence, bool(flags & _FLAG_CLEAN), *numbers)
    at = _HEADER.size
    try:
        for _ in range(log_count):
            state, at = _parse_log_state(data, at)
            checkpoint.logs.append(state)
    except (struct.error, UnicodeDecodeError) as error:
        raise CorruptionError(path, at, f"the state of a log can't be decoded: {error}") from None
    if at != end:
        raise CorruptionError(path, at, f"{log_count} logs don't fill the checkpoint's {end} B")
    return checkpoint


def _parse_log_state(data: bytes, at: int) -> tuple[LogState, int]:
    log_id, uuid, *numbers, name_length, gap_count = _LOG.unpack_from(data, at)
    at += _LOG.size
    name = data[at : at + name_length].decode()
    at += name_length
    state = LogState(log_id, name, uuid, *numbers)
    for _ in range(gap_count):
        from_offset, to_offset, when_ms, reason_length = _GAP.unpack_from(data, at)
        at += _GAP.size
        reason = data[at : at + reason_length]
        if reason == _UNUSED:
            state.gaps.append(UnusedOffsets(from_offset, to_offset, UNCLEAN_STOP, when_ms))
        else:
            state.gaps.append(Gap(from_offset, to_offset, reason.decode(), when_ms))
        at += reason_length
    return state, at


def are_of_backup(checkpoints: list[Checkpoint]) -> bool:
    """Return whether these are the checkpoints of a backup, or of a restored directory that wasn't opened since.

    Only a backup writes the same sequence number to both slots.
    """
    return len(checkpoints) > 1 and checkpoints[0].sequence == checkpoints[1].sequence


class CheckpointSlots:
    """The two checkpoint files. `write` may run in any thread, but only in one at a time."""

    def __init__(self, filesystem: FileSystem, directory: Path) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._paths = Layout(directory).checkpoints
        self._target = 0
        self._has_old = False  # one of the slots still has a checkpoint from before the open
        self.sequence = 0
        self.damaged: list[CorruptionError] = []
        self._unreadable: list[Path] = []

    def load(self) -> list[Checkpoint]:
        """Return the valid checkpoints, newest first; errors for the damaged ones are added to `damaged`.

        A file that the disk can't read counts as damaged. Its OSError is raised if no valid checkpoint remains, and so
        is any other OSError, such as that of a wrong owner.
        """
        self._has_old = True
        refused: OSError | None = None
        found: list[tuple[int, int, Checkpoint]] = []
        for slot, path in enumerate(self._paths):
            try:
                if (data := read_if_present(self._filesystem, path)) is not None:
                    checkpoint = parse_checkpoint(data, str(path))
                    found.append((checkpoint.sequence, slot, checkpoint))
            except CorruptionError as error:
                self.damaged.append(error)
            except OSError as error:
                if not is_disk_error(error):
                    raise
                refused = error
                self._unreadable.append(path)
                self.damaged.append(CorruptionError(str(path), 0, f"the disk can't read the file: {error.strerror}"))
        if refused is not None and not found:
            raise refused
        found.sort(reverse=True)
        if found:
            self.sequence = found[0][0]
            self._target = 1 - found[0][1]  # never overwrite the newest valid checkpoint
        return [checkpoint for _, _, checkpoint in found]

    def delete_unreadable(self) -> None:
        """Delete the slot that `load` couldn't read. Call it before changing any file to match the other slot.

        The slot may be the newer one, and must not return after that. Nor can it be overwritten in place, because the
        kernel reads a block before it writes a part of it.
        """
        while self._unreadable:
            delete_file(self._filesystem, self._unreadable.pop())

    def write(self, checkpoint: Checkpoint, logs: list[bytes]) -> None:
        """Write and sync a checkpoint to the older slot; write the first one after `load` to both slots."""
        if self._has_old:
            self._sync_newest()
            self._write_slot(checkpoint, logs)
        self._write_slot(checkpoint, logs)
        self._has_old = False

    def _sync_newest(self) -> None:
        """Sync the newest slot before the other is overwritten, because a killed process may have left it unsynced."""
        if self.sequence:
            with opened(self._filesystem, self._paths[1 - self._target], write=True) as fd:
                self._filesystem.fdatasync(fd)

    def _write_slot(self, checkpoint: Checkpoint, logs: list[bytes]) -> None:
        """Overwrite the older slot, with the next sequence number."""
        checkpoint.sequence = self.sequence + 1
        data = encode_checkpoint(checkpoint, logs)
        path = self._paths[self._target]
        create = not self._filesystem.exists(path)
        with opened(self._filesystem, path, write=True, create=create) as fd:
            self._filesystem.pwrite(fd, data, 0)
            self._filesystem.fdatasync(fd)
        if create:
            self._filesystem.sync_dir(self._directory)
        self.sequence += 1
        self._target = 1 - self._target
