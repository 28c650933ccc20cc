"""Find the offset at which a message begins when the messages before it are deleted.

Each message names one exact position: the last that its writer knew. If several nodes write at once, that position may
be among the deleted messages. Then a later message names one that isn't, and the records up to there are counted back.
"""

from collections.abc import Iterable, Sequence

from highway.storage import Gap

from .format import Entry, Position, decode_entry
from .link import Link

_READ_MESSAGES = 16  # each node has one message on its way, so the position is mostly named within so many


async def position_before(
    link: Link, stream: str, first: int, known: Iterable[Position], gaps: Sequence[Gap]
) -> Position | None:
    """Return the position before message `first`, or before the oldest one if that is deleted as well.

    `known` are further exact positions. Returns None if none of them and no message tells. Raises StorageError.
    """
    ends = {position.sequence: position.offset for position in known}
    entries: list[Entry] = []  # from `first` on
    while first - 1 not in ends:
        messages = await link.read(stream, _READ_MESSAGES, seq=first + len(entries))
        if not messages:
            return None
        if messages[0].sequence != first + len(entries):  # retention has gone on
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
    """Return the offset before consecutive messages that end at offset `end`."""
    skipped = {gap.to_offset: gap.from_offset for gap in gaps}
    offset = end
    for entry in reversed(entries):
        if entry.last_ms:  # migrated records have their offset, and may be a repetition
            offset = entry.floor
        elif entry.records:
            offset = skipped.get(offset, offset) - entry.records
    return offset
