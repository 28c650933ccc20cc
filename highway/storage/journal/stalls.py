"""Notice a disk that doesn't finish a write or a sync of the journal. Only the loop thread uses this module."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from .journal import Journal

STALL_S: Final = 1.0
# A wait counts as an outage only after this time, because a sync can take seconds on an SD card or a busy disk.
OUTAGE_S: Final = 10.0

_logger: Final = logging.getLogger(__name__)


class StallWatch:
    """Reports how long the journal has been waiting for the disk that holds `directory`."""

    def __init__(self, journal: Journal, directory: Path, monotonic: Callable[[], float]) -> None:
        self._journal = journal
        self._directory = directory
        self._monotonic = monotonic
        self._outage_began: float | None = None  # set while a logged outage lasts

    def _waited_s(self) -> float:
        since = self._journal.busy_since
        return 0.0 if since is None else self._monotonic() - since

    @property
    def is_stalled(self) -> bool:
        return self._waited_s() >= STALL_S

    @property
    def outage(self) -> str:
        waited_s = self._waited_s()
        return f"the disk of {self._directory} has not responded for {waited_s:.0f} s" if waited_s >= OUTAGE_S else ""

    def log_changes(self) -> None:
        """Log the start and the end of an outage. Call this about once a second."""
        outage, began = self.outage, self._outage_began
        if outage and began is None:
            self._outage_began = self._monotonic() - self._waited_s()
            _logger.error("publishers have to wait: %s; check the disk and the kernel's log", outage)
        elif not outage and began is not None:
            self._outage_began = None
            _logger.warning("the disk of %s responds again after %.0f s", self._directory, self._monotonic() - began)
