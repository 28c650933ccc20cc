"""The broker: creates its parts, connects them, and does what is due at regular intervals.

It uses no sockets and no files itself.
"""

import logging
from collections.abc import Iterable

from highway.clock import Clock
from highway.storage import Durability, Engine

from .access.authentication import Authenticator, Identity
from .cluster.node import parts_for
from .connections.incoming_packets import handle_last_packets
from .connections.registry import Client, Registry
from .core import Core, Puts, serve
from .delivery.groups.group import Group
from .delivery.live_messages import deliver_live
from .delivery.pending_messages import deliver_pending
from .logs.feed import FeedCallbacks, messages_between
from .logs.removed_logs import RemovedLogs
from .logs.router import Router
from .logs.topic_logs import Logs
from .operations.topic_entry_reload import change_entries, remove_empty_logs
from .publishing.dispatcher import Dispatcher
from .publishing.wills import Wills
from .sessions.link import Link
from .sessions.stored_format import cautious_puts, warning
from .settings import BrokerSettings
from .sys_topics import sys_messages
from .turns import TURN_S, Scheduler

logger = logging.getLogger("highway.broker")

EXPIRY_INTERVAL_S = 30.0
# Interval at which changed positions are stored. After a crash, a QoS 1 subscriber gets the messages of at most this
# time again.
POSITIONS_INTERVAL_S = 1.0
# Positions in one log that are stored per interval, on average, although they have only passed messages for others.
IDLE_POSITIONS = 200


class Broker:
    """One broker with one storage engine."""

    def __init__(
        self,
        settings: BrokerSettings,
        storage: Engine,
        scheduler: Scheduler,
        clock: Clock,
        authenticator: Authenticator,
        generation: str = "0",
        *,
        begins_generation: bool = False,
    ) -> None:
        """Create a broker, and load its sessions and retained messages.

        `generation` is the name of the first generation, see `generations`.
        """
        parts = parts_for(storage)
        core = self.core = Core(settings, storage, scheduler, clock, deliver_pending, generation, peers=parts.peers)
        if begins_generation:
            core.generations.begin(RemovedLogs(core).last_ms)  # before any message; wills may be published at once
        self._started = clock.monotonic()
        if lost := warning(storage.report.lost_state, shown=1000):
            logger.error(lost)
            core.store(cautious_puts(storage.meta, storage.report.lost_state))
        deliver = FeedCallbacks(  # the router and the dispatcher are created after the logs
            routes=lambda topic_names: self.router.routes(topic_names),  # noqa: PLW0108  looked up at the call
            resolve=lambda routes: self.router.resolve(routes),  # noqa: PLW0108  likewise
            retain=lambda feed, batch: self.dispatcher.retain(feed, batch),  # noqa: PLW0108  likewise
            route=lambda feed, batch: deliver_live(feed, batch, self.router),
        )
        self.logs = Logs(core, deliver, parts.feed_type)
        self._rounds = 0  # in which positions were stored
        self.router: Router = Router(core, self.logs)
        self.dispatcher: Dispatcher = Dispatcher(core, self.router, parts.retained_type)
        wills = Wills(core, self.dispatcher)
        self.sessions = Registry(core, self.router, self.dispatcher, wills, authenticator, parts.group_type)
        self._awaited = parts.start(self.sessions)
        # Remove all empty logs before clients connect, because a crash may have restored removed logs.
        remove_empty_logs(self.sessions, at_once=True)
        change_entries(self.sessions)
        self._timers = [
            scheduler.call_later(EXPIRY_INTERVAL_S, self._expire),
            scheduler.call_later(0, self._publish_sys),
            scheduler.call_later(POSITIONS_INTERVAL_S, self._store_positions),
        ]
        wills.start(self.sessions)

    @property
    def uptime_s(self) -> float:
        return self.core.clock.monotonic() - self._started

    def connect(self, link: Link, identity: Identity | None = None) -> Client:
        """Return the client of a new network connection; only a part of this process has an `identity` already."""
        return Client(self.sessions, link, identity or Identity())

    def reconfigure(self, settings: BrokerSettings) -> None:
        """Apply new settings without disconnecting clients that are still allowed.

        The logs of its entries must be open. Most limits are read from the settings when they are used, so they apply
        at once or to the next connection. A changed delay applies only to new logs.
        """
        before, self.core.settings = self.core.settings, settings
        if before.entries != settings.entries:
            change_entries(self.sessions)
        if (before.max_topic_bytes, before.max_topic_levels) != (settings.max_topic_bytes, settings.max_topic_levels):
            self.router.clear()
        if before.acl != settings.acl:
            self.sessions.refresh_rights()

    def pause_publishers(self, clients: Iterable[Client]) -> None:
        """Stop reading from the `clients` that publish, while storage is behind."""
        if self.core.storage.is_behind:
            for client in clients:
                client.pause_publishing()

    def _store_positions(self) -> None:
        """Store the positions of sessions and groups that have moved."""
        self._rounds += 1
        for feed in self.logs.feeds.values():
            if feed.has_advanced and not self._rounds % (1 + len(feed.cursors) // IDLE_POSITIONS):
                feed.has_advanced = False
                for cursor in feed.cursors:
                    cursor.reader.session_or_group.dirty = True
        self._store_some([*self.sessions.clients.values(), *self.sessions.groups.values()])

    def _store_some(self, left: list[Client | Group]) -> None:
        """Store the positions of as many sessions and groups as fit into one turn of the event loop, then the others."""
        core = self.core
        puts: Puts = []
        end = core.clock.monotonic() + TURN_S
        while left and core.storage.fault is None:
            served = left.pop()
            owner = served.session if isinstance(served, Client) else served
            if owner is None or not owner.dirty:
                continue
            try:
                puts += owner.checkpoint()
            except Exception as error:  # noqa: BLE001  it is logged
                served.failed(error)
            if core.clock.monotonic() >= end:
                break
        core.store(puts, Durability.FAST)
        if left and core.storage.fault is None:
            self._timers[2] = core.scheduler.call_later(0, self._store_some, left)
        else:
            self._timers[2] = core.scheduler.call_later(POSITIONS_INTERVAL_S, self._store_positions)

    def _expire(self) -> None:
        self._timers[0] = self.core.scheduler.call_later(EXPIRY_INTERVAL_S, self._expire)
        self.sessions.expire()
        self._awaited.tidy()
        remove_empty_logs(self.sessions)

    def _publish_sys(self) -> None:
        core = self.core
        self._timers[1] = core.scheduler.call_later(core.settings.sys_interval_s, self._publish_sys)
        counters, feeds = core.counters, self.logs.feeds.values()
        groups = self.sessions.groups.values()
        members = (member for group in groups for member in group.members.values())
        counters.shared_subscriptions = sum(len(member.subscriptions) for member in members)
        counters.subscriptions = self.router.subscriptions - len(groups) + counters.shared_subscriptions
        counters.retained = len(core.retained)
        logs = [feed.log for feed in feeds]
        counters.stored_messages = sum(messages_between(log, log.log_start_offset, log.high_watermark) for log in logs)
        counters.stored_bytes = sum(log.stored_bytes for log in logs)
        now = core.clock.monotonic()
        for feed in feeds:
            feed.sample(now)
        self.dispatcher.publish_sys(sys_messages(counters, core.clock, self._started))

    def close(self) -> None:
        """Disconnect all clients and store their sessions. The caller closes the storage engine."""
        for timer in self._timers:
            timer.cancel()
        self._awaited.close()
        for client in list(self.sessions.clients.values()):
            serve(client, handle_last_packets, client)
        self.sessions.close()
