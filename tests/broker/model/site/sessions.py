"""Subscribers that come and go, and a group: each message is delivered, or its loss is reported."""

import math
from dataclasses import dataclass, field, replace

from tests.broker.model.site import layout
from tests.harness import packets5

SESSION_S = 10**6
QUOTA_EXCEEDED = 0x97
EVICTION = "the oldest offline sessions of user"
TOO_LARGE = "larger than the client accepts"


@dataclass(frozen=True)
class Profile:
    topic_filter: str
    qos: int = 1
    version: int = 5
    user: str | None = None
    is_persistent: bool = True
    no_local: bool = False
    retain_as_published: bool = False
    max_packet_bytes: int | None = None
    max_alias: int = 0
    window: int = 100


PROFILES = {
    "archive": Profile(layout.EVERYTHING, qos=2, user="plant", retain_as_published=True),
    "display": Profile("s/+/a", version=4, user="plant"),
    "valve": Profile("s/1/b"),
    "sensor-node": Profile(layout.EVERYTHING, no_local=True, max_packet_bytes=layout.SMALL_PACKET_BYTES, window=2),
    "flasher": Profile(layout.EVERYTHING, qos=2, max_packet_bytes=layout.SMALL_PACKET_BYTES, max_alias=3),
    layout.GUEST: Profile(layout.EVERYTHING, user="plant"),
    "clerk": Profile(layout.SHARE, window=2),
    "temp": Profile(layout.SHARE, is_persistent=False, max_packet_bytes=layout.SMALL_PACKET_BYTES, max_alias=3),
}


@dataclass(eq=False)
class Debts:
    """What the broker owes one session, or the group."""

    since: float = math.inf  # the moment from which on messages are owed; infinite if there may be no subscription
    not_before: int = 0  # no message from before this moment may come
    received: dict = field(default_factory=dict)  # the moment of each message's last arrival
    gaps: list = field(default_factory=list)


class Subscriber:
    def __init__(self, name, debts):
        self.name, self.profile, self.debts = name, PROFILES[name], debts
        self.is_worker = self.profile.topic_filter == layout.SHARE
        self.connection = None
        self.held = set()
        self.has_session = False  # None: a crash may have undone its beginning or its end
        self.subscribed_at = math.inf  # the moment of the first SUBACK in this session
        self.visited_at = 0  # the moment of the last connect or disconnect
        self.expires_from_ms = self.expires_by_ms = math.inf
        self.left_at_line = 0


