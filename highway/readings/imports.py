"""The records that `highway import readings` adds to a history log. `highway/storage/FORMAT.md` has the format.

An imported block has no messages from which it could be written again, so marks and `Coverage` don't apply to it. Its
readings are valid as soon as it is stored, until a later `Replacement` on its topic supersedes them. A reader therefore
needs two passes. First it passes each record to `Imports.note`. Then it rereads the records in `Imports.offsets`, a
range that is empty if there are no imports.
"""

import struct
from collections import defaultdict
from typing import NamedTuple

from .blocks import Block, UnreadableBlockError, head_of
from .runs import Run
from .selection import NO_END, Period

# A history record's first byte gives its kind. An ordinary block starts with its version, and a mark with `[`.
_BLOCK = b"I"
_REPLACEMENT = b"R"
SIGNPOST = b"S"
# Each append of imported records ends with a signpost record on this topic, so that a lookup in the topic index shows
# whether a history has imports.
SIGNPOST_TOPIC = b"$log/import"

FILE_ID_BYTES = 8
_BODY_AT = 1 + FILE_ID_BYTES
_PERIOD = struct.Struct(">QQ")


class Replacement(NamedTuple):
    """Supersedes earlier imports of one topic: the readings in a period, and all readings from one file.

    The period alone isn't enough, because a wrong time zone or date format may have put some readings outside it.
    """

    file_id: bytes
    period: Period

    def encode(self) -> bytes:
        return _REPLACEMENT + self.file_id + _PERIOD.pack(*self.period)

    @classmethod
    def decode(cls, payload: bytes) -> Replacement:
        return cls(file_id_of(payload), Period(*_PERIOD.unpack(payload[_BODY_AT:])))

    def spared(self, file_id: bytes, run: Run) -> list[Run]:
        """Return the parts of `run`, imported earlier from `file_id`, that this replacement doesn't supersede."""
        if file_id == self.file_id:
            return []
        parts = run.within(0, self.period.from_ms), run.within(self.period.until_ms, NO_END)
        return [part for part in parts if part.times]


def imported_block(file_id: bytes, block: bytes) -> bytes:
    """Return the payload of the history record that stores `block`, imported from the file `file_id`."""
    return _BLOCK + file_id + block


def is_import(payload: bytes) -> bool:
    """Return whether a history record was written by an import."""
    return payload.startswith((_BLOCK, _REPLACEMENT, SIGNPOST))


def file_id_of(payload: bytes) -> bytes:
    """Return the id of the source file of an imported block or a replacement."""
    return payload[1:_BODY_AT]


def block_in(payload: bytes) -> bytes:
    """Return the ordinary block within an imported block."""
    return payload[_BODY_AT:]


def imported_readings(payload: bytes) -> int:
    """Return the number of readings in an imported block, and 0 for any other record."""
    return head_of(block_in(payload)).readings if payload.startswith(_BLOCK) else 0


def check_record(payload: bytes) -> None:
    """Raise UnreadableBlockError unless a payload is an imported block or a replacement."""
    if payload.startswith(_BLOCK):
        Block(block_in(payload))
    elif not payload.startswith(_REPLACEMENT) or len(payload) != _BODY_AT + _PERIOD.size:
        raise UnreadableBlockError("a record is neither an imported block nor a replacement")


class Imports:
    """Collects the imported blocks and replacements of one history log, for a reader of one period."""

    def __init__(self, period: Period) -> None:
        self._period = period
        # (offset, replacement) pairs for each topic.
        self._replacements: defaultdict[bytes, list[tuple[int, Replacement]]] = defaultdict(list)
        self.offsets = range(0)  # the range of history offsets that contains all imported blocks within the period

    def note(self, offset: int, topic: bytes, payload: bytes) -> None:
        """Register a history record.

        Records may come in any order. Raises UnreadableBlockError for an unknown format.
        """
        if payload.startswith(_REPLACEMENT):
            self._replacements[topic].append((offset, Replacement.decode(payload)))
        elif payload.startswith(_BLOCK):
            head = head_of(block_in(payload))
            if self._period.overlaps(head.first_ms, head.last_ms):
                known = self.offsets or range(offset, offset)
                self.offsets = range(min(known.start, offset), max(known.stop, offset + 1))

    def runs_in(self, offset: int, topic: bytes, payload: bytes, within: Period | None = None) -> list[Run]:
        """Return a record's imported readings that no replacement supersedes. Call `note` for all records first.

        `within` narrows the period. Raises UnreadableBlockError.
        """
        whole = Run.in_block(block_in(payload), within or self._period) if payload.startswith(_BLOCK) else None
        if whole is None:
            return []
        runs = [whole]
        for replaced_at, replacement in self._replacements.get(topic, ()):
            if replaced_at > offset:
                runs = [part for run in runs for part in replacement.spared(file_id_of(payload), run)]
        return runs
