"""A log's *lead*: by how much its readings are dated after they were stored, as forecasts are.

A log is indexed by commit time, so a search for a period begins earlier by the lead. `history/lead_watch.py` measures
it. A search also reads all that is not measured yet, so a missing or outdated key costs only time.

    key: LEAD, the name of the entry's log      value: JSON [checksum of the time keys, the members of `Lead`]
"""

import json
import zlib
from typing import NamedTuple

from highway.descriptions import Description, entry_of
from highway.foundations.stored_keys import LEAD
from highway.storage import KeyValues

from .borrowed_keys import borrowed_keys
from .marks import time_keys_of

# How far the clock of a device or gateway may be ahead. Local time without a zone is up to 14 hours ahead.
CLOCK_LEAD_MS = 86_400_000


class Lead(NamedTuple):
    """The largest lead among the messages and history blocks that were stored before a Unix time."""

    measured_until_ms: int = 1 << 63
    lead_ms: int = CLOCK_LEAD_MS
    seen_ms: int = 0  # the last commit time with at least half that lead

    def first_commit_ms(self, from_ms: int, now_ms: int) -> int:
        """Return the commit time from which to search for readings dated `from_ms` or later.

        For a time in the future, the lead counts from now, because a forecast has been stored already.
        """
        return max(0, min(min(from_ms, now_ms) - self.lead_ms, self.measured_until_ms))


def has_timestamps(description: Description) -> bool:
    """Return whether any reading of a log may be dated by its payload."""
    return bool(description.time_field or description.earlier) or description.borrows_time_keys


def read_lead(state: KeyValues, log: str, description: Description, now_ms: int) -> Lead:
    """Return a log's lead. A stored one is void after an edit of the time keys, or if the clock was set back."""
    if not has_timestamps(description):
        return Lead()
    checksum, *members = json.loads(state.get(lead_key(log)) or b"[null]")
    lead = Lead(*members[: len(Lead._fields)])
    is_valid = checksum == _checksum(description) and lead.measured_until_ms <= now_ms
    return lead if is_valid else Lead(0)


def lead_key(log: str) -> bytes:
    """Return the key of a log's lead. The logs of a `per_topic` entry share one."""
    return LEAD + entry_of(log).encode()


def encode_lead(lead: Lead, description: Description) -> bytes:
    """Return the value to store for a lead that was measured with `description`."""
    return json.dumps([_checksum(description), *lead]).encode()


def _checksum(description: Description) -> int:
    return zlib.crc32(json.dumps([time_keys_of(description), borrowed_keys(description).checksum]).encode())
