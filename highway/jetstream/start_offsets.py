"""Find the first offset of a stream message whose predecessors have been deleted.

Each message has a reference point: the end of the log as its writer knew it. With concurrent writers, that point may
lie among the deleted messages. The search then finds a later reference point, and counts the records backwards from
there.
"""

from collections.abc import Iterable, Sequence

from highway.storage import Gap

from .format import Entry, Position, decode_entry
from .link import Link

_READ_MESSAGES = 16  # usually enough to find a reference point, because each node has only one message in flight


async def position_before(
    link: Link, stream: str, first: int, known: Iterable[Position], gaps: Sequence[Gap]
) -> Position | None:
    """Return the position just before stream message `first`, or before the oldest message if `first` is deleted.

    `known` are extra reference points. Return None if no reference point is usable. Raises StorageError.
    """
    ends = {position.sequence: position.offset for position in known}
    entries: list[Entry] = []  # the messages read so far, starting at `first`
    while first - 1 not in ends:
        messages = await link.read(stream, _READ_MESSAGES, seq=first + len(entries))
        if not messages:
            return None
        if messages[0].sequence != first + len(entries):  # retention has deleted more messages meanwhile
            first, entries = messages[0].sequence, []
        for message in messages:
            entry = decode_entry(message.data, f"{stream}, message {message.sequence}")
            entries.append(entry)
            ends.setdefault(*entry.after)
            for sequence in (entry.after.sequence, message.sequence):
                if first - 1 <= sequence <= message.sequence and sequence in ends:
                    return Position(first - 1, _count_back(ends[sequence], entries[: sequence - first + 1], gaps))
    return Position(first - 1, ends[first - 1])


def _count_back(end: int, entries: Sequence[Entry], gaps: Sequence[Gap]) -> int:
    """Return the offset at which consecutive `entries` start, given that they end at offset `end`."""
    skipped = {gap.to_offset: gap.from_offset for gap in gaps}
    offset = end
    for entry in reversed(entries):
        if entry.last_ms:  # migrated records may be duplicates, so use their stored offset instead of counting
            offset = entry.floor
        elif entry.records:
            offset = skipped.get(offset, offset) - entry.records
    return offset
