"""Resume a gateway's subscriptions at its bookmarks, and issue new bookmarks: see `extensions.bookmarks`."""

import secrets
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from functools import partial

from highway.broker.core import Core
from highway.broker.extensions.ages import CLOCK, clock_ms
from highway.broker.extensions.bookmarks import (
    BOOKMARK,
    MAX_BOOKMARK_CHARS,
    MAX_VISIT_CHARS,
    REFUSED,
    VISIT,
    VISITED,
    Bookmark,
    Signer,
    values_of,
)
from highway.broker.logs.feed import Feed, gaps_between
from highway.broker.logs.losses import is_reported
from highway.broker.logs.subscription import Subscription
from highway.broker.lookups import let_others_run
from highway.broker.sessions import positions
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.session import Session
from highway.broker.special_topics import GAP_TOPICS
from highway.errors import OffsetNotFoundError, StorageError
from highway.foundations.coroutines import answer_to
from highway.foundations.stored_keys import BOOKMARK_SECRET
from highway.mqtt import Properties, ReasonCode, SubackPacket, SubscribePacket
from highway.mqtt.topics import intersection, matches
from highway.storage import RETENTION, Gap, Log, RecordBatch

# A bookmark names this many of the broker's latest generations (one per start). The restore of an older backup can be
# detected only by the bookmark's time.
NAMED_GENERATIONS = 4
MAX_BOOKMARKS = 100  # per SUBSCRIBE
_STRANGER = "-"  # the visit name for a client that sends no VISIT property


def is_foreign(session: Session | None, connect: Properties) -> bool:
    """Return whether another client has used a gateway's session since the gateway's last connection."""
    if session is None or not session.visit:
        return False
    for value in values_of(connect, VISITED):
        broker, *names = value.split(" ")
        if broker == session.core.generation:
            return session.visit not in names
    return False


def note_visit(session: Session, connect: Properties) -> None:
    """Record which client uses a session from now on."""
    visit = connect.first_user_property(VISIT) or _STRANGER
    session.note_visit(visit[:MAX_VISIT_CHARS])


def _secret(core: Core) -> bytes:
    secret = core.storage.meta.get(BOOKMARK_SECRET)
    if secret is None:
        secret = secrets.token_bytes(32)
        core.store([(BOOKMARK_SECRET, secret)])
    return secret


