"""Find the first offset of a stream message whose predecessors have been deleted.

Each stream message has a reference point in its header, such as "after stream message 70, the log ended at offset
5,000". Counting forwards from there is impossible if message 71 is deleted. The search then finds a later reference
point, and counts the records backwards.
"""

from collections.abc import Iterable, Sequence

from highway.storage import Gap

from .format import Entry, Position, decode_entry
from .link import Link

# How many stream messages `position_before` fetches at once. In a cluster of five nodes, the search usually needs about
# five messages, because each node has only one write in flight.
_READ_MESSAGES = 16


async def position_before(
    link: Link, stream: str, first: int, known: Iterable[Position], gaps: Sequence[Gap]
) -> Position | None:
    """Return the position just before the stream message with sequence number `first`.

    If that message is deleted, use the oldest remaining message. The offset is calculated from a position in `known` or
    in a message's header. Return None if there is no usable position. Raises StorageError.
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
        # Only migrated entries have `last_ms`. `highway migrate` may have stored such an entry twice, which would make
        # the count wrong. Take the start offset from the entry's header instead.
        if entry.last_ms:
            offset = entry.floor
        elif entry.records:
            offset = skipped.get(offset, offset) - entry.records
    return offset
