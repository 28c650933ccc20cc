"""Store which sinks have delivered a site-wide health alert, so that a restart or another node doesn't repeat it.

    O/ NUL <name of the kind> NUL <subject>      JSON: [problem's start, {sink: its last alert}], as commit times
    O/+ NUL ...                                  the same, for the kinds in `_NEWER_KINDS`

Owner: the event loop.
"""

import json
from collections.abc import Iterator

from highway.broker.core import Core
from highway.foundations.stored_keys import HEALTH_RECEIPT

from .finding import HealthFinding
from .kinds import ProblemKind
from .problems import HealthProblem

_PREFIX = HEALTH_RECEIPT + b"\0"  # with the NUL, a cluster lists the keys without a scan
# In data format 8, these kinds are stored under a prefix of their own.
_NEWER_KINDS = {ProblemKind.FULL_STORE, ProblemKind.UNREADABLE_MESSAGE, ProblemKind.CLIENT_RELAY_SKIPPED}
_NEWER_PREFIX = HEALTH_RECEIPT + b"+\0"


class Receipts:
    """Stores the deliveries of health alerts. Monotonic times are stored as commit times, which survive a restart."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def load(self) -> Iterator[HealthProblem]:
        """Yield the stored health problems that await their all-clear. Their findings have no text."""
        meta = self._core.storage.meta
        for key, value in [*meta.items(_PREFIX), *meta.items(_NEWER_PREFIX)]:
            _, kind, subject = key.decode().split("\0", 2)
            if kind not in ProblemKind.__members__:
                continue  # a later release has stored it
            began_ms, delivered_ms = json.loads(value)
            delivered = {sink: self._monotonic(commit_ms) for sink, commit_ms in delivered_ms.items()}
            yield HealthProblem(
                HealthFinding(ProblemKind[kind], "", subject), self._monotonic(began_ms), delivered=delivered
            )

    def store(self, problem: HealthProblem) -> None:
        """Store which sinks have delivered the alert for a health problem. If none has, delete the key."""
        prefix = _NEWER_PREFIX if problem.finding.kind in _NEWER_KINDS else _PREFIX
        key = prefix + f"{problem.finding.kind.name}\0{problem.finding.subject}".encode()
        delivered_ms = {sink: self._commit_ms(monotonic) for sink, monotonic in problem.delivered.items()}
        value = json.dumps([self._commit_ms(problem.began_at), delivered_ms]).encode()
        self._core.store([(key, value if delivered_ms else None)])

    def _monotonic(self, commit_ms: int) -> float:
        return self._core.clock.monotonic() - self._core.time.age_ms(commit_ms) / 1000

    def _commit_ms(self, monotonic: float) -> int:
        return self._core.time.now_ms() - round((self._core.clock.monotonic() - monotonic) * 1000)
