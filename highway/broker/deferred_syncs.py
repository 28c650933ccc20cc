"""Which changes of the stored state may wait for a long `sync_interval`, instead of causing a sync within a second.

    change                                               waits for the interval of
    a position; a QoS 1 message in flight                its log
    a will, or its removal                               the log of its topic
    retained messages for an unchanged subscription      the logs of its topics
    the time at which a session's client came or left    the log with the longest one

No other change waits, and neither does a change that concerns a SAFE log. Changes that are stored together wait for the
shortest of their intervals. Only the sync is deferred, so only a power cut can lose such a change. The loss may repeat
QoS 1 messages, and lose or revive a will. It is limited to the `sync_interval`, for which the operator has already
accepted the loss of that log's messages.

A CONNECT with both Clean Start and a session expiry replaces a stored session, so it doesn't wait.
"""

from typing import Any

from pydantic_core import from_json

from highway.descriptions import entry_of
from highway.foundations.stored_keys import GROUP_POSITION, IN_FLIGHT, POSITION, SESSION, SUBSCRIPTION, WILL
from highway.mqtt.topics import intersection

from .core import Core, Puts
from .message import Message
from .publishing.wills import decode_will
from .sessions.inflight import SENT_1, decode_entry

_USUAL = 0
# The fields of a stored session that change with every connection. No message depends on them.
_OF_A_VISIT = dict.fromkeys(("expires_at_ms", "left_ms", "next_packet_id", "history", "failures"))


def sync_delay_ms(core: Core, puts: Puts) -> int | None:
    """Return how long `puts` may stay unsynced, or None for the default. Call this before storing them."""
    shortest_ms = None
    for key, value in puts:
        delay_ms = _delay_ms(core, key, value)
        if delay_ms == _USUAL:
            return None
        shortest_ms = min(delay_ms, shortest_ms or delay_ms)
    return shortest_ms


def _delay_ms(core: Core, key: bytes, value: bytes | None) -> int:
    if key.startswith((POSITION, GROUP_POSITION)):
        return _USUAL if value is None else _of_log(core, key.split(b"\0")[1].decode())
    if not key.startswith((IN_FLIGHT, WILL, SESSION, SUBSCRIPTION)):
        return _USUAL
    before = core.storage.meta.get(key)
    if key.startswith((SESSION, SUBSCRIPTION)):
        of_change = _of_session if key.startswith(SESSION) else _of_subscription
        return _USUAL if before is None or value is None else of_change(core, from_json(before), from_json(value))
    of_value = _of_will if key.startswith(WILL) else _of_message_in_flight
    return min((of_value(core, one) for one in (before, value) if one is not None), default=_USUAL)


def _of_log(core: Core, log: str) -> int:
    return core.settings.long_syncs_ms.get(entry_of(log), _USUAL)


def _of_topics(core: Core, topic_filter: bytes) -> int:
    delays_ms = []
    for entry in core.settings.all_entries:
        if common := intersection(entry.topic_filter, topic_filter):
            delays_ms.append(_of_log(core, entry.log))
        if common == topic_filter:
            break  # no topic is left for later entries
    return min(delays_ms, default=_USUAL)


def _of_message_in_flight(core: Core, stored: bytes) -> int:
    state, where = decode_entry(stored)
    if state != SENT_1:
        return _USUAL
    if isinstance(where, Message):
        return _of_topics(core, where.topic_name) if where.retain else _USUAL
    _, log, _ = where
    return _of_log(core, log)


def _of_will(core: Core, stored: bytes) -> int:
    will, _ = decode_will(stored)
    return _of_topics(core, will.topic_name)


def _of_subscription(core: Core, before: dict[str, Any], after: dict[str, Any]) -> int:
    is_unchanged = before | {"retained_owed": after["retained_owed"]} == after
    return _of_topics(core, after["filter"].encode()) if is_unchanged else _USUAL


def _of_session(core: Core, before: dict[str, Any], after: dict[str, Any]) -> int:
    if before | _OF_A_VISIT != after | _OF_A_VISIT:
        return _USUAL
    # A power cut would restore the old expiry time. Don't defer the sync once less than half of the expiry interval is
    # left, or the session of a client that connects regularly could expire.
    expires_at_ms = before["expires_at_ms"]
    if expires_at_ms is not None:
        is_running_out = expires_at_ms - core.time.now_ms() < before["expiry_ms"] / 2
        # The first return after a start doesn't wait either: if runs are short, every return could be lost.
        is_first_return = expires_at_ms - before["expiry_ms"] <= core.started_ms
        if is_running_out or is_first_return:
            return _USUAL
    return max(core.settings.long_syncs_ms.values())
