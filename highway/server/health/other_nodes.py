"""Ask the nodes of a cluster whether they find the problems for which this node owes an all-clear.

A restart or a lost lease moves a node's bridges, sinks, histories and clients to other nodes, so a problem that this
node no longer finds may have moved too.

Owner: the event loop.
"""

import math
from collections.abc import Callable, Collection, Iterable
from functools import partial

from highway.clock import Clock
from highway.storage import Cluster

from .finding import HealthFinding

_QUESTION = "health problems"


class ProblemsAtNodes:
    """Tracks for how long no node has found a problem. Problems are identified by their all-clear texts."""

    def __init__(self, clock: Clock, cluster: Cluster, find: Callable[[], Iterable[HealthFinding] | None]) -> None:
        """`find` returns this node's findings, or None while the node starts, stops or has no lease."""
        self._clock = clock
        self._cluster = cluster
        self._find = find
        self._nodes: set[str] = set()  # the other nodes at the last answer
        self._absent_since: dict[str, float] = {}  # since when exactly these nodes have denied each problem
        self._answered_at = -math.inf
        cluster.handlers[_QUESTION] = self._answer

    def ask(self, all_clears: Collection[str]) -> None:
        """Start asking all nodes about some problems. Call it at each health check."""
        if all_clears:
            note = partial(self._note, set(all_clears), self._clock.monotonic())
            self._cluster.collect(_QUESTION, list(all_clears), note)
        else:
            self._absent_since = {}

    def absent_s(self, all_clear: str) -> float:
        """Return for how long the answers have shown that no node has a problem."""
        return max(0.0, self._answered_at - self._absent_since.get(all_clear, math.inf))

    async def _answer(self, all_clears: list[str]) -> list[str] | None:
        found = self._find()
        return None if found is None else list({finding.all_clear for finding in found}.intersection(all_clears))

    def _note(self, asked: set[str], asked_at: float, answers: list[list[str] | None] | None) -> None:
        nodes = set(self._cluster.others())
        if nodes != self._nodes:  # a sink may have moved, and its failure takes time to show
            self._nodes, self._absent_since = nodes, {}
        if answers is None or None in answers:  # a node is silent, or can't check
            self._absent_since = {}
            return
        absent = asked.difference(*filter(None, answers))
        now = self._clock.monotonic()
        self._absent_since = {all_clear: self._absent_since.get(all_clear, now) for all_clear in absent}
        self._answered_at = asked_at
