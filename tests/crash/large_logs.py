"""Create data directories that hold gigabytes of messages but take little disk space, because the files are sparse.

`python -m tests.crash.large_logs DATA_DIRECTORY LOG...` adds small records to the journal and then exits without
closing. It prints how many seconds of processor time that took.
"""

import asyncio
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from highway.clock import SystemClock
from highway.storage import Durability, LogSettings, Storage
from highway.storage.checkpoint.checkpoint import CheckpointSlots, LogState, encode_log_state
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout
from highway.storage.segment.format import CODEC_NONE, SegmentHeader
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import Segment
from highway.storage.settings import StorageSettings
from tests.harness.records import encode_records

__all__ = ["APPENDED", "PAYLOAD_BYTES", "add_stored_logs"]

PAYLOAD_BYTES = 256 * 1024
RECORDS_A_FRAME = 4
APPENDED = 400_000  # single records: as many as a journal of 64 MiB holds between two checkpoints

_BLOCK = 4096


class SparseFileSystem(FileSystem):
    """Writes blocks of zeros as holes, which take no disk space."""

    def fdatasync(self, fd: int) -> None:
        """Do nothing, because a sync for each MiB of holes would make the setup slow."""

    def pwritev(self, fd: int, parts: Sequence[bytes], position: int) -> None:
        data = b"".join(parts)
        end = position + len(data)
        if self.size(fd) < end:
            self.truncate(fd, end)
        zeros = bytes(_BLOCK)
        for start in range(0, len(data), _BLOCK):
            block = data[start : start + _BLOCK]
            if block != zeros[: len(block)]:
                self.pwrite(fd, block, position + start)


def add_stored_logs(directory: Path, names: list[str], total_bytes: int, segment_bytes: int) -> int:
    """Add logs of together `total_bytes` to the data directory of a stopped broker; return the number of records in each.

    Record n of a log has the topic `<name>/bulk`. Its payload is n as 8 bytes, followed by zeros.
    """
    filesystem = SparseFileSystem()
    layout = Layout(directory)
    slots = CheckpointSlots(filesystem, directory)
    checkpoint = slots.load()[0]
    assert checkpoint.clean
    records = total_bytes // len(names) // PAYLOAD_BYTES // RECORDS_A_FRAME * RECORDS_A_FRAME
    first_id = max((state.log_id for state in checkpoint.logs), default=0) + 1
    states = list(checkpoint.logs)
    for log_id, name in enumerate(names, first_id):
        state = LogState(log_id, name, log_id.to_bytes(4, "big") + os.urandom(12), last_ms=checkpoint.written_ms)
        filesystem.mkdir(layout.log_directory(name, state.uuid))
        _write_segments(filesystem, layout, state, records, segment_bytes)
        states = [known for known in states if known.name != name] + [state]
    slots.write(checkpoint, [encode_log_state(state) for state in states])
    return records


def _write_segments(filesystem: FileSystem, layout: Layout, state: LogState, records: int, segment_bytes: int) -> None:
    topic, rest = f"{state.name}/bulk".encode(), bytes(PAYLOAD_BYTES - 8)
    directory = layout.log_directory(state.name, state.uuid)
    segment: Segment | None = None
    for offset in range(0, records, RECORDS_A_FRAME):
        if segment is None or segment.length >= segment_bytes:
            if segment is not None:
                segment.seal()
            segment = Segment.create(directory, filesystem, SegmentHeader(state.uuid, offset, state.last_ms, 1))
        payloads = [(offset + number).to_bytes(8, "big") + rest for number in range(RECORDS_A_FRAME)]
        data = encode_records([(topic, 1, 0, b"", payload) for payload in payloads])
        batch = RecordBatch(offset, RECORDS_A_FRAME, state.last_ms, state.last_ms, data, [topic])
        segment.append_frame(batch, 1, CODEC_NONE)
    assert segment is not None
    segment.sync()
    state.active_base, state.durable_length = segment.base_offset, segment.length
    state.durable_end = state.next_offset = segment.next_offset
    segment.close()


async def append_and_exit(directory: Path, names: list[str]) -> None:
    """Append single records without a checkpoint, then exit without closing the storage."""
    loop = asyncio.get_running_loop()
    logs = [LogSettings(name, Durability.BALANCED, retention_ms=None) for name in names]
    never = StorageSettings(
        checkpoint_interval_ms=3_600_000, checkpoint_bytes=1 << 40, memory_budget=1 << 42, reaper_interval_ms=3_600_000
    )
    storage = Storage.open(directory, logs, scheduler=loop, clock=SystemClock(), settings=never)
    opened = [storage.logs[name] for name in names]
    for number in range(APPENDED):
        log = opened[number % len(opened)]
        log.append([b"%s/small" % log.name.encode()], [1], [b""], [b"%d" % number])
        if number % 256 == 0:
            await asyncio.sleep(0)  # run the callbacks of the journal thread
    done = loop.create_future()
    storage.after(Durability.BALANCED, done.set_result)
    assert await done is None
    sys.stdout.write(f"{time.process_time()}\n")
    sys.stdout.flush()
    os._exit(9)


if __name__ == "__main__":
    asyncio.run(append_and_exit(Path(sys.argv[1]), sys.argv[2:]))
