"""Carrying the records of stopped logs forward in the journal.

A stopped log can't write its segments, so it needs the journal from its first record that isn't durable in a segment.
As the other logs keep appending, the journal would fill the disk. The entries of the stopped log are therefore copied
to the end of the journal, so that the old files can be recycled. The entries are read from the journal, because after a
failed segment sync it has the only reliable copy.

Only the loop thread uses this module.
"""

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from highway.errors import CorruptionError
from highway.foundations.coroutines import answer_to
from highway.storage.core import Core
from highway.storage.journal.format import BlockEntry, RecordsEntry, decode_entries, encode_block, encode_records_head
from highway.storage.journal.reader import scan_journal
from highway.storage.log.log import Log

from .checkpoint import Checkpoint

_logger = logging.getLogger(__name__)


async def carry_forward(core: Core, logs: Sequence[Log]) -> None:
    """Copy the entries that stopped logs still need to the end of the journal.

    The entries must all be synced. After an error, the original entries stay in use.
    """
    committer = core.committer
    position, frame = committer.frame_of(min(log.tail.undurable_entry for log in logs))
    start = Checkpoint(journal_position=position, journal_frame=frame)
    start.durable_frame = committer.frame_of(committer.synced + 1)[1]
    durable_ends = {log.log_id: log.state(clean=False).durable_end for log in logs}
    ends = {log: log.log_end_offset for log in logs}
    try:
        entries = await core.pool.call(partial(_read_entries, core, start, durable_ends))
    except (OSError, CorruptionError) as error:
        _logger.warning("the journal grows, because the records of stopped logs can't be read: %s", error)
        return
    if committer.fault is not None or committer.stalled:
        return
    # Skip logs that got new records during the read. The entries of each log are handed over as one item, so they
    # survive a crash together or not at all.
    unchanged = [log for log in logs if log.log_end_offset == ends[log] and entries[log.log_id]]
    carried = {log: committer.hand_over(entries[log.log_id]) for log in unchanged}
    if await answer_to(committer.when_synced) is None:
        for log, entry in carried.items():
            log.tail.undurable_entry = entry


def _read_entries(core: Core, start: Checkpoint, durable_ends: Mapping[int, int]) -> dict[int, list[bytes]]:
    """Return the encoded entries that each log needs: its records after the durable ones, and copies of blocks."""
    scan = scan_journal(core.filesystem, core.layout.journal, start)
    # Frames from `durable_frame` on aren't synced yet and may be incomplete, so only an earlier loss is damage.
    if any(lost.first < start.durable_frame for lost in scan.lost):
        raise scan.damaged[0]
    scan.damaged.clear()
    found: dict[int, dict[bytes, int]] = {log_id: {} for log_id in durable_ends}  # each entry once, with its offset
    for frame, body in scan.read_frames():
        for entry in decode_entries(body, str(frame.path)):
            if isinstance(entry, BlockEntry) and entry.log_id in found:
                found[entry.log_id][encode_block(entry)] = -1
            elif isinstance(entry, RecordsEntry) and entry.log_id in found:
                log_id, batch = entry
                if batch.end_offset > durable_ends[log_id]:
                    found[log_id][encode_records_head(log_id, batch) + batch.data] = batch.base_offset
    if scan.damaged:
        raise scan.damaged[0]
    return {log_id: sorted(offsets, key=offsets.__getitem__) for log_id, offsets in found.items()}
