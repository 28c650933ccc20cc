"""Call a C function and Python with the same arguments, and assert that they agree."""

from __future__ import annotations

import ctypes
from dataclasses import astuple

from highway.mqtt import ConnectPacket, SubscribePacket
from highway.mqtt.packets import decode_packet
from highway.mqtt.reason_codes import PacketType
from highway.mqtt.wire import packet_bytes
from highway.speedups import PYTHON_VERSIONS
from highway.storage.segment.records import _decode_checked, record_lengths
from tests.speedups.name_lists import function_of

__all__ = ["compare"]


def compare(compiled, name, arguments) -> bool:
    """Assert that Python confirms the result of a C function. Return whether that has accepted the input."""
    function = function_of(vars(compiled), name)
    if isinstance(arguments[0], bytes):
        function = _with_exact_buffer(function)
    check = _CHECKS.get(name)
    if check is not None:
        return check(function, *arguments)
    result = _outcome(function, arguments)
    assert result == _outcome(function_of(PYTHON_VERSIONS, name), arguments)
    return bool(result) and result not in (ValueError, IndexError)


def _with_exact_buffer(function):
    """Pass the data in memory of exactly its size. `bytes` have one more byte, which would hide a read past the end."""
    return lambda data, *rest: function((ctypes.c_char * len(data)).from_buffer_copy(data), *rest)


def _outcome(function, arguments):
    try:
        return function(*arguments)
    except (ValueError, IndexError) as error:
        return type(error)


def _read_plain(function, data, position, known_topics, rules, *_):
    results = []
    for read in (function, PYTHON_VERSIONS["read_plain"]):
        lists = [], [], [], [], []
        results.append((read(data, position, known_topics, rules, *lists), lists))
    assert results[0] == results[1]
    return results[0][0] > position


def _split_connect(function, body):
    parts = function(body)
    if parts is None:
        return False
    packet = decode_packet(packet_bytes(PacketType.CONNECT, body), 0)
    assert isinstance(packet, ConnectPacket)
    fields, will, properties = parts
    own = packet.protocol_version, packet.client_id, packet.clean_start, packet.keep_alive
    assert repr(fields) == repr((*own, packet.username, packet.password))  # `repr` tells True from 1
    assert repr(will and (*will, b"", 0)) == repr(packet.will and astuple(packet.will))
    assert properties == list(packet.properties.items())
    assert not packet.is_bridge
    return True


def _split_subscribe(function, body, version):
    parts = function(body, version)
    if parts is None:
        return False
    packet = decode_packet(packet_bytes(PacketType.SUBSCRIBE, body), version)
    assert isinstance(packet, SubscribePacket)
    assert repr(parts) == repr((packet.packet_id, list(map(astuple, packet.subscriptions))))
    assert not packet.properties
    return True


def _split_records(function, data, base_ms):
    fields = function(data, base_ms)
    count = sum(1 for _ in record_lengths(data))
    if fields is not None:
        assert fields == _decode_checked(data, count, 0, base_ms, "here")[1:]
        return True
    assert PYTHON_VERSIONS["find_records"](data, b"") is None, "intact records of version 3 were left to Python"
    return False


def _find_wanted_records(function, data, wanted):
    found = function(data, wanted)
    if found is None:
        assert PYTHON_VERSIONS["find_records"](data, b"") is None, "intact records of version 3 were left to Python"
        return False
    topics = set(_decode_checked(data, sum(1 for _ in record_lengths(data)), 0, 0, "here").topics)
    of_topics = [PYTHON_VERSIONS["find_records"](data, topic) for topic in topics if wanted.get(topic, True)]
    assert found == sorted(record for records in of_topics for record in records)
    return True


_CHECKS = {
    "read_plain": _read_plain,
    "split_connect": _split_connect,
    "split_subscribe": _split_subscribe,
    "split_records": _split_records,
    "find_wanted_records": _find_wanted_records,
}
