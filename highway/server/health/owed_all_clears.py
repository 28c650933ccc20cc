"""Store which sinks were alerted to a broker's own problems, so that a restart doesn't lose the all-clears.

    O/alerted      JSON: [[all-clear text, sink, whether the alert was urgent], ...]
    O/alerted/<hash of the host and data directory>      the same for a cluster's node, whose id changes at each start

Unlike a receipt, this record suppresses no alert: a restart repeats the alerts for problems that remain.

Owner: the event loop.
"""

import hashlib
import json
import math
import os
from collections.abc import Sequence

from highway.broker.core import Core
from highway.foundations.stored_keys import HEALTH_RECEIPT
from highway.server.cluster.roster import KEEP_MS

from .other_nodes import ProblemsAtNodes
from .pending import RETURN_S
from .problems import HealthProblem, Listeners

_KEY = HEALTH_RECEIPT + b"alerted"  # without a NUL, so that it isn't taken for a receipt
_NODE_PREFIX = _KEY + b"/"
# Some problems show only when something is tried, such as a failing notification URL.
_SINCE_RESTART = "as far as the checks since the restart show"


class OwedAllClears:
    """Sends the all-clears for the alerts of earlier runs."""

    def __init__(self, core: Core, nodes: ProblemsAtNodes | None = None, place: str = "") -> None:
        """In a cluster, pass `nodes`, and this node's host and data directory as `place`."""
        self._core = core
        self._nodes = nodes
        self._key = _KEY
        if nodes is not None:
            self._key = _NODE_PREFIX + hashlib.sha256(os.fsencode(place)).hexdigest()[:16].encode()
        self._inherited_at: dict[bytes, float] = {}  # by the key of each node that has left
        self._first_check_at = math.inf
        rows = json.loads(core.storage.meta.get(self._key) or b"[]")
        # The alerts that this run has neither repeated nor cleared.
        self._earlier: dict[tuple[str, str], bool] = {
            (all_clear, sink): is_urgent for all_clear, sink, is_urgent in rows
        }

    def update(self, problems: Sequence[HealthProblem], listeners: Listeners, sender: str) -> None:
        """Send the all-clears that are due, and store the others. Call it with the open problems after each check."""
        own = {one.finding.all_clear: one for one in problems if not one.finding.kind.row.is_of_site}
        owed = {(all_clear, sink): urgent for all_clear, one in own.items() for sink, urgent in one.alerted.items()}
        now = self._core.clock.monotonic()
        self._first_check_at = min(self._first_check_at, now)
        for (all_clear, sink), is_urgent in list(self._earlier.items()):
            checked_s = now - self._first_check_at if self._nodes is None else self._nodes.absent_s(all_clear)
            if (all_clear, sink) in owed:  # `HealthProblems` has repeated the alert, and sends the all-clear
                del self._earlier[all_clear, sink]
            elif checked_s >= RETURN_S and all_clear not in own:
                del self._earlier[all_clear, sink]
                for listener in listeners.values():
                    if listener.name == sink:
                        listener.tell(f"{sender}: {all_clear}, {_SINCE_RESTART}", urgent=is_urgent)

        owed |= self._earlier
        rows = sorted([*key, is_urgent] for key, is_urgent in owed.items())
        self._store(self._key, json.dumps(rows).encode() if rows else None)
        if self._nodes is not None:
            moved = {all_clear for all_clear, one in own.items() if one.may_have_moved}
            self._nodes.ask(moved.union(all_clear for all_clear, _ in self._earlier))
            self._forget_absent_nodes(now)

    def _forget_absent_nodes(self, now: float) -> None:
        """Delete the records that this node has inherited a day ago. A node that has returned stores its record again."""
        storage = self._core.storage
        assert storage.cluster is not None
        keys = [key for key, _ in storage.cluster.shared_items(_NODE_PREFIX) if key != self._key and storage.keeps(key)]
        self._inherited_at = {key: self._inherited_at.get(key, now) for key in keys}
        for key, inherited_at in self._inherited_at.items():
            if now - inherited_at >= KEEP_MS / 1000:
                self._store(key, None)

    def _store(self, key: bytes, value: bytes | None) -> None:
        if value != self._core.storage.meta.get(key) and self._core.storage.fault is None:
            self._core.store([(key, value)])
