"""The stored form of sessions and retained messages, in the key-value store of the storage engine.

    key                                      value
    s/<client id>                            the session: its login, expiry, when its client left, next packet id, what it
                                             missed, and as `held` its postponed topics (JSON)
    u/<client id> NUL <filter as written>    one subscription, its `marks`, and whether it is owed retained messages (JSON)
    p/<client id> NUL <log> NUL <source>     position of one cursor, u64: all messages below it are acknowledged or in
                                             o/
    o/<client id> NUL <packet id, 2 B>       one message in flight: state u8, offset u64, log NUL source; with state
                                             bit 7 a message that no log holds: commit time ms u64, topic length u16,
                                             properties length u32, topic, properties, payload (state bit 6: RETAIN)
    g/<share name and filter> NUL <log>      position of the group of a shared subscription, like p/, and a u64 for each
                                             offset below it that must be delivered again
    h/<share name and filter> NUL <log>      u64: messages below it were stored before the group began; members need the
                                             right to replay for them
    j/ NUL <node> NUL <key of claims>        in a cluster, which has no g/ and h/: see `cluster.claims`
    q/<client id> NUL <packet id, 2 B>       a received QoS 2 message that is not released
    w/<client id>                            the will of a connection: see `wills`
    d/<log> NUL <offset u64>                 a message with RETAIN in a delayed log, until subscribers may see it: topic
                                             length u16, topic, then like r/; no payload if it deletes the retained
                                             message
    e/, f/<log> NUL <offset u64><filter>     topic entries, and former logs: see `topic_logs` and `former_logs`
    e/layouts, e/delays                      see `routing_epochs` and `delays`
    i/<log> NUL <producer>                   sequences of a producer that are stored: see `requests`
    a/<log>                                  u64: the offset at which the log of a single topic began
    k/<log> NUL <offset u64>                 a message that sessions wait for, beyond retention: see `logs.message_copies`
    K/<log>                                  deleted offsets in which subscriptions lost nothing: see `logs.harmless_gaps`
    x/<kind> NUL <name>                      a ban (JSON): see `bans`
    Y/<user>, y/<user>                       a user that was made over the API: see `stored_users`
    n/                                       u64: end of the logs that were removed; new logs begin above it
    N/                                       the last of these logs: see `logs.removed_logs`
    b/, B/, D/                               bridges and sinks: see `highway.forwarding.positions` and `bridge.upgrades`
    R/                                       retained topics of a bridge: see `highway.bridge.remote_values`
    C/                                       what bridges fetch: see `highway.bridge.bookmarks` and `bridge.set_aside`
    U/                                       retained values that a bridge fetches again: see `bridge.retained_refresh`
    G/                                       see `generations`
    T/                                       see `extensions.bookmarks`
    A/, L/                                   silent sensors: see `operations.alarms` and `operations.broker_uptime`
    V/                                       alarms on values: see `highway.alarms.values`
    m/migration                              a copy of another broker's data: see `highway.migration`
    r/<topic>                                the retained message: QoS u8, properties length u16, commit time ms u64;
                                             with QoS bit 7, client id length u16 and client id of the publisher;
                                             properties, payload

`upgrades` has the keys and fields that only earlier releases have stored.

Client ids, log names, filters and sources can't contain a NUL. Each subscription has its own key, so that the cost of a
SUBSCRIBE does not depend on the number of existing subscriptions.

Methods and functions with names that end in `puts` return changes, and the caller decides what they are stored with.
For example, a QoS 2 packet id must be stored together with its message.
"""

import struct
from collections.abc import Iterator
from typing import Any

from pydantic_core import from_json, to_json

from highway.broker.core import Puts
from highway.broker.message import Message
from highway.storage import KeyValues, LostState

_OFFSET = struct.Struct(">Q")
_RETAINED = struct.Struct(">BHQ")
_LENGTH = struct.Struct(">H")
_HAS_PUBLISHER = 0x80  # of the QoS byte of a retained message


def as_json(value: dict[str, Any]) -> bytes:
    """Return the stored form of a session or subscription."""
    return to_json(value)