class Resumption:
    """The bookmarks of one SUBSCRIBE and of its SUBACK."""

    def __init__(self, recipient: Recipient, packet: SubscribePacket, *, accepts_anonymous: bool) -> None:
        self._accepts_anonymous = accepts_anonymous
        self._recipient = recipient
        self._session = session = recipient.session
        self._reader = session.subscriptions.ordinary
        self._packet = packet
        self._signer = Signer(_secret(session.core))
        # These three are keyed by subscribed filter. A part is the intersection of that filter with a bookmark's
        # filter. `_owed` has the offsets at which each part continues.
        self._owed: dict[bytes, dict[bytes, dict[Feed, int]]] = {}
        self._known: dict[bytes, list[bytes]] = {}  # the parts whose retained messages the gateway already has
        self._removed: dict[bytes, list[tuple[str, Gap]]] = {}  # (log name, gap) for messages in removed logs
        self._has_refused = False
        if packet.properties.first_user_property(VISIT):
            note_visit(session, packet.properties)

    async def look_up(self, topic_filter: bytes) -> None:
        """Find the bookmarked offsets for a new subscription. Raises StorageError if a log can't be read now."""
        if topic_filter in self._reader.subscriptions:
            return
        parts = self._owed[topic_filter] = {}
        texts = values_of(self._packet.properties, BOOKMARK)
        self._has_refused |= len(texts) > MAX_BOOKMARKS
        for bookmark in map(self._signer.read, texts[:MAX_BOOKMARKS]):
            if bookmark is None or not self._owns(bookmark):
                self._has_refused = True
                continue
            marked = bookmark.topic_filter.encode()
            part = intersection(marked, topic_filter)
            if part is not None and bookmark.has_retained:
                self._known.setdefault(topic_filter, []).append(part)
            # If the session still has the bookmarked subscription, its own position applies instead.
            if part is not None and marked not in self._reader.subscriptions:
                offsets = parts.setdefault(part, {})
                for feed, offset in (await self._offsets_of(bookmark, part)).items():
                    offsets[feed] = min(offset, offsets.get(feed, offset))
                self._removed.setdefault(topic_filter, []).extend(self._removed_since(bookmark, part))

    def _owns(self, bookmark: Bookmark) -> bool:
        """Return whether the client may continue the session that a bookmark came from: see `connections.admission`."""
        return bookmark.owner == self._session.owner or (bookmark.owner is None and not self._accepts_anonymous)

    def known_parts(self, topic_filter: bytes) -> list[bytes]:
        """Return the parts of a new filter whose retained messages the gateway already has."""
        return self._known.get(topic_filter, [])

    def _removed_since(self, bookmark: Bookmark, topic_filter: bytes) -> Iterator[tuple[str, Gap]]:
        """Yield (log name, gap) for the messages after a bookmark that were in logs which have been removed."""
        removed = self._reader.logs.removed
        self._has_refused |= removed.forgotten_ms >= bookmark.time_ms
        for one in removed.since(bookmark.time_ms):
            if matches(topic_filter, one.topic_name):
                start = max(one.origin, bookmark.offsets.get(self._signer.alias(one.log), 0))
                if start < one.end:
                    yield one.log, Gap(start, one.end, RETENTION, 0)

    async def _offsets_of(self, bookmark: Bookmark, topic_filter: bytes) -> dict[Feed, int]:
        """Return a bookmark's offsets in the logs of a filter, including logs that were created after the bookmark."""
        await let_others_run()
        logs = self._reader.logs
        then = Subscription(topic_filter, topic_filter, 0, begun_ms=bookmark.time_ms)
        offsets = logs.starts(then)
        known_ms = min(bookmark.time_ms, self._session.core.generations.last_ms_of(bookmark.generations))
        for feed in logs.read_by(then):
            offset = bookmark.offsets.get(self._signer.alias(feed.log.name))
            if offset is not None:
                offset = await _end_of_older(feed.log, min(offset, feed.subscription_start), known_ms)
                offsets[feed] = max(offset, feed.origin) if feed.topic_name else offset
        return offsets

    def begin(self, subscription: Subscription, starts: Mapping[Feed, int]) -> list[bytes]:
        """Add a subscription like `positions.begin`, but start bookmarked topics at their bookmarks."""
        reader, parts = self._reader, self._owed.get(subscription.name, {})
        for log, gap in self._removed.get(subscription.name, ()):
            reader.note_gap(log, gap)
        changed: list[bytes] = []
        # Subscribe to each bookmarked part temporarily. When these subscriptions end, the real subscription inherits
        # their topics' positions.
        passing: list[Subscription] = []
        try:
            for part, offsets in parts.items():
                readable = self._report_deleted(offsets)
                owed = {feed: readable[feed] for feed in starts if feed in readable}
                if part == subscription.name:
                    starts = {**starts, **owed}
                elif part not in reader.subscriptions:
                    passing.append(Subscription(part, part, subscription.qos, begun_ms=subscription.begun_ms))
                    changed += positions.begin(reader, passing[-1], owed)
            changed += positions.begin(reader, subscription, starts)
        finally:
            changed += positions.end(reader, passing)
        return changed

    def _report_deleted(self, offsets: Mapping[Feed, int]) -> dict[Feed, int]:
        """Report the gaps that retention has left after `offsets`; return the first readable offset in each log.

        A cursor wouldn't report these gaps, because no session was waiting for the messages when they were deleted.
        """
        for feed, offset in offsets.items():
            start = feed.log.log_start_offset
            for gap in gaps_between(feed.log, offset, start) if offset < start else ():
                if is_reported(gap, sees_offsets=False):
                    self._reader.note_gap(feed.log.name, gap)
        return {feed: max(offset, feed.log.log_start_offset) for feed, offset in offsets.items()}

    def answer(self, suback: SubackPacket) -> None:
        """Add the broker's clock and a new bookmark to a SUBACK that is about to be sent."""
        properties = suback.properties
        properties.add_user_property(CLOCK, str(clock_ms(self._session.core)))
        if self._has_refused:
            properties.add_user_property(REFUSED, "1")
        name = self._packet.subscriptions[0].topic_filter  # a bridge sends one SUBSCRIBE for each filter
        subscription = self._reader.subscriptions.get(name)
        if (
            subscription is None
            or suback.reason_codes[0] >= ReasonCode.UNSPECIFIED_ERROR
            or name.startswith(GAP_TOPICS)
        ):
            return
        bookmark = self._bookmark_of(subscription)
        text = "" if bookmark is None else self._signer.write(bookmark)
        if 0 < len(text) <= MAX_BOOKMARK_CHARS:
            properties.add_user_property(BOOKMARK, text)

    def _bookmark_of(self, subscription: Subscription) -> Bookmark | None:
        """Return a bookmark for a subscription's position; None while one offset per log can't describe it."""
        session, reader = self._session, self._reader
        inflight = session.inflight
        if inflight.resend or inflight.withheld or session.notices.messages or self._recipient.has_queued_packets:
            return None  # messages behind the cursors haven't been sent on this connection yet
        offsets = {}
        for feed in reader.logs.read_by(subscription):
            position = reader.position_of(subscription, feed)
            if any(mark.offset > position for mark in reader.offsets.marks_of(subscription, feed)):
                return None  # some topics start after `position`, and the gateway must not get their older messages
            offsets[self._signer.alias(feed.log.name)] = position
        generations = session.core.generations.names[-NAMED_GENERATIONS:]
        has_retained = subscription.name not in session.subscriptions.snapshots
        now_ms = session.core.time.now_ms()
        return Bookmark(subscription.name.decode(), now_ms, generations, offsets, session.owner, has_retained)


async def _end_of_older(log: Log, offset: int, commit_ms: int) -> int:
    """Return the offset after the last message below `offset` that was committed at or before `commit_ms`.

    That is less than `offset` only after a restore, which may give new messages the offsets of lost ones.
    """
    while offset > log.log_start_offset and log.last_ms > commit_ms:
        batch: RecordBatch | StorageError | None = log.read_before(offset)
        if batch is None:
            batch = await answer_to(partial(log.load_before, offset))
            assert batch is not None
        if isinstance(batch, OffsetNotFoundError):
            break
        if isinstance(batch, StorageError):
            raise batch
        columns = batch.columns()
        older = bisect_right(columns.times, commit_ms)
        if older:
            return offset if older == batch.count else max(min(offset, columns.offsets[older]), log.log_start_offset)
        offset = max(min(offset - 1, batch.base_offset), log.log_start_offset)
        await let_others_run()
    return offset
