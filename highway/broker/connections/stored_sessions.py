"""Load the stored sessions and groups when the broker starts. `stored_format` describes the format.

Data directories of an earlier format have the subscriptions of a session in its own key. They are stored again, each
under its own key.
"""

import logging
from collections.abc import Iterable
from operator import itemgetter
from typing import Any, TypeAlias

from highway.broker.core import Core, Puts
from highway.broker.delivery.groups.cursor import GroupCursor
from highway.broker.delivery.groups.group import Group
from highway.broker.delivery.groups.registry import Groups
from highway.broker.extensions.plain_replays import is_stored_plain
from highway.broker.extensions.replay_requests import ReplayOptions
from highway.broker.logs.subscription import Subscription
from highway.broker.logs.topic_marks import load_marks
from highway.broker.message import Message
from highway.broker.sessions.inflight import MAX_PACKET_ID, NO_CONTENT, RELEASED, SENT_1, Entry, decode_entry
from highway.broker.sessions.positions import convert_starts, restore_postponed
from highway.broker.sessions.reader import SessionCursor, SessionReader
from highway.broker.sessions.retained_snapshot import RetainedSnapshot
from highway.broker.sessions.session import Session
from highway.broker.sessions.stored_format import decode_offsets, parse_row
from highway.broker.small_mappings import NO_ITEMS
from highway.errors import StorageError
from highway.mqtt.topics import SHARE_PREFIX
from highway.storage import Durability

logger = logging.getLogger("highway.broker")

# The readers that may have to examine messages, each with the offsets that release 0.2.0 has stored in place of marks.
Marked: TypeAlias = "dict[SessionReader, dict[Subscription, dict[str, int]]]"


def load_sessions(groups: Groups) -> dict[str, Session]:
    """Return the stored sessions, offline, with their stored positions, and add the groups that they belong to.

    Sessions that other nodes keep are left out. `enter_logs` adds positions in further logs.
    """
    storage = groups.core.storage
    stored = {key[2:].decode(): value for key, value in storage.meta.items(b"s/") if storage.keeps(key)}
    sessions = _load(groups, stored)
    # After a crash, the positions of groups without members may still be stored.
    puts: Puts = [
        (key, None) for kind in (b"g/", b"h/") for key, _ in storage.meta.items(kind) if _group(key) not in groups
    ]
    groups.core.store(puts, Durability.FAST)
    return sessions


def load_foreign_session(groups: Groups, client_id: str) -> Session | None:
    """Return the session of a client that was connected to another node, or None if there is none."""
    name = client_id.encode()
    value = groups.core.storage.meta.get(b"s/" + name)
    return None if value is None else _load(groups, {client_id: value}, name + b"\0")[client_id]


def _group(key: bytes) -> bytes:
    """Return the source of the group in a key with the prefix `g/` or `h/`."""
    return key[2:].rsplit(b"\0", 1)[0]


def _load(groups: Groups, stored: dict[str, bytes], prefix: bytes = b"") -> dict[str, Session]:
    """Return the sessions in `stored`, by client id, with their subscriptions, positions and packet ids.

    `prefix` is `<client id> NUL` to load a single session, and empty to load all, with their groups.
    """
    meta, feeds = groups.core.storage.meta, groups.router.logs.feeds
    sessions: dict[str, Session] = {}
    rows_with_more: list[tuple[Session, dict[str, Any]]] = []
    marked: Marked = {}
    for client_id, value in stored.items():
        row = parse_row(value)
        sessions[client_id] = _load_session(groups, client_id, row, marked)
        if "notices" in row or "held" in row:
            rows_with_more.append((sessions[client_id], row))
    for key, value in meta.items(b"u/" + prefix):
        owner = sessions.get(key[2:].partition(b"\0")[0].decode())
        if owner is not None:
            _load_subscription(owner, parse_row(value), groups, marked)
    for key, value in meta.items(b"p/" + prefix):
        client, log, source = key[2:].split(b"\0", 2)
        found, feed = sessions.get(client.decode()), feeds.get(log.decode())
        reader = found.subscriptions.reader_with(source) if found else None
        if reader is not None and feed is not None:
            (position,) = decode_offsets(value)
            reader.place(feed, position).stored = position
    if not prefix:
        _load_groups(groups)
    _load_packet_ids(groups, sessions, prefix)
    for session, row in rows_with_more:
        _load_notices_and_postponed(session, row)
    converted = {sessions[name]: None for name, value in stored.items() if b'"subscriptions"' in value}
    for reader, starts in marked.items():
        _examine_marks(reader)
        if starts and convert_starts(reader, starts):
            converted[sessions[reader.session.client_id]] = None
    _convert_subscriptions(groups.core, converted)
    return sessions


