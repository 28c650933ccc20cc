"""Store how long the health problems have lasted whose alerts aren't due yet, so that short runs add up.

Otherwise, a broker that is switched off every two minutes would never report a bridge that must fail for three. Only
the time in which the broker ran counts. A problem that has become due is removed, so its delay starts again at the next
start: a modem that needs a minute after each boot causes no alert.

    O/pending      JSON: {all-clear text: `_Pending`}

Owner: the event loop.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

from highway.broker.core import Core
from highway.foundations.stored_keys import HEALTH_RECEIPT

_KEY = HEALTH_RECEIPT + b"pending"  # without a NUL, so that it isn't taken for a receipt
# A problem of an earlier run is over if no check finds it for this long. After a start, the disk forecast and a sink's
# default timeout each take a minute.
RETURN_S = 120.0
# To save writes, the durations are stored again only after this share of the run so far. A power cut loses no more.
_UNSTORED_SHARE = 0.2


class _Pending(NamedTuple):
    lasted_s: float
    absent_s: float = 0.0  # how long the broker has run since the end of the last run that had the problem


class PendingProblems:
    """The stored durations of one broker's problems, keyed by their all-clear texts."""

    def __init__(self, core: Core, check_interval_s: float) -> None:
        self._core = core
        self._check_interval_s = check_interval_s
        self._started_at = self._stored_at = core.clock.monotonic()
        rows = json.loads(core.storage.meta.get(_KEY) or b"{}")
        self._stored = {all_clear: _Pending(*row) for all_clear, row in rows.items()}
        self._awaited = dict(self._stored)  # the problems of earlier runs that this run hasn't found yet

    def take_earlier_s(self, all_clear: str) -> float:
        """Return how long a newly found problem has lasted in earlier runs. Later calls return 0."""
        earlier = self._awaited.pop(all_clear, None)
        # Count the time from the last check to this one as a usual interval, or runs with one check would add nothing.
        return 0.0 if earlier is None else earlier.lasted_s + self._check_interval_s

    def store(self, lasted_s: Mapping[str, float]) -> None:
        """Store the durations of the problems that are pending now. Call it after each health check."""
        now = self._core.clock.monotonic()
        run_s = now - self._started_at
        pending = {all_clear: _Pending(seconds) for all_clear, seconds in lasted_s.items()}
        for all_clear, earlier in list(self._awaited.items()):
            absent_s = earlier.absent_s + run_s
            if absent_s < RETURN_S:
                pending[all_clear] = earlier._replace(absent_s=absent_s)
            else:
                del self._awaited[all_clear]

        has_ended = not self._stored.keys() <= pending.keys()
        is_stale = pending != self._stored and now - self._stored_at >= _UNSTORED_SHARE * run_s
        if (has_ended or is_stale) and self._core.storage.fault is None:
            self._core.store([(_KEY, json.dumps(pending).encode() if pending else None)])
            self._stored = pending
            self._stored_at = now
