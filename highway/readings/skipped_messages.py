"""Record the bad messages that a reader has skipped, for the health list. `bad_messages` decides which those are.

    J/s NUL <reader>      JSON: the members of `Skipped`

The record is no `Part` of `broker.recent_losses`, because a new part would be a new format.

Owner: the event loop.
"""

import json
import logging
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.recent_losses import RECENT_MS
from highway.foundations.log_lines import about
from highway.foundations.stored_keys import RECENT_LOSS

from .bad_messages import BadMessage

logger = logging.getLogger("highway.server")

_PREFIX = RECENT_LOSS + b"s\0"
# A reader meets its last messages again after a crash or a failed write. This many are recognised, and not counted twice.
_REMEMBERED = 20


class Skipped(NamedTuple):
    """What one reader has skipped. The count restarts after a day without a bad message."""

    messages: int
    last_ms: int  # on the commit clock
    latest: list[BadMessage]  # the oldest first


def record_skipped(core: Core, reader: str, bad: Sequence[BadMessage]) -> None:
    """Store and log that `reader`, such as `sink archive`, skips some messages. Raises StorageError.

    Call this before storing the position that passes them.
    """
    if not bad:
        return
    key = _PREFIX + reader.encode()
    earlier = _if_recent(core, core.storage.meta.get(key)) or Skipped(0, 0, [])
    new = [message for message in bad if message not in earlier.latest]
    if not new:
        return
    skipped = Skipped(earlier.messages + len(new), core.time.now_ms(), [*earlier.latest, *new][-_REMEMBERED:])
    core.storage.put([(key, json.dumps(skipped).encode())])
    for log, offset, reason in new:
        logger.warning("%s: unreadable message skipped: offset %d: %s", reader, offset, reason, extra=about(log=log))


def recently_skipped(core: Core) -> Iterator[tuple[str, Skipped]]:
    """Yield each reader that has skipped a message in the last day, with its record."""
    for key, value in sorted(core.storage.meta.items(_PREFIX)):
        if (skipped := _if_recent(core, value)) is not None:
            yield key.removeprefix(_PREFIX).decode(), skipped


def _if_recent(core: Core, stored: bytes | None) -> Skipped | None:
    if stored is None:
        return None
    messages, last_ms, latest = json.loads(stored)
    if core.time.age_ms(last_ms) >= RECENT_MS:
        return None
    return Skipped(messages, last_ms, [BadMessage(*members) for members in latest])