def _load_notices_and_postponed(session: Session, row: dict[str, Any]) -> None:
    if "notices" in row:
        session.own_notices().load(row, session.inflight)
    for source, log, topic_filter, offset in row.get("held", ()):
        reader, feed = (
            session.subscriptions.reader_with(source.encode()),
            session.subscriptions.router.logs.feeds.get(log),
        )
        if reader is not None and feed is not None:
            restore_postponed(reader, feed, topic_filter.encode(), offset)


def _examine_marks(reader: SessionReader) -> None:
    """Let a reader compare messages with the marks that it has not passed, and with the time of `history_ms`."""
    for subscription in reader.subscriptions.values():
        for read in reader.logs_of(subscription) if subscription.history_ms else ():
            reader.examine_until(read, read.log.log_end_offset)
        for log, marks in subscription.marks.items():
            feed, offset = reader.logs.feeds.get(log), max(mark.offset for mark in marks)
            if feed is not None and offset > reader.position_in(feed):
                reader.examine_until(feed, offset)


def _load_session(groups: Groups, client_id: str, stored: dict[str, Any], marked: Marked) -> Session:
    session = Session(groups.core, groups.router, client_id)
    session.load(stored, groups.core.time.now_ms())
    owed = stored.get("snapshots", ())
    for row in stored.get("subscriptions", ()):
        row.setdefault("retained_owed", row["name"] in owed)
        _load_subscription(session, row, groups, marked)
    return session


def _load_subscription(session: Session, row: dict[str, Any], groups: Groups, marked: Marked) -> None:
    source, begun_ms = row["source"].encode(), row.get("begun_ms", 0)
    subscription = Subscription(
        row["name"].encode(),
        row["filter"].encode(),
        row["qos"],
        row["no_local"],
        row["retain_as_published"],
        row["identifier"],
        begun_ms if begun_ms <= groups.core.time.now_ms() else 0,  # a clock was wrong, so any layout may be newer
        is_plain=is_stored_plain(row),
        history_ms=row.get("history_ms", 0),
        with_offset=(row.get("replay") or row).get("with_offset", False),
    )
    if source.startswith(SHARE_PREFIX):
        _load_options(groups.join(session, source, subscription).members[session], row)
        return
    subscription.is_paused = row.get("paused_at") is not None
    subscription.paused_at = row.get("paused_at") or NO_ITEMS
    reader = session.reader(source)
    if "marks" in row:
        subscription.marks = load_marks(row["marks"]) or NO_ITEMS
    elif starts := subscription.paused_at or row["since"]:
        marked.setdefault(reader, {})[subscription] = starts
    if subscription.marks or subscription.history_ms:
        marked.setdefault(reader, {})
    reader.add(subscription)
    _load_options(reader, row)
    if row["retained_owed"]:
        feeds = groups.router.logs.holding([subscription.topic_filter])
        session.subscriptions.send_retained(RetainedSnapshot(subscription, feeds, *groups.core.order.take(1)))


def _load_options(reader: SessionReader, row: dict[str, Any]) -> None:
    if (replay := row.get("replay")) is not None:
        options = ReplayOptions(
            start_text=replay["start_text"].encode(),
            rate=replay["rate"],
            with_offset=replay["with_offset"],
            until_text=replay.get("until_text", "").encode(),
        )
        reader.set_replay_options(options, replay["until"], replay.get("until_ms", 0))


def _load_groups(groups: Groups) -> None:
    meta = groups.core.storage.meta
    for key, value in meta.items(b"g/"):
        source, log = key[2:].rsplit(b"\0", 1)
        group, feed = groups.get(source), groups.router.logs.feeds.get(log.decode())
        if group is not None and feed is not None:
            offsets = decode_offsets(value)
            cursor = group.place(feed, offsets[0], offsets[1:])
            cursor.stored = offsets
            (cursor.history_until,) = decode_offsets(meta.get(b"h" + key[1:]) or bytes(8))


