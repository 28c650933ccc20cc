"""Record when a third-party broker's message is kept from another one, for the health list; see `extensions.via`.

    J/r NUL <bridge>      JSON: [the bridge's revision, commit time of a skip]
    J/r NUL               the same, for all third-party bridges that connect to this broker as clients

The record is stored, because a gateway may be switched off before anybody looks. Owner: the event loop.
"""

import json

from highway.foundations.stored_keys import RECENT_LOSS

from .core import Core
from .recent_losses import RECENT_MS

_PREFIX = RECENT_LOSS + b"r\0"
_PRECISION_MS = 60_000  # a flood of skipped messages causes one write in this time


class SkippedRelays:
    """The skips of one of this broker's bridges. Without `bridge`, they are those of its clients."""

    def __init__(self, core: Core, bridge: str = "", revision: str = "") -> None:
        """`revision` stands for the bridge's settings. A skip under other settings doesn't count."""
        self._core = core
        self._key = _PREFIX + bridge.encode()
        self._revision = revision

    def note(self) -> None:
        """Record a skip at the current time."""
        if self.last_ms(_PRECISION_MS) is None and self._core.storage.fault is None:
            row = [self._revision, self._core.time.now_ms()]
            self._core.store([(self._key, json.dumps(row).encode())])

    def last_ms(self, max_age_ms: int = RECENT_MS) -> int | None:
        """Return the commit time of the last skip; None if there was none within `max_age_ms`."""
        value = self._core.storage.meta.get(self._key)
        if value is None:
            return None
        revision, skipped_ms = json.loads(value)
        is_recent = self._core.time.age_ms(skipped_ms) < max_age_ms
        return skipped_ms if is_recent and revision == self._revision else None

    def forget(self) -> None:
        """Delete the record, because its cause may be gone."""
        if self.last_ms() is not None:
            self._core.store([(self._key, None)])