class Sessions:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._group = Debts()
        self._named_at = math.inf
        self._subscribers = {
            name: Subscriber(name, self._group if profile.topic_filter == layout.SHARE else Debts())
            for name, profile in PROFILES.items()
        }

    @property
    def _expiry_ms(self):
        return min(SESSION_S * 1000, self._site.harness.settings.session_expiry_ms)

    # Steps.

    def subscriber_returns(self, name):
        """Connect unless the client is online, subscribe again, read everything, and check that nothing is missing."""
        subscriber = self._subscribers[name]
        self._notice_close(subscriber)
        if subscriber.connection or self._connect(subscriber):
            self._read(subscriber)

    def subscriber_leaves(self, name, how):
        """A client that loses its connection hasn't read what came since its last step."""
        subscriber = self._subscribers[name]
        self._notice_close(subscriber)
        if subscriber.connection:
            if how == "disconnect":
                self._read(subscriber)
            left_ms = self._site.now_ms
            subscriber.connection.close(how)
            self._left(subscriber, left_ms)

    def subscriber_publishes(self, name, topics):
        self.subscriber_returns(name)
        subscriber = self._subscribers[name]
        if subscriber.connection and subscriber.profile.version == 5 and name != layout.GUEST:
            messages = [self._records.new_message(topic, name) for topic in topics]
            self._site.parts["publishers"].send(subscriber.connection, messages)

    def name_group(self, how, is_named):
        site = self._site
        site.harness.settings = replace(
            site.harness.settings, named_groups={layout.SHARE.encode(): None} if is_named else {}
        )
        if not is_named:
            self._named_at = math.inf
            self._review_group()
        site.apply(how)
        if is_named:
            self._named_at = min(self._named_at, site.moment())
            self._review_group()

    # Sessions.

    def _connect(self, subscriber):
        """Return False if the broker has refused the client."""
        site, profile = self._site, subscriber.profile
        options = {"clean": not profile.is_persistent}
        if profile.version == 5:
            options = {"clean_start": not profile.is_persistent, "receive_maximum": profile.window}
            options |= {"session_expiry_interval": SESSION_S} if profile.is_persistent else {}
            options |= {"maximum_packet_size": profile.max_packet_bytes} if profile.max_packet_bytes else {}
            options |= {"topic_alias_maximum": profile.max_alias} if profile.max_alias else {}
        began_ms = site.now_ms
        connection = site.connect(
            subscriber.name, profile.version, username=profile.user, held=subscriber.held, **options
        )
        is_present, code = connection.connack
        self._check_presence(subscriber, began_ms, is_present=is_present)
        if not is_present:
            self._session_ended(subscriber)
        if code:
            assert site.is_at_max_sessions, f"refused: {subscriber.name}"
            return False
        subscriber.connection, subscriber.has_session, subscriber.visited_at = connection, True, site.moment()
        self._subscribe(subscriber)
        return True

    def _check_presence(self, subscriber, began_ms, *, is_present):
        """A session lasts until it expires or a logged eviction ends it, and its client learns of that."""
        site, name = self._site, subscriber.name
        if is_present:
            assert subscriber.has_session is not False, f"wrong Session Present: {name} had no session"
            assert began_ms < subscriber.expires_by_ms, f"wrong Session Present: the session of {name} has expired"
        elif subscriber.has_session:
            may_be_evicted = subscriber.profile.user and site.lines_with(EVICTION, subscriber.left_at_line)
            assert may_be_evicted or site.now_ms >= subscriber.expires_from_ms, f"session lost: {name}"

    def _session_ended(self, subscriber):
        subscriber.has_session, subscriber.subscribed_at = False, math.inf
        subscriber.held.clear()
        if subscriber.is_worker:
            self._review_group()
        else:
            subscriber.debts = Debts(not_before=self._site.moment())

    def _subscribe(self, subscriber):
        site, profile, connection = self._site, subscriber.profile, subscriber.connection
        options = profile.qos
        if profile.version == 5:
            flags = {"no_local": profile.no_local, "retain_as_published": profile.retain_as_published}
            options = packets5.option(profile.qos, retain_handling=2, **flags)
        is_granted = connection.subscribe(("$gap/#", 1), (profile.topic_filter, options))
        is_too_wide = subscriber.name == layout.GUEST and not (
            site.harness.plugins or site.harness.settings.acl_grants_wide
        )
        # A full disk refuses only a new subscription of a persistent session.
        may_be_refused = not site.is_writable and profile.is_persistent and subscriber.subscribed_at == math.inf
        assert is_granted != is_too_wide or (may_be_refused and not is_granted), f"wrong SUBACK: {subscriber.name}"
        if is_granted and site.is_writable and subscriber.subscribed_at == math.inf:
            subscriber.subscribed_at = site.moment()
            if subscriber.is_worker:
                self._review_group()
            else:
                subscriber.debts.since = subscriber.subscribed_at

    def _notice_close(self, subscriber):
        if subscriber.connection and not subscriber.connection.is_open:
            assert subscriber.connection.needs_disk, f"disconnected: {subscriber.name}"
            self._left(subscriber, self._site.now_ms)

    def _left(self, subscriber, earliest_ms):
        site = self._site
        subscriber.debts.gaps += subscriber.connection.gaps
        subscriber.connection, subscriber.visited_at, subscriber.left_at_line = None, site.moment(), site.line_count
        subscriber.expires_from_ms = earliest_ms + self._expiry_ms - 1000 * site.patience_s - 1
        subscriber.expires_by_ms = site.now_ms + self._expiry_ms + 1
        if not subscriber.profile.is_persistent:
            self._session_ended(subscriber)

    def _review_group(self):
        """The group lasts while it has a name, or a persistent member whose session can't expire."""
        can_expire = self._expiry_ms < SESSION_S * 1000
        since = min(self._named_at, math.inf if can_expire else self._subscribers["clerk"].subscribed_at)
        self._group.since = since if since == math.inf else min(since, self._group.since)

    def on_stopping(self):
        for subscriber in self._subscribers.values():
            self._notice_close(subscriber)
            if subscriber.connection:
                visited_at = subscriber.visited_at
                self._left(subscriber, self._site.now_ms)
                subscriber.visited_at = visited_at

    def on_started(self, has_crashed):
        site = self._site
        for subscriber in self._subscribers.values() if has_crashed else ():
            subscriber.expires_by_ms = site.now_ms + self._expiry_ms + 1  # the time may count from this start
            if subscriber.profile.is_persistent and subscriber.visited_at:
                subscriber.debts.not_before *= site.is_synced(subscriber.debts.not_before)
                self._doubt_session(subscriber)
        if has_crashed and not site.is_synced(self._group.since):
            self._named_at = math.inf if self._named_at == math.inf else site.moment()
            self._group.since = math.inf
        self._review_group()

    def _doubt_session(self, subscriber):
        """A crash may undo what a client did since the last sync."""
        site = self._site
        if not site.is_synced(subscriber.subscribed_at):
            subscriber.has_session, subscriber.subscribed_at = None, math.inf
            if not subscriber.is_worker:
                subscriber.debts.since = math.inf
        if not site.is_synced(subscriber.visited_at) and self._expiry_ms < SESSION_S * 1000:
            subscriber.expires_from_ms = 0  # the time may count from an earlier visit

    # Messages.

    def _read(self, subscriber):
        connection = subscriber.connection
        before = self._site.moment()
        for packet in connection.read():
            self._check_packet(subscriber, packet)
        subscriber.debts.gaps += connection.gaps
        connection.gaps.clear()
        may_wait = not self._site.is_writable and subscriber.profile.qos == 2  # its packet ids can't be stored
        may_wait |= subscriber.is_worker and self._site.may_groups_wait
        others = [one for one in self._subscribers.values() if one.debts is subscriber.debts and one is not subscriber]
        if connection.is_open and not may_wait and not any(one.connection for one in others):
            self._check_complete(subscriber, before)

    def _is_for(self, subscriber, message):
        profile = subscriber.profile
        is_own = profile.no_local and message.publisher == subscriber.name
        is_hidden = subscriber.name == layout.GUEST and not layout.matches(layout.GUEST_FILTER, message.topic)
        return layout.matches(profile.topic_filter, message.topic) and not is_own and not is_hidden

    def _check_packet(self, subscriber, packet):
        site, profile, debts = self._site, subscriber.profile, subscriber.debts
        message = self._records.message_in(packet)
        what = f"{subscriber.name} got {message}"
        assert packet.topic == message.topic, f"wrong topic: {what} on {packet.topic}"
        assert self._is_for(subscriber, message), f"unexpected: {what}"
        if profile.version == 4 and packet.retain:
            return  # MQTT 3 has no Retain Handling
        assert packet.retain == (profile.retain_as_published and message.retain), f"wrong RETAIN: {what}"
        assert message.moment > debts.not_before or not message.is_acknowledged, f"too old: {what}"
        if len(message.records) > 1:
            pass  # its publisher has sent it again, after the first copy was gone
        elif message in debts.received:
            assert packet.dup or debts.received[message] < site.crashed_at, f"repeated: {what}"
        elif not subscriber.is_worker:
            newer = [one for one in debts.received if one.topic == message.topic and len(one.records) == 1]
            assert all(one.moment < message.moment for one in newer), f"order of a topic: {what}"
        debts.received[message] = site.moment()

    def _check_complete(self, subscriber, before):
        debts = subscriber.debts
        for message in self._records.acknowledged(subscriber.profile.topic_filter):
            is_owed = debts.since < message.moment < before and self._is_for(subscriber, message)
            if is_owed and message not in debts.received and not self._is_excused(subscriber, message):
                assert not self._records.is_in_log(message.record), f"missing: {subscriber.name} did not get {message}"
                assert self._is_reported(subscriber, message.record), f"not reported: {subscriber.name} lacks {message}"

    def _is_excused(self, subscriber, message):
        if message.may_be_lost or self._records.may_be_compacted(message.record):
            return True  # `Simulation` checks the notices after a crash
        takers = [one for one in self._subscribers.values() if one.debts is subscriber.debts]
        small = {one.name for one in takers if not message.fits(one.profile.max_packet_bytes)}
        return bool(small) and any(line.about["client"] in small for line in self._site.lines_with(TOO_LARGE))

    def _is_reported(self, subscriber, record):
        if any(gap.covers(record) for gap in subscriber.debts.gaps):
            return True
        # A group's notice ends with the session of the member that had it, but the operator sees the loss.
        return subscriber.is_worker and self._site.reports.covers(layout.SHARE, record.log, record.offset)

    def on_balance(self):
        for name, subscriber in self._subscribers.items():
            if subscriber.visited_at or (name == "temp" and self._group.since < math.inf):
                self.subscriber_returns(name)
                self.subscriber_leaves(name, "disconnect")