def parse_row(value: bytes | None) -> dict[str, Any]:
    """Return a stored session or subscription, which must exist. `json` would take three times as long."""
    assert value is not None
    row: dict[str, Any] = from_json(value)
    return row


def subscription_key(client_id: str, name: bytes) -> bytes:
    """Return the key of a subscription."""
    return b"u/%b\0%b" % (client_id.encode(), name)


def position_key(client_id: str, log: str, source: bytes) -> bytes:
    """Return the key of a reader's position in a log."""
    return b"p/%b\0%b\0%b" % (client_id.encode(), log.encode(), source)


def group_key(source: bytes, log: str, prefix: bytes = b"g") -> bytes:
    """Return the key of a group's position in a log; with the prefix `h`, of the end of its history."""
    return b"%b/%b\0%b" % (prefix, source, log.encode())


def packet_key(prefix: bytes, client_id: str, packet_id: int) -> bytes:
    """Return the key of a message in flight (prefix `o`), or of a received QoS 2 message (`q`)."""
    return b"%b/%b\0%b" % (prefix, client_id.encode(), packet_id.to_bytes(2, "big"))


def encode_offsets(*offsets: int) -> bytes:
    """Return the stored form of a position, or of several offsets."""
    return b"".join(map(_OFFSET.pack, offsets))


def decode_offsets(value: bytes) -> list[int]:
    """Return the offsets that `encode_offsets` encoded."""
    return [offset for (offset,) in _OFFSET.iter_unpack(value)]


def retained_put(message: Message) -> tuple[bytes, bytes | None]:
    """Return the change that stores a retained message, or deletes it if the payload is empty.

    3.1.1 [MQTT-3.3.1-10], 5.0 [MQTT-3.3.1-6]
    """
    return b"r/" + message.topic_name, _encode_retained(message) if message.payload else None


def _encode_retained(message: Message) -> bytes:
    publisher = message.publisher.encode()
    head = _RETAINED.pack(message.qos | _HAS_PUBLISHER, len(message.properties), message.stored_ms)
    return head + _LENGTH.pack(len(publisher)) + publisher + message.properties + message.payload


def _decode_retained(topic_name: bytes, value: bytes) -> Message:
    qos, length, stored_ms = _RETAINED.unpack_from(value)
    start, publisher = _RETAINED.size, ""
    if qos & _HAS_PUBLISHER:
        (size,) = _LENGTH.unpack_from(value, start)
        start += _LENGTH.size + size
        publisher = value[start - size : start].decode()
    at = start + length
    return Message(topic_name, value[at:], qos & 3, True, value[start:at], stored_ms, publisher)


def read_retained(meta: KeyValues, topic_name: bytes) -> Message:
    """Return the stored retained message of a topic; the payload is empty if there is none."""
    value = meta.get(b"r/" + topic_name)
    return Message(topic_name, b"", 0, True, b"") if value is None else _decode_retained(topic_name, value)


def load_retained(meta: KeyValues) -> Iterator[Message]:
    """Yield the stored retained messages."""
    for key, value in meta.items(b"r/"):
        yield _decode_retained(key[2:], value)


def _delayed_key(log: str, offset: int) -> bytes:
    return b"d/%b\0%b" % (log.encode(), _OFFSET.pack(offset))


def delayed_put(message: Message, log: str, offset: int) -> tuple[bytes, bytes]:
    """Return the change that stores a message with RETAIN in a delayed log, until subscribers may see it."""
    topic: bytes = _LENGTH.pack(len(message.topic_name)) + message.topic_name
    return _delayed_key(log, offset), topic + _encode_retained(message)


def delayed_drop(log: str, offset: int) -> tuple[bytes, None]:
    """Return the change that deletes a delayed retained message, after it became visible."""
    return _delayed_key(log, offset), None


def load_delayed(meta: KeyValues) -> Iterator[tuple[str, int, Message]]:
    """Yield (log, offset, message) for each message that `delayed_put` stored, by log and offset."""
    for key, value in sorted(meta.items(b"d/")):
        yield decode_delayed(key, value)


