"""Binary formats in a running broker: previews, dead letters, empty payloads, and the descriptors file."""

import json

import cbor2
import msgpack
import pytest

from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.protobuf_types import descriptor_set
from tests.sinks.unpack.conftest import publish, sinks, stored, unpacked

pytestmark = pytest.mark.slow

PROTOBUF = {"format": "protobuf", "descriptors": "farm.desc", "message": "farm.Reading"}
LEVEL_5, BATTERY_90 = b"\x08\x05", b"\x10\x5a"


def describe(broker, *fields):
    (broker.directory / "farm.desc").write_bytes(descriptor_set({"Reading": fields}))


def preview(broker):
    return highway("sink", "test", "up", "-c", broker.config, "--json")


@pytest.fixture
def broker(new_broker):
    broker = new_broker()
    describe(broker, "int32 level")
    broker.reload(sinks=sinks(to="out/a", **PROTOBUF))
    unpacked(broker)
    return broker


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("keys", "payload"),
    [
        ({"format": "cbor"}, cbor2.dumps({"level": 5})),
        ({"format": "msgpack"}, msgpack.packb({"level": 5})),
        (PROTOBUF, LEVEL_5),
    ],
    ids=["cbor", "msgpack", "protobuf"],
)
def test_the_preview_shows_what_the_sink_then_stores_or_rejects(new_broker, keys, payload):
    broker = new_broker()
    describe(broker, "int32 level")
    broker.edit(sinks=sinks(start="earliest", to="out/{level}", **keys))
    publish(broker, "in/a", b"offline")
    refused = preview(broker)
    assert (refused.code, "would set the message aside: the payload isn't" in refused.err) == (1, True)
    publish(broker, "in/a", payload)
    assert json.loads(preview(broker).out) == {"topic": "out/5", "payload": '{"level":5}'}

    broker.reload()
    assert unpacked(broker)["set_aside"] == 1
    assert stored(broker) == {"out/5": [{"level": 5}]}


def test_an_empty_protobuf_message_is_a_reading_unless_it_is_a_will_or_clears_a_retained_message(broker):
    publish(broker, "in/a", b"")
    assert json.loads(preview(broker).out)["payload"] == '{"level":0}'
    publish(broker, "in/a", LEVEL_5, b"", retain=True)
    broker.client("dying", will=("in/a", b"", 1, False)).reset()
    wait_until(lambda: ask(broker, "logs/in")["high_watermark"] == 4)
    assert json.loads(preview(broker).out)["payload"] == '{"level":5}'
    assert unpacked(broker)["set_aside"] == 0
    assert stored(broker) == {"out/a": [{"level": 0}, {"level": 5}]}


def test_a_reload_rereads_the_descriptors_and_a_retry_uses_them(broker):
    publish(broker, "in/a", BATTERY_90)
    assert unpacked(broker)["set_aside"] == 1
    assert "descriptors" not in broker.reload()

    describe(broker, "int32 level", "int32 battery")
    assert "sinks.up.unpack.descriptors: the file has changed" in broker.reload()
    assert broker.run("sink", "retry", "up").code == 0
    wait_until(lambda: stored(broker))
    assert stored(broker) == {"out/a": [{"level": 0, "battery": 90}]}


def test_a_broken_descriptors_file_fails_the_reload_and_the_sink_goes_on(broker):
    (broker.directory / "farm.desc").write_bytes(b"half a fi")
    refused = broker.run("reload")
    assert (refused.code != 0, "is not a descriptor set" in refused.err) == (True, True)
    publish(broker, "in/a", LEVEL_5)
    unpacked(broker)
    assert stored(broker) == {"out/a": [{"level": 5}]}


def test_senml_in_cbor_raises_its_alarm(new_broker):
    entry = {"topic": "out/#", "readings": "senml", "fields": {"temp": {"alarm": {"above": -15}}}}
    broker = new_broker(topics=[entry], sinks=sinks(start="earliest", format="cbor", to="out/a"))
    publish(broker, "in/a", cbor2.dumps([{-2: "freezer:", 0: "temp", 1: "Cel", 2: -4.5}]))
    wait_until(lambda: b'"above"' in highway("alarms", "-c", broker.config, "--json").out)