def _load_packet_ids(groups: Groups, sessions: dict[str, Session], prefix: bytes) -> None:
    meta = groups.core.storage.meta
    entries: dict[Session, list[tuple[int, Entry]]] = {}
    ended: dict[tuple[Session, bytes, str], SessionCursor] = {}  # of subscriptions that have ended
    for key, value in meta.items(b"o/" + prefix):
        client, packet_id = key[2:-3], int.from_bytes(key[-2:], "big")
        session = sessions.get(client.decode())
        entry = None if session is None else _load_entry(session, groups, value, ended)
        if session is not None and entry is not None:
            entries.setdefault(session, []).append((packet_id, entry))
            if isinstance(entry[0], GroupCursor):
                entry[0].reader.holders.add(session)
    for key, value in meta.items(b"q/" + prefix):
        session = sessions.get(key[2:-3].decode())
        if session is not None:
            session.received = session.received or {}
            session.received[int.from_bytes(key[-2:], "big")] = value
    for session, found in entries.items():
        session.own_inflight().load(_in_send_order(found))


def _load_entry(
    session: Session, groups: Groups, value: bytes, ended: dict[tuple[Session, bytes, str], SessionCursor]
) -> Entry | None:
    state, found = decode_entry(value)
    if isinstance(found, Message):
        return None, found, state
    offset, log, source = found
    feed = groups.router.logs.feeds.get(log)
    if feed is None:  # a QoS 2 exchange is completed without its message
        return None if state == SENT_1 else (None, NO_CONTENT, RELEASED)
    # If the subscription has ended, use a separate cursor to complete the delivery of the message: [MQTT-3.10.4-3].
    if source.startswith(SHARE_PREFIX):
        group = groups.get(source)
        if group is None:
            group = Group(groups.core, groups.router, source, source.split(b"/", 2)[2])
        else:
            group.enter_new_logs()
        return group.cursors.get(feed) or GroupCursor(group, feed, offset), offset, state
    reader = session.subscriptions.reader_with(source) or SessionReader(session, groups.router, source)
    cursor = reader.cursors.get(feed) or ended.setdefault((session, source, log), SessionCursor(reader, feed, offset))
    return cursor, offset, state


def _in_send_order(rows: list[tuple[int, Entry]]) -> list[tuple[int, Entry]]:
    """Return stored messages, with their packet ids, in the order in which they were sent. [MQTT-4.6.0-1]

    Packet ids are used in turn, so the oldest one follows the longest run of unused ones. This is wrong if the ids have
    gone round while a message was not acknowledged. Then the offsets decide, which keep the order of each topic, even if
    the topic moved to another log. But offsets also fall after a replay, which a message that is in flight twice shows.
    """
    rows = sorted(rows, key=itemgetter(0))
    oldest = max(range(len(rows)), key=lambda index: (rows[index][0] - rows[index - 1][0]) % MAX_PACKET_ID)
    rows = rows[oldest:] + rows[:oldest]
    logged = [(cursor, where) for _, (cursor, where, _) in rows if isinstance(where, int)]
    if len(set(logged)) < len(logged):
        return rows
    last_offsets: dict[object, int] = {}
    for cursor, where in logged:
        if where < last_offsets.get(cursor, 0):
            return sorted(rows, key=_offset_order)
        last_offsets[cursor] = where
    return rows


def _offset_order(row: tuple[int, Entry]) -> tuple[bytes, int, str]:
    packet_id, (cursor, where, _) = row
    if cursor is None or not isinstance(where, int):
        return b"", packet_id, ""
    return cursor.reader.source, where, cursor.feed.log.name


def _convert_subscriptions(core: Core, sessions: Iterable[Session]) -> None:
    """Store the subscriptions of these sessions in today's format."""
    for session in sessions:
        names = [subscription.name for subscription in session.subscriptions]
        try:
            core.storage.put(session.change_puts(names), Durability.BALANCED)
        except StorageError as error:  # nothing can be stored until the next start
            what = "subscriptions could not be converted to the new format, the next start will retry: %s"
            logger.warning(what, error)
            return
