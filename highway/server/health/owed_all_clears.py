"""Store which sinks were alerted to a single broker's own problems, so that a restart doesn't lose the all-clears.

    O/alerted      JSON: [[all-clear text, sink, whether the alert was urgent], ...]

Unlike a receipt, this record suppresses no alert: a restart repeats the alerts for problems that remain.

Owner: the event loop.
"""

import json
import math
from collections.abc import Sequence

from highway.broker.core import Core
from highway.foundations.stored_keys import HEALTH_RECEIPT

from .pending import RETURN_S
from .problems import HealthProblem, Listeners

_KEY = HEALTH_RECEIPT + b"alerted"  # without a NUL, so that it isn't taken for a receipt
# Some problems show only when something is tried, such as a failing notification URL.
_SINCE_RESTART = "as far as the checks since the restart show"


class OwedAllClears:
    """Sends the all-clears for the alerts of earlier runs."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._first_check_at = math.inf
        rows = json.loads(core.storage.meta.get(_KEY) or b"[]")
        self._stored: dict[tuple[str, str], bool] = {
            (all_clear, sink): is_urgent for all_clear, sink, is_urgent in rows
        }
        self._earlier = dict(self._stored)  # the alerts that this run has neither repeated nor cleared

    def update(self, problems: Sequence[HealthProblem], listeners: Listeners, sender: str) -> None:
        """Send the all-clears that are due, and store the others. Call it with the open problems after each check."""
        own = {one.finding.all_clear: one for one in problems if not one.finding.kind.row.is_of_site}
        owed = {(all_clear, sink): urgent for all_clear, one in own.items() for sink, urgent in one.alerted.items()}
        now = self._core.clock.monotonic()
        self._first_check_at = min(self._first_check_at, now)
        has_checked = now - self._first_check_at >= RETURN_S
        for (all_clear, sink), is_urgent in list(self._earlier.items()):
            if (all_clear, sink) in owed:  # `HealthProblems` has repeated the alert, and sends the all-clear
                del self._earlier[all_clear, sink]
            elif has_checked and all_clear not in own:
                del self._earlier[all_clear, sink]
                for listener in listeners.values():
                    if listener.name == sink:
                        listener.tell(f"{sender}: {all_clear}, {_SINCE_RESTART}", urgent=is_urgent)

        owed |= self._earlier
        if owed != self._stored and self._core.storage.fault is None:
            rows = [[*key, is_urgent] for key, is_urgent in owed.items()]
            self._core.store([(_KEY, json.dumps(rows).encode() if rows else None)])
            self._stored = owed
