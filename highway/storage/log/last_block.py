"""Protection of the last block of an active segment.

Frames follow each other without padding, so the first write after a checkpoint changes a block with durable frames, and
a power cut may destroy that block. Before this write, the block's durable bytes are therefore copied to the journal and
synced. Padding would be simpler, but a quiet log would then take 4 KiB for each message.

Only the loop thread uses this module.
"""

from functools import partial

from highway.foundations.coroutines import answer_to
from highway.storage.core import Core
from highway.storage.journal.format import BlockEntry, block_start, encode_block
from highway.storage.segment.segment import Segment


async def copy_last_block(core: Core, log_id: int, segment: Segment, durable_length: int) -> bool:
    """Copy the durable bytes of the last block to the journal; return whether the block may be written now."""
    committer = core.committer
    position = block_start(durable_length)
    length = durable_length - position
    if not length:
        return True
    try:
        data = await core.pool.call(partial(segment.pread, length, position))
    except OSError:
        return False
    if len(data) < length or committer.stalled or not committer.can_write:
        return False
    committer.hand_over([encode_block(BlockEntry(log_id, segment.base_offset, position, data))])
    return await answer_to(committer.when_synced) is None
