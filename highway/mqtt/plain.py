"""Decode plain messages into columns: parallel lists with one element for each message.

This is the hot path of the broker. A PUBLISH of any QoS, with or without RETAIN, is plain if

- its topic is known, because the broker has checked it
- it has no DUP, and a remaining length of at most 16,383 bytes
- its properties are valid and have at most 127 bytes
- it sets no topic alias, has none of the user properties in `REQUESTS`, and no response topic that isn't ASCII

Nothing here raises an error. `PublishDecoder.read` decodes all other messages, and says what is wrong with them.
"""

from typing import Any, NamedTuple

from highway.errors import MqttError
from highway.mqtt.properties import PropertyId, check_message_properties
from highway.speedups import prefer_c

# User properties that the broker must look at.
REQUESTS = (b"durability", b"producer", b"sequence", b"original-time")
MAX_REMAINING = 0x3FFF  # the largest remaining length that has two bytes

_QOS_1 = 0x32  # the first byte, without RETAIN
_SHORTEST_BYTES = 5  # a packet with a topic name of one byte, and nothing else
# First byte of a PUBLISH -> flags for `PublishColumns`.
_FLAGS = bytes(first >> 1 & 3 | (first & 1) << 2 for first in range(0x100))
_USER_PROPERTY = int(PropertyId.USER_PROPERTY)  # used for each message, and attributes of an enum are slow


class Rules(NamedTuple):
    """What makes the messages of one connection plain, apart from their topics."""

    has_properties: bool  # MQTT 5
    max_remaining: int  # at most MAX_REMAINING
    aliases: dict[int, bytes]  # the topic names by alias
    requests: tuple[bytes, ...] = REQUESTS


@prefer_c
def read_plain(
    data: bytes,
    position: int,
    known_topics: dict[bytes, Any],
    rules: Rules,
    routes: list[Any],
    flags: list[int],
    blocks: list[bytes],
    payloads: list[bytes],
    packet_ids: list[bytes],
    /,
) -> int:
    """Append the plain messages from `position` on to the lists, and return the position after the last one.

    `PublishColumns` describes the lists. `packet_ids` gets the two bytes of each message with QoS 1 or 2.
    """
    has_properties, max_remaining, aliases, requests = rules
    size = len(data)
    while position + _SHORTEST_BYTES <= size and 0x30 <= (first_byte := data[position]) <= 0x35:
        remaining = data[position + 1]
        body = position + 2
        if remaining > 0x7F:
            if not data[body]:  # the length doesn't have its shortest form
                break
            remaining += (data[body] << 7) - 0x80
            body += 1
        end = body + remaining
        id_at = body + 2 + (data[body] << 8 | data[body + 1])
        id_end = id_at + 2 if first_byte > 0x31 else id_at
        payload_at = id_end + has_properties
        packet_id = data[id_at:id_end]
        if remaining > max_remaining or not payload_at <= end <= size or packet_id == b"\0\0":
            break
        topic_name: bytes | None = data[body + 2 : id_at]
        block = b""
        if has_properties and (length := data[id_end]):
            block = data[payload_at : payload_at + length]
            payload_at += length
            if length > 0x7F or payload_at > end:
                break
            if not _is_ascii_pairs(block, requests):
                topic_name, block = _resolve(topic_name, block, aliases, requests)
        route = None if topic_name is None else known_topics.get(topic_name)
        if route is None:
            break
        routes.append(route)
        flags.append(_FLAGS[first_byte])
        blocks.append(block)
        payloads.append(data[payload_at:end])
        if packet_id:
            packet_ids.append(packet_id)
        position = end
    return position


@prefer_c
def read_single(data: bytes, known_topics: dict[bytes, Any], rules: Rules, /) -> tuple[Any, bytes, bytes] | None:
    """Return the route, the packet id and the payload if `data` is one message: see `PublishDecoder.read_single`."""
    if len(data) < _SHORTEST_BYTES or data[0] != _QOS_1:
        return None
    first_size = 2 + data[1] if data[1] < 0x80 else 3 + (data[1] & 0x7F | data[2] << 7)
    if first_size != len(data):
        return None
    routes: list[Any] = []
    blocks: list[bytes] = []
    payloads: list[bytes] = []
    packet_ids: list[bytes] = []
    read_plain(data, 0, known_topics, rules, routes, [], blocks, payloads, packet_ids)
    return (routes[0], packet_ids[0], payloads[0]) if routes and not blocks[0] else None


def _is_ascii_pairs(block: bytes, requests: tuple[bytes, ...]) -> bool:
    """Return True only for a valid short block that has nothing but user properties in ASCII, and no request.

    Such a block often differs in each message, as with a timestamp, so the cache of the full check can't help.
    """
    size = len(block)
    position = zeros = 0
    while position + 2 < size and block[position] == _USER_PROPERTY:
        value_at = position + 5 + block[position + 2]
        if value_at > size or block[position + 1] or block[value_at - 2]:
            return False
        if block[position + 3 : value_at - 2] in requests:
            return False
        position = value_at + block[value_at - 1]
        zeros += 2  # the high bytes of both lengths; names and values must not contain any
    return position == size and block.isascii() and block.count(0) == zeros


def _resolve(
    topic_name: bytes | None, block: bytes, aliases: dict[int, bytes], requests: tuple[bytes, ...]
) -> tuple[bytes | None, bytes]:
    """Return the full topic name of a message, or None if it isn't plain, and its properties without the alias."""
    try:
        alias, block, user_names, response_topic = check_message_properties(block)
    except MqttError:
        return None, block
    if (alias and topic_name) or not response_topic.isascii() or any(name in requests for name in user_names):
        return None, block
    return aliases.get(alias) if alias else topic_name, block
