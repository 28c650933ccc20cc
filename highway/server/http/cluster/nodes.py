"""What the other nodes of a cluster add to the status and to the dashboard. Owner: the event loop."""

import asyncio
import heapq
import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from operator import itemgetter
from typing import Any, TypedDict

from highway.broker.core import Core
from highway.errors import StorageError
from highway.server.health import ordered_nodes
from highway.server.health.finding import HealthFinding
from highway.server.health.findings import Health
from highway.server.health.kinds import ProblemKind
from highway.server.http.lists.client_ranks import Question, Ranks
from highway.server.http.measurements.drops import joined_drops
from highway.server.http.measurements.sampler import COUNTERS, HISTORY_INTERVAL, INTERVAL_S, MAX_READERS, Sampler
from highway.server.reloader import Reloader
from highway.storage import Cluster
from highway.tasks import stop_tasks

from .device_clients import QUESTIONS

_SUMMED = ("clients_connected", "sessions", "subscriptions", "backlog_bytes", "connections", "at_risk_bytes")
_ANSWER_S = 2.0
_ALL_S = 10.0  # replaces _ANSWER_S if a request fails without a node's answer
_ARRIVAL_S = 0.5  # a handover that takes longer is stuck; a busy cluster always has some younger ones
# The time at the end of a health problem's text. It differs between nodes, so it is ignored when removing duplicates.
_TIME_IN_TEXT = re.compile(r"(?: for \d+ s| is from \S+)$")


async def ask_others(cluster: Cluster, name: str, argument: object, seconds: float) -> tuple[dict[str, Any], list[str]]:
    """Call a handler on all other nodes; return the results by node, and an error text for each failed call."""
    answers, silent = {}, []

    async def ask(node: str) -> None:
        try:
            answers[node] = await cluster.call(node, name, argument, seconds)
        except StorageError as error:
            silent.append(str(error))

    await asyncio.gather(*map(ask, cluster.others()))
    return answers, silent


class SessionState(TypedDict):
    """The nodes that one node knows, and whether that node may lack sessions in memory. See `all_sessions.py`."""

    nodes: list[str]
    are_moving: bool


def session_state(core: Core) -> SessionState:
    """Return the state of this node."""
    cluster, peers = core.storage.cluster, core.peers
    assert cluster is not None
    are_moving = peers.has_unloaded_sessions or peers.is_rebalancing or bool(cluster.released_clients(_ARRIVAL_S))
    return {"nodes": sorted([core.storage.node, *cluster.others()]), "are_moving": are_moving}


