"""What an erasure does with each kind of stored key."""

import struct

import pytest

from highway.alarms.silence.device_file import StoredDevices, decode_lines
from highway.alarms.silence.device_store import _parts_of
from highway.alarms.values.open_alarms import open_key
from highway.bridge.dead_letters import _Copy
from highway.bridge.local_client import Command
from highway.broker.devices import Device
from highway.broker.logs.message_copies import Copy
from highway.broker.message import Message
from highway.broker.publishing.wills import encode_will
from highway.broker.sessions.inflight import RELEASED, SENT_1, SENT_2, decode_entry, encode_entry
from highway.broker.sessions.stored_format import delayed_put, retained_put
from highway.config.forwarders.bridges import TopicRule
from highway.erasure.state import DELETED, KEPT, SPECIAL, erasing_puts
from highway.erasure.topics import ErasedTopics
from highway.foundations import stored_keys
from highway.foundations.compression import decompressor
from highway.mqtt import Will
from highway.storage.checkpoint.meta import Meta

FETCHING = {"up": [TopicRule(inbound=True, topic_filter=b"far/#", remove=b"far/", add=b"")]}


def message(topic):
    return Message(topic, b"21.5", 1, True, b"")


def keys_of(topic):
    """Return a key of each form that an erasure deletes."""
    alarm = b"$highway/alarms/" + topic
    of_gateway = topic.replace(b"/", b"/$highway/alarms/")
    refused = _Copy(Command(b"far/" + topic, b"", b"", b"", b"21.5", 1, False, 0), 0, "denied")
    named = [
        b"A/\0" + topic,
        b"V/s\0" + topic,
        open_key(topic, "temp", "missing"),
        b"W/o\0%b\0temp" % of_gateway,
        b"W/e\0%b\0temp" % of_gateway,
        b"Q/\0%b\0above\0temp" % alarm,
        b"Q/p\0%b\0above\0temp\0%d\0%d" % (alarm, 1, 0),
        b"H/mail\0url\0%b\0temp" % alarm,
        b"R/up\0centre:1883\0" + topic,
        b"v/up\0" + topic,
        b"L/g\0" + topic,
        b"3/%b\0%020x" % (topic, 7),
    ]
    return {
        **dict.fromkeys(named, b"?"),
        **dict([retained_put(message(topic)), delayed_put(message(topic), "log", 3)]),
        b"w/client": encode_will(Will(topic, b"gone"), "user"),
        b"k/log\0" + bytes(8): Copy((0, 1, 0, topic, b"", b"21.5"), frozenset([b"#"])).value,
        b"o/client\0\0\1": encode_entry((None, message(topic), SENT_1)),
        b"o/client\0\0\2": encode_entry((None, message(b"$fetch/3/" + topic), SENT_1)),
        b"o/client\0\0\3": encode_entry((None, message(b"$replay/earliest/" + topic), SENT_1)),
        b"C/up\0" + bytes(8): refused.encode(),
        b"D/up\0" + bytes(8): struct.pack(">BQHI", 0, 0, len(topic), 0) + topic + b"21.5",
    }


def puts_for(state, topic_filter=b"flat/7"):
    return dict(erasing_puts(Meta(state), ErasedTopics(topic_filter), FETCHING))


def test_each_prefix_has_one_decision_about_erasure():
    decided = sorted([*DELETED, *SPECIAL, *KEPT])
    assert decided == sorted(kind.prefix for kind in stored_keys.TABLE), "decide in highway/erasure/state.py"


def test_the_keys_of_an_erased_topic_are_deleted():
    state = keys_of(b"flat/7")
    of_event = {b"1/flat/7": b'[null,"10.0.0.8:51234"]'}
    assert {key[:2] for key in state | of_event} >= DELETED.keys(), "each kind needs an example"
    assert puts_for(state | of_event) == dict.fromkeys(state)
    assert puts_for(state | of_event, b"$highway/connections/flat%2F7") == dict.fromkeys(of_event)


@pytest.mark.parametrize(
    ("topic", "is_erased"),
    [
        (b"$highway/receipts/flat/7", True),
        (b"flat/$highway/receipts/7", True),  # from the gateway `flat`
        (b"$highway/receipts/flat/70", False),
        (b"old/$highway/receipts/flat/7", False),
    ],
)
def test_the_receipts_of_a_topic_are_erased_with_it(topic, is_erased):
    assert ErasedTopics(b"flat/7").has(topic) == is_erased


@pytest.mark.parametrize("topic", [b"flat/70", b"flat/7/meter", b"old/flat/7"])
def test_the_keys_of_other_topics_stay(topic):
    assert puts_for(keys_of(topic)) == {}


def test_keys_without_a_topic_stay_even_if_all_topics_are_erased():
    keys = b"V/p\0", b"V/e\0\1", b"W/f\0site/#", b"W/p\0log", b"H/mail\0url\0", b"R/up", b"C/up", b"I/f\0flat/7", b"L/c"
    assert puts_for(dict.fromkeys(keys, b"?"), b"#") == {}


def test_a_qos_2_delivery_loses_its_message_and_still_releases_its_packet_id():
    (value,) = puts_for({b"o/client\0\0\1": encode_entry((None, message(b"flat/7"), SENT_2))}).values()
    stage, left = decode_entry(value)
    assert (stage, left.topic_name, left.payload) == (RELEASED, b"", b"")


def test_the_device_list_of_a_migrated_cluster_keeps_its_other_devices():
    devices = [Device(topic, 1, "client", 1) for topic in (b"flat/7", b"flat/8")]
    (part,) = puts_for(_parts_of(StoredDevices({"log": 5}, topics=devices), "node")).values()
    assert [one.topic_name for one in decode_lines([decompressor().decompress(part)]).topics] == [b"flat/8"]
