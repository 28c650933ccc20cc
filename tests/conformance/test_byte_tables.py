"""Decode the packets of the tables in this directory, each as a whole and byte by byte.

A case has the `bytes` of one packet in hexadecimal. It also has either the `event` with some of its fields, or the
reason code of the `error` and `judged_at`, the index of the byte with which the error must be found.
"""

import json
import re
from pathlib import Path

import pytest

from highway.mqtt import ConnectPacket, ServerProtocol, publish_properties
from highway.mqtt.properties import decode_properties
from tests.mqtt.streams import received

LEVELS = {"3.1": 3, "3.1.1": 4, "5.0": 5}
TABLES = sorted(Path(__file__).parent.glob("*-*.json"))
STATEMENT = re.compile(r"\[MQTT-[\d.-]+\]")


@pytest.fixture(params=TABLES, ids=lambda path: path.stem)
def cases(request):
    """The cases of one table, each with its packet and version."""
    table = json.loads(request.param.read_text())
    return [(table["packet"], table["version"], case) for case in table["cases"]]


def protocol_for(packet: str, version: str) -> ServerProtocol:
    protocol = ServerProtocol(topic_alias_maximum=10)
    if packet != "connect":
        received(protocol, ConnectPacket(LEVELS[version], "x").encode())
        assert protocol.version
    return protocol


def plain(value):
    """Convert an event to values that JSON can represent."""
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value


def check_fields(event, fields) -> None:
    for name, expected in fields.items():
        if name == "properties":
            actual = {key: plain(getattr(event.properties, key)) for key in expected}
        elif name == "properties_hex":
            actual = event.properties.hex()
        elif name == "payload_hex":
            actual = event.payload.hex()
        elif name == "password_hex":
            actual = event.password.hex()
        elif name == "will" and expected is not None:
            check_fields(event.will, expected)
            continue
        elif name == "subscriptions":
            names = ("topic_filter", "qos", "no_local", "retain_as_published", "retain_handling")
            actual = [
                [plain(getattr(one, key)) for key in names[: len(row)]]
                for one, row in zip(event.subscriptions, expected, strict=True)
            ]
        else:
            actual = plain(getattr(event, name))
        assert actual == expected, name


def check_result(protocol, events, case) -> None:
    """Compare the decoded events, or the error, with those of the table."""
    if "error" in case:
        assert events == []
        assert protocol.error is not None
        assert f"{protocol.error.reason_code:02x}" == case["error"], protocol.error
    else:
        assert protocol.error is None
        assert [type(event).__name__ for event in events] == [case["event"]]
        check_fields(events[0], case["fields"])


def check_complete(packet, version, case) -> None:
    protocol = protocol_for(packet, version)
    check_result(protocol, received(protocol, bytes.fromhex(case["bytes"])), case)
    if "error" in case:
        statement = STATEMENT.match(case["name"])
        if statement and protocol.error.rule:
            assert statement.group() in protocol.error.rule
        assert protocol.is_closed
        assert received(protocol, b"\xc0\x00") == []


def check_byte_by_byte(packet, version, case) -> None:
    protocol = protocol_for(packet, version)
    data = bytes.fromhex(case["bytes"])
    events = []
    judged_at = None
    for position in range(len(data)):
        events += received(protocol, data[position : position + 1])
        if protocol.error is not None:
            judged_at = position
            break
    check_result(protocol, events, case)
    assert judged_at == case.get("judged_at")


def test_complete_packets_are_decoded(cases):
    for case in cases:
        check_complete(*case)


def test_packets_that_arrive_byte_by_byte_are_decoded(cases):
    for case in cases:
        check_byte_by_byte(*case)


def test_property_blocks_of_the_tables_can_be_decoded():
    raw = bytes.fromhex("0101 0200000009 03000163 08000172 09000164 2600016b000176")
    assert publish_properties(raw) == decode_properties(raw, 0)
    assert publish_properties(raw).response_topic == b"r"


def test_there_is_a_table_for_each_version():
    assert {path.stem.rsplit("-", 1)[1] for path in TABLES} == set(LEVELS)
