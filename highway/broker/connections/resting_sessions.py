"""Decide which offline sessions rest (see `sessions.resting`), and load them again.

Only the usual session of a sensor rests: it has ordinary subscriptions, and nothing in flight. At a start, such sessions
rest from the beginning, and the router gets their filters while clients are already served.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from highway.broker.delivery.groups.registry import Groups
from highway.broker.extensions.bridging import BridgeKind
from highway.broker.logs.feed import Feed
from highway.broker.logs.subscription import Subscription
from highway.broker.sessions.reader import ORDINARY
from highway.broker.sessions.resting import KEPT_FIELDS, StandIn, begin_rest, drop_fields, make_whole
from highway.broker.sessions.session import Session
from highway.broker.sessions.stored import encode_offsets, parse_row, subscription_key

from .loading import load_again, offline_since_ms

# With up to so many sessions, none rests: they take 140 MiB, and their clients connect faster.
MANY_SESSIONS = 20_000
REST_INTERVAL_S = 1.0
MAX_SUBSCRIPTIONS = 100  # of a resting session, which is loaded in one turn of the event loop

# Parsing all subscriptions would delay the start. No name can contain this, because JSON escapes its quotes.
_ORDINARY_ROW = b'"source":""'
# Backlogs need only the QoS and the start of a subscription, so those without a start share these.
_BY_QOS = tuple(Subscription(b"", b"", qos) for qos in range(3))


class RestingSessions:
    """Lets the offline sessions of a large fleet rest."""

    def __init__(self, sessions: Mapping[str, Session], groups: Groups) -> None:
        self._sessions = sessions
        self._groups = groups
        self._core, self._router = groups.core, groups.router
        self._offered: list[Session] = []
        self._has_begun = False
        self._is_enabled = not self._core.peers.may_take_sessions
        self._restore = self._make_whole  # one bound method for all stand-ins

    def close(self) -> None:
        self._is_enabled = False

    # The start.

    def load(self) -> dict[str, Session]:
        """Return the stored sessions that rest, by client id."""
        core, meta = self._core, self._core.storage.meta
        stored = list(meta.items(b"s/")) if self._is_enabled else []
        if len(stored) <= MANY_SESSIONS:
            return {}
        unusual = {key[2:-3] for kind in (b"o/", b"q/") for key, _ in meta.items(kind)}
        topic_filters, feeds = self._stored_filters(unusual), self._stored_feeds(unusual)
        stand_ins = []
        for key, value in stored:
            client, row = key[2:], parse_row(value)
            if client in unusual or "subscriptions" in row:  # the second is an earlier format
                continue
            session = Session.__new__(Session)
            session.core, session.router, session.client_id = core, self._router, client.decode()
            session.owner, session.expiry_ms = row.get("owner"), row["expiry_ms"]
            session.since_ms = offline_since_ms(core, row)
            session.link, session.version, session._user = None, 0, None  # noqa: SLF001  in place of its constructor
            stand_in = StandIn(session, self._restore, topic_filters[client], feeds[client])
            begin_rest(stand_in)
            stand_ins.append(stand_in)
        self._router.add_later(self._route_all(stand_ins))
        return {stand_in.session.client_id: stand_in.session for stand_in in stand_ins}

    def _stored_filters(self, unusual: set[bytes]) -> Mapping[bytes, tuple[bytes, ...]]:
        """Return the filters of each client. Add those to `unusual` whose subscriptions don't let them rest."""
        found: defaultdict[bytes, tuple[bytes, ...]] = defaultdict(tuple)
        for key, value in self._core.storage.meta.items(b"u/"):
            client, _, name = key[2:].partition(b"\0")
            earlier = found[client]
            if len(earlier) >= MAX_SUBSCRIPTIONS or _ORDINARY_ROW not in value:
                unusual.add(client)
            else:
                found[client] = (*earlier, name)
        return found

    def _stored_feeds(self, unusual: set[bytes]) -> Mapping[bytes, tuple[Feed, ...]]:
        """Return the logs in which each client has a position; otherwise like `_stored_filters`."""
        feeds = {name.encode(): feed for name, feed in self._router.logs.feeds.items()}
        found: defaultdict[bytes, tuple[Feed, ...]] = defaultdict(tuple)
        for key, _ in self._core.storage.meta.items(b"p/"):
            client, log, source = key[2:].split(b"\0", 2)
            feed = feeds.get(log)
            if feed is None or source != ORDINARY:
                continue
            if feed.all_cursors is None:
                found[client] += (feed,)
            else:
                unusual.add(client)
        return found

    def _route_all(self, stand_ins: list[StandIn]) -> Iterator[None]:
        while stand_ins:
            stand_in = stand_ins.pop()
            if stand_in.session.stand_in is stand_in:  # otherwise it was loaded in the meantime
                self._route_stored(stand_in)
            yield None

    def _route_stored(self, stand_in: StandIn) -> None:
        meta, session = self._core.storage.meta, stand_in.session
        for name in stand_in.topic_filters:
            row = parse_row(meta.get(subscription_key(session.client_id, name)))
            if row.get("paused_at") is not None or row["retained_owed"]:
                make_whole(session)
                return
            self._router.subscribers(name).offline[stand_in] = _reduced(row["qos"], row["since"])

    # Resting.

    def offer(self, session: Session) -> None:
        """Let a session rest soon, if it is offline then. Not at once, because the caller still uses its parts."""
        if len(self._sessions) <= MANY_SESSIONS or not self._is_enabled:
            return
        if not self._offered:
            self._core.scheduler.call_later(REST_INTERVAL_S, self._rest_offered)
        self._offered += [session] if self._has_begun else self._sessions.values()
        self._has_begun = True

    def _rest_offered(self) -> None:
        offered, self._offered = self._offered, []
        if self._core.storage.fault is not None:
            self._has_begun = False  # none can rest now, so the next offer includes all
            return
        self._core.for_each(offered, self._rest, lambda: None)

    def _rest(self, session: Session) -> None:
        is_current = self._is_enabled and self._sessions.get(session.client_id) is session
        if not is_current or not _may_rest(session) or not self._store(session):
            return
        reader, filters = session.subscriptions.readers[ORDINARY], self._router.filters
        names = tuple([filters[name].topic_filter for name in reader.subscriptions])  # equal, but in memory anyway
        stand_in = StandIn(session, self._restore, names, tuple(reader.cursors))
        for name, subscription in reader.subscriptions.items():
            filters[name].replace(reader, stand_in, _reduced(subscription.qos, subscription.since))
        reader.cursors.clear()  # breaks the reference cycles
        drop_fields(session)
        begin_rest(stand_in)

    def _store(self, session: Session) -> bool:
        """Bring the stored state of a session up to date; return False if the disk doesn't allow that."""
        storage, reader = self._core.storage, session.subscriptions.readers[ORDINARY]
        if storage.fault is not None:
            return False
        puts = [session.put(), *session.subscriptions.puts(reader.subscriptions)]
        puts += [(reader.key(feed), encode_offsets(cursor.next_offset)) for feed, cursor in reader.cursors.items()]
        changed = [(key, value) for key, value in puts if storage.meta.get(key) != value]
        self._core.store(changed)
        return all(storage.meta.get(key) == value for key, value in changed)

    def _make_whole(self, stand_in: StandIn) -> None:
        session = stand_in.session
        kept = {name: getattr(session, name) for name in KEPT_FIELDS}
        positions = {feed: stand_in.position_in(feed) for feed in stand_in.feeds}
        load_again(session, self._groups, stand_in.topic_filters, positions)
        for name, value in kept.items():
            setattr(session, name, value)
        for topic_filter in stand_in.topic_filters:
            self._router.filters[topic_filter].offline.pop(stand_in, None)
        self.offer(session)


def _may_rest(session: Session) -> bool:
    if session.link is not None or session.stand_in is not None or session.bridge is not BridgeKind.NONE:
        return False
    if session.inflight or session.inflight.stored or session.received or session.resend_waits:
        return False
    subscriptions = session.subscriptions
    if not session.persistent or subscriptions.groups or subscriptions.snapshots or len(subscriptions.readers) > 1:
        return False
    reader = subscriptions.readers[ORDINARY]
    if reader.paused or len(reader.subscriptions) > MAX_SUBSCRIPTIONS:
        return False
    return all(feed.all_cursors is None for feed in reader.cursors)  # the log of a single topic must know its cursors


def _reduced(qos: int, since: dict[str, int]) -> Subscription:
    return Subscription(b"", b"", qos, since=since) if since else _BY_QOS[qos]
