"""Run the health checks, and send health alerts through alarm sinks and bridges. Owner: the event loop."""

import asyncio
import socket
from collections.abc import Callable, Hashable
from functools import partial

from highway.errors import StorageError
from highway.server.reloader import Reloader
from highway.tasks import Regular
lazy from highway.bridge.bridge import Bridge

from .finding import HealthFinding
from .findings import Health
from .gateway_reports import GatewayReports
from .other_nodes import ProblemsAtNodes
from .owed_all_clears import OwedAllClears
from .pending import PendingProblems
from .problems import AlertListener, HealthProblems
from .receipts import Receipts

LOOK_S = 5.0  # interval between health checks, each of which scans all logs


class HealthWatch:
    """Checks the broker's health periodically, if there is a sink to notify, or a bridge that forwards problems."""

    def __init__(self, reloader: Reloader, health: Health, problems: HealthProblems) -> None:
        self._health = health
        self._reloader = reloader
        self._problems = problems
        self._core = reloader.broker.core
        self._receipts = Receipts(self._core)
        cluster = self._core.storage.cluster
        # The nodes of a cluster share their stored state, but each node has its own problems.
        self._pending = PendingProblems(self._core, LOOK_S) if cluster is None else None
        self._nodes = None if cluster is None else ProblemsAtNodes(self._core.clock, cluster, self._findings_for_nodes)
        self._owed = OwedAllClears(self._core, self._nodes, health.place)
        # Whether the lease has lasted between the last two checks. False at first, for problems from before a rejoin.
        self._has_kept_lease = False
        self._lapses = 0
        self._is_in_charge: bool | None = None  # whether this node reported site-wide problems at the last check
        self._looks: Regular | None = None
        self._reports: GatewayReports | None = None  # None unless this node runs a bridge that forwards the problems
        # Alerts name their sender, because several brokers may notify the same person.
        host, node = socket.gethostname(), self._core.storage.node
        self._sender = f"{host}, node {node}" if node else host

    def start(self) -> None:
        """Start the periodic checks. Call it when the sinks are configured."""
        loop = asyncio.get_running_loop()
        self._looks = self._core.tasks.every(
            loop, "look for troubles", LOOK_S, self._look, first_in_s=0, is_aligned=True
        )
        storage = self._core.storage
        storage.on_fault = partial(self._note_fault, storage.on_fault)

    def _note_fault(self, earlier_hook: Callable[[StorageError], None], error: StorageError) -> None:
        """Run a health check at once if the broker has become read-only."""
        earlier_hook(error)
        if self._looks is not None and self._core.storage.fault is not None:
            self._looks.call_in(0)

    def close(self) -> None:
        """Run a last check, because a health problem may be why the broker stops. Call it before closing the sinks."""
        if self._looks is not None:
            self._looks.call_now()
            self._looks.cancel()
            self._looks = None

    def _findings_for_nodes(self) -> list[HealthFinding] | None:
        return self._health.to_notify() if self._looks is not None and self._has_lease() else None

    def _has_lease(self) -> bool:
        cluster = self._core.storage.cluster
        return cluster is None or cluster.has_lease

    def _look(self) -> None:
        reloader = self._reloader
        self._follow_lease()
        # Include a sink's settings in its key, so that a changed sink counts as a new listener. A reload may have given
        # the sink different recipients.
        listeners: dict[Hashable, AlertListener] = {
            (name, repr(urls.section)): urls for name, urls in reloader.bridges.urls.items() if urls.notifies_of_alarms
        }
        bridges = [one for one in reloader.bridges.by_name.values() if isinstance(one, Bridge) and one.sends_health]
        if not bridges:
            self._reports = None
        if not bridges and not listeners:
            return
        self._follow_leader()
        found = self._health.to_notify()
        now = self._core.clock.monotonic()
        if self._nodes is not None:
            self._problems.update(found, listeners, now, self._sender, absent_s=self._nodes.absent_s)
        elif self._pending is not None:
            self._problems.update(found, listeners, now, self._sender, self._pending.take_earlier_s)
            self._pending.store(self._problems.pending_s(now))
        self._owed.update(self._problems.open, listeners, self._sender)
        if bridges:
            self._reports = self._reports or GatewayReports(now)
            self._reports.update(self._problems.open, bridges, now)

    def _follow_lease(self) -> None:
        had_kept_lease, lapses = self._has_kept_lease, self._reloader.bridges.lapses
        self._has_kept_lease, self._lapses = self._has_lease() and lapses == self._lapses, lapses
        if not (had_kept_lease and self._has_kept_lease):  # the last check may have found a sink that was stopping
            self._problems.give_up_work()

    def _follow_leader(self) -> None:
        cluster = self._core.storage.cluster
        # Also require the lease. A node without it is cut off from the cluster, and another node may be the leader by
        # now.
        is_in_charge = cluster is None or (cluster.leads and cluster.has_lease)
        if is_in_charge == self._is_in_charge:
            return
        self._is_in_charge = is_in_charge
        if is_in_charge:
            self._problems.take_charge(self._receipts.load(), self._receipts.store)
        else:
            self._problems.give_up_charge()