def decode_delayed(key: bytes, value: bytes) -> tuple[str, int, Message]:
    """Return the log, the offset and the message of a `delayed_put`."""
    log, offset = key[2 : -_OFFSET.size - 1], key[-_OFFSET.size :]
    (length,) = _LENGTH.unpack_from(value)
    start = _LENGTH.size + length
    return log.decode(), _OFFSET.unpack(offset)[0], _decode_retained(value[_LENGTH.size : start], value[start:])


# After damage to the journal, which may lose the last changes, the stored state is older than the logs. Old state is mostly
# harmless: a subscriber gets messages again, or a retained message has an earlier value. But old state can also lose
# messages, and `cautious_puts` prevents that:
#
# - If a released QoS 2 packet id seems to be in use, the broker takes a new message for a repetition.
# - If the position of a subscriber is above a message in flight, only the stored packet id refers to this message.
#
# Lost subscriptions or wills, for example, can't be restored. `warning` reports them.

# By the first two bytes of the key. The other parts of the key, which are separated by NUL, replace the braces.
_NAMES = {
    b"s/": "session of {}",
    b"u/": "subscription of {} to {}",
    b"p/": "position of {} in log {}",
    b"o/": "message in flight to {}",
    b"g/": "position of {} in log {}",
    b"q/": "QoS 2 packet id of {}",
    b"w/": "will of {}",
    b"d/": "delayed retained message of log {}",
    b"r/": "retained message of {}",
    b"i/": "sequences of a producer in log {}",
    b"P/": "sequences of a producer in log {}",  # as an earlier version stored them
    b"t/": "time of earlier runs",
    b"e/": "topic entries of the last run",
    b"f/": "note of older topics in log {}",
    b"F/": "note that log {} stores topic {}",
    b"h/": "history of {} in log {}",
    b"a/": "first offset of log {}",
    b"G/": "generation of the logs",
    b"T/": "secret of bookmarks",
    b"C/": "bookmarks or refused message of bridge {}",
    b"U/": "outdated retained values of bridge {}",
    b"x/": "ban of {} {}",
    b"Y/": "stored user {}",
    b"y/": "secret that user {} has used",
    b"k/": "kept message of log {}",
    b"K/": "note of harmless deletions in log {}",
    b"n/": "end of the logs that were removed",
    b"N/": "record of a removed log",
    b"A/": "alarm of a silent sensor",
    b"V/": "state of the alarms on values",
    b"L/": "times at which sensors could be heard",
    b"c/": "shared {} of log {}",
    b"j/": "settled messages of a group",
    b"m/": "mark of highway migrate",
}


def describe(key: bytes) -> str:
    """Return a readable description of a key of the stored state."""
    parts = key[2:].decode(errors="replace").split("\0")
    return _NAMES.get(key[:2], "unknown key").format(*parts, "", "")


def warning(lost: LostState, shown: int) -> str:
    """Return a sentence that names up to `shown` items that may be old, or "" if nothing is lost."""
    if lost.unknown:
        return "The journal was damaged: any session or retained message may be old"
    names = sorted({describe(key) for key in lost.keys})
    if len(names) > shown:
        names[shown:] = [f"{len(names) - shown} more"]
    return f"The journal was damaged, and these may be old: {', '.join(names)}" if names else ""


def cautious_puts(meta: KeyValues, lost: LostState) -> Puts:
    """Return the changes that prevent the loss of messages because of old state.

    As a result, some messages are sent or stored again.
    """
    puts: Puts = [(key, None) for key in lost.keys if key.startswith(b"q/")]
    puts += [(key, None) for key, _ in meta.items(b"K/")]  # the copies that they rely on may be lost
    clients = {key[2:-3] for key in lost.keys if key.startswith(b"o/")}
    for key, earlier in lost.earlier.items():
        now = meta.get(key)
        if earlier is None or now is None:
            continue
        is_position = key.startswith(b"p/") and (lost.unknown or key[2:].split(b"\0")[0] in clients)
        if is_position or (key.startswith(b"g/") and (lost.unknown or clients)):
            # Combine both positions into one from which everything is sent that either of them would send.
            (first, *again), (other, *more) = decode_offsets(earlier), decode_offsets(now)
            position = min(first, other)
            returned = sorted({offset for offset in again + more if offset < position})
            puts.append((key, encode_offsets(position, *returned)))
    return puts