class NodeSampler(Sampler):
    """A `Sampler` for a cluster node, which adds the figures of the other nodes to its own."""

    def __init__(self, cluster: Cluster, reloader: Reloader, health: Health, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(reloader.broker, reloader, health, loop)
        self._cluster = cluster
        self._others = OtherNodes(cluster)
        self._counting: asyncio.Task[None] | None = None

    def start(self) -> None:
        counting = partial(self._others.keep_counting, HISTORY_INTERVAL * INTERVAL_S)
        self._counting = self._broker.core.tasks.keep("counters of the nodes", counting)
        self._cluster.handlers |= {"counters": self._own_counters, "overview": self._own_overview}
        self._cluster.handlers |= {name: partial(answer, self._broker) for name, answer in QUESTIONS.items()}
        self._cluster.handlers["client_ranks"] = self._own_ranks
        super().start()

    async def close(self) -> None:
        await super().close()
        await stop_tasks(self._counting)

    async def _own_counters(self, _: None) -> dict[str, Any]:
        core = self._broker.core
        return {name: getattr(core.counters, name) for name in COUNTERS} | {"sessions": session_state(core)}

    async def _own_overview(self, _: None) -> dict[str, Any]:
        return await self._compute_state() | {"ordered_groups": ordered_nodes.report_of(self._broker)}

    def _compare(self, overviews: dict[str, Any]) -> Iterable[HealthFinding]:
        reports = {node: overview["ordered_groups"] for node, overview in overviews.items()}
        reports[self._broker.core.storage.node] = ordered_nodes.report_of(self._broker)
        return ordered_nodes.findings(reports, self.health.describe_node)

    async def _own_ranks(self, question: Question) -> dict[str, Ranks]:
        return {"ranks": await self.client_ranks.first(question)}

    async def of_all_nodes(self, own: dict[str, Any]) -> dict[str, Any]:
        return await self._others.add_to(own, MAX_READERS, self._compare)

    async def ask_nodes(
        self, question: str, argument: object = None, *, needs_all: bool = False
    ) -> list[tuple[str, Any]]:
        if argument == []:  # no names
            return []
        answers, silent = await ask_others(self._cluster, question, argument, _ALL_S if needs_all else _ANSWER_S)
        if silent and needs_all:  # otherwise the status reports them
            raise StorageError(silent[0], "try again later")
        return [item for answer in answers.values() for item in answer.items()]

    def _counted(self, name: str) -> int:
        return super()._counted(name) + self._others.counted[name]


class OtherNodes:
    """The figures of the other nodes."""

    def __init__(self, cluster: Cluster) -> None:
        # The other nodes' message counts since this node first asked. They never decrease.
        self.counted: Counter[str] = Counter()
        self._cluster = cluster
        self._last: dict[str, dict[str, int]] = {}  # the counters of each node

    async def keep_counting(self, interval_s: float) -> None:
        """Update `counted`. Never returns."""
        while True:
            self._count((await ask_others(self._cluster, "counters", None, _ANSWER_S))[0])
            await asyncio.sleep(interval_s)

    def _count(self, answers: dict[str, Any]) -> None:
        for node, counters in answers.items():
            last = self._last.setdefault(node, {name: counters[name] for name in COUNTERS})
            for name in COUNTERS:
                new = max(0, counters[name] - last[name])  # answers may overtake each other
                last[name] += new
                self.counted[name] += new

    async def add_to(
        self,
        own: dict[str, Any],
        max_readers: int,
        compare: Callable[[dict[str, Any]], Iterable[HealthFinding]] = lambda _: (),
    ) -> dict[str, Any]:
        """Merge this node's status or overview with those of the other nodes, in which `compare` may find problems."""
        answers, silent = await ask_others(self._cluster, "overview", None, _ANSWER_S)
        self._count(answers)
        nodes = [own, *answers.values()]
        joined = own | {name: sum(node[name] for node in nodes) for name in _SUMMED if name in own}
        joined |= {name: own[name] + self.counted[name] for name in COUNTERS}
        joined["nodes"] = len(nodes)
        joined["counting"] = any(node["counting"] for node in nodes)
        missing = [
            HealthFinding(ProblemKind.MISSING_FIGURES, f"Figures are missing: {why}").as_json() for why in silent
        ]
        joined["attention"] = [*_distinct_problems(nodes), *(one.as_json() for one in compare(answers)), *missing]
        if "readers" in own:
            readers = [reader for node in nodes for reader in node["readers"]]
            joined["readers"] = heapq.nlargest(max_readers, readers, key=itemgetter("lag"))
            joined["dropped"] = joined_drops(row for node in nodes for row in node.get("dropped", ()))
            joined["logs"] = _with_all_readers(own["logs"], nodes)
        return joined


def _distinct_problems(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return each problem once, in the words of the first node that has it; errors first."""
    items: dict[str, dict[str, Any]] = {}
    for node in nodes:
        for item in node["attention"]:
            problem = "outage" if item["kind"] == "outage" else _TIME_IN_TEXT.sub("", item["text"])
            items.setdefault(problem, item)
    return sorted(items.values(), key=lambda item: item["level"] != "error")


def _with_all_readers(logs: list[dict[str, Any]], nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    readers = {log["log"]: Counter(live=0, catchup=0) for log in logs}
    for node in nodes:
        for log in node["logs"]:
            if log["log"] in readers:
                readers[log["log"]].update(live=log["live"], catchup=log["catchup"])
    return [{**log, **readers[log["log"]]} for log in logs]
