"""Decode plain messages into columns: parallel lists with one element for each message.

This is the hot path of the broker. A PUBLISH of any QoS, with or without RETAIN, is plain if

- its topic is known, because the broker has checked it
- it has no DUP, and a remaining length of at most 16,383 bytes
- its properties are valid and have at most 127 bytes
- it sets no topic alias, has none of the user properties in `REQUESTS`, and no response topic that isn't ASCII

Nothing here raises an error. `PublishDecoder.read` decodes all other messages, and says what is wrong with them.
"""

import re
from functools import cache
from typing import Any, NamedTuple

from highway.errors import MqttError
from highway.mqtt.properties import PropertyId, check_message_properties
from highway.mqtt.wire import encode_binary
from highway.speedups import prefer_c

# User properties that the broker must look at.
REQUESTS = (b"durability", b"producer", b"sequence", b"original-time")
MAX_REMAINING = 0x3FFF  # the largest remaining length that has two bytes
SHORTEST_BYTES = 5  # a packet with a topic name of one byte, and nothing else

_MAX_BLOCK_BYTES = 0x7F  # the largest length of properties that has one byte
_QOS_1 = 0x32  # the first byte, without RETAIN
# First byte of a PUBLISH -> flags for `PublishColumns`.
_FLAGS = bytes(first >> 1 & 3 | (first & 1) << 2 for first in range(0x100))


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
    is_ascii_pairs = _ascii_pairs(requests).fullmatch
    size = len(data)
    while position + SHORTEST_BYTES <= size and 0x30 <= (first_byte := data[position]) <= 0x35:
        remaining = data[position + 1]
        body = position + 2
        if remaining > 0x7F:
            if not data[body]:  # the length doesn't have its shortest form
                break
            remaining = remaining & 0x7F | data[body] << 7
            body += 1
        end = body + remaining
        if remaining > max_remaining or end > size:
            break
        at = body + 2 + (data[body] << 8 | data[body + 1])
        topic_name = data[body + 2 : at]
        packet_id = block = b""
        if first_byte > 0x31:
            packet_id = data[at : at + 2]
            at += 2
        if has_properties:
            if at >= end or (length := data[at]) > _MAX_BLOCK_BYTES:
                break
            at += 1 + length
            block = data[at - length : at]
            if block and not is_ascii_pairs(block):
                topic_name, block = _resolve(topic_name, block, aliases, requests)
        route = known_topics.get(topic_name)
        if route is None or at > end or packet_id == b"\0\0":
            break
        routes.append(route)
        flags.append(_FLAGS[first_byte])
        blocks.append(block)
        payloads.append(data[at:end])
        if packet_id:
            packet_ids.append(packet_id)
        position = end
    return position


@prefer_c
def read_single(data: bytes, known_topics: dict[bytes, Any], rules: Rules, /) -> tuple[Any, bytes, bytes] | None:
    """Return the route, the packet id and the payload if `data` is one message: see `PublishDecoder.read_single`."""
    if len(data) < SHORTEST_BYTES or data[0] != _QOS_1:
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


def peek_topic(data: bytes, position: int) -> tuple[bytes, int]:
    """Return the unchecked topic name and the end of the packet at `position`.

    The name is empty unless the packet is a complete PUBLISH whose fixed header lets it be plain.
    """
    if position + SHORTEST_BYTES > len(data) or not 0x30 <= data[position] <= 0x35:
        return b"", position
    remaining = data[position + 1]
    body = position + 2
    if remaining > 0x7F:
        remaining = remaining & 0x7F | data[body] << 7
        body += 1
    end = body + remaining
    name_end = body + 2 + (data[body] << 8 | data[body + 1])
    if remaining > MAX_REMAINING or not name_end <= end <= len(data):
        return b"", position
    return data[body + 2 : name_end], end


@cache
def _ascii_pairs(requests: tuple[bytes, ...]) -> re.Pattern[bytes]:
    """Return a pattern for valid blocks that have nothing but user properties in printable ASCII, and no request.

    Such a block often differs in each message, as with a timestamp, so the cache of the full check can't help.
    """
    # A pattern can't read a length, so each length is an alternative.
    strings = [re.escape(bytes((length,))) + b"[ -~]{%d}" % length for length in range(_MAX_BLOCK_BYTES)]
    string = b"\0(?:%b)" % b"|".join(strings)
    request = b"|".join(re.escape(encode_binary(name)) for name in requests)
    identifier = re.escape(bytes((PropertyId.USER_PROPERTY,)))
    return re.compile(b"(?:%b(?!%b)%b%b)+" % (identifier, request, string, string))


def _resolve(
    topic_name: bytes, block: bytes, aliases: dict[int, bytes], requests: tuple[bytes, ...]
) -> tuple[bytes, bytes]:
    """Return the full topic name of a message, and its properties without the alias.

    If the message isn't plain, the name is empty. No such topic is ever known.
    """
    try:
        alias, block, user_names, response_topic = check_message_properties(block)
    except MqttError:
        return b"", block
    if (alias and topic_name) or not response_topic.isascii() or any(name in requests for name in user_names):
        return b"", block
    return aliases.get(alias, b"") if alias else topic_name, block
