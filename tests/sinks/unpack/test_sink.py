"""The sink in a running broker: what readings inherit, what is left out, and `highway sink test`."""

import json
import time

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.raw_client5 import RawClient5
from tests.sinks.unpack.conftest import ENTRIES, publish, sinks, tags, unpacked, values

pytestmark = pytest.mark.slow


def last_heard(broker):
    return {one["topic"]: one["last_ms"] for one in ask(broker, "sensors")["sensors"] if one["last_ms"]}


def test_a_reading_has_the_time_and_qos_of_its_source_also_behind_a_bridge(new_broker):
    centre = new_broker()
    bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": [{"from": "out/#"}]}
    gateway = new_broker(sinks=sinks(), bridges={"centre": bridge})
    assert gateway.run("sink", "pause", "up").code == 0
    wait_until(lambda: ask(gateway, "bridges/up")["state"] == "paused")
    near, far = (RawClient5.connected(broker.port, "reader") for broker in (gateway, centre))
    near.subscribe(("out/#", 2))
    far.subscribe(("out/#", 2))
    with RawClient5.connected(gateway.port, "device") as device:
        device.publish("in/a", tags(a=1), qos=1, retain=True, user_property=[("secret", "1")])
    source_ms = ask(gateway, "logs/in/records/0")["timestamp"]
    wait_until(lambda: time.time() * 1000 > source_ms + 50)
    assert gateway.run("sink", "resume", "up").code == 0

    for hops, (broker, reader) in enumerate([(gateway, near), (centre, far)]):
        message = reader.message()
        trail = dict(message.all("user_property"))
        assert (message.qos, trail.keys(), trail["hops"]) == (1, {"hops", "original-time"}, str(hops))
        assert abs(int(trail["original-time"]) - source_ms) <= 5
        wait_until(lambda broker=broker, trail=trail: last_heard(broker).get("out/a") == int(trail["original-time"]))
    assert not ask(gateway, "logs/out/records/0")["retain"]


def test_what_cannot_be_unpacked_is_counted_and_stops_nothing(new_broker):
    broker = new_broker(sinks=sinks(each="vals", to="out/{id}", max_topics=2))
    publish(broker, "in/a", b"\xff", b"", tags(**{"a": 1, "": 2, "x" * 260: 3}), tags(b=4, c=5), tags(c=6), tags(a=7))
    status = unpacked(broker)
    assert values(broker) == {"a": [1, 7], "b": [4]}
    assert [status[key] for key in ("acknowledged", "skipped", "unconverted")] == [3, 2, 4]
    assert [one["from"] for one in status["set_aside_offsets"]] == [0, 4]
    wait_until(lambda: b"`max_topics` is 2" in broker.run("status").out)
    assert b"see: highway sink show up" in broker.run("status").out
    assert [row["online"] for row in ask(broker, "devices?search=out/")["devices"]] == [None, None]

    assert broker.run("devices", "--forget", "out/b").code == 0
    assert broker.run("sink", "retry", "up").code == 0
    assert unpacked(broker)["set_aside"] == 1
    assert values(broker)["c"] == [6]
    assert ask(broker, "bridges/up")["error"] is None


def test_a_will_is_no_sign_of_life_and_a_value_that_holds_raises_its_alarm_by_the_clock(new_broker):
    rule = {"only_changes": True, "fields": {"val": {"alarm": {"above": 5, "for": "1s"}}}}
    broker = new_broker(topics=[ENTRIES[0], ENTRIES[1] | rule], sinks=sinks())
    with broker.client("watcher") as watcher:
        watcher.subscribe(("$highway/alarms/#", 1))
        publish(broker, "in/a", tags(door=9))
        broker.client("dying", will=("in/a", tags(dead=1), 1, False)).reset()
        alarm = json.loads(watcher.message().payload)
    assert (alarm["topic"], alarm["state"]) == ("out/door", "above")
    wait_until(lambda: "dead" in values(broker))  # the alarm doesn't wait for the will
    assert values(broker) == {"door": [9], "dead": [1]}
    assert last_heard(broker).keys() == {"in/a", "out/door"}


def test_the_trial_shows_the_newest_message_with_the_settings_of_the_file_and_stores_nothing(new_broker):
    broker = new_broker()
    broker.edit(sinks=sinks(["in/a"]))

    def trial(*options):
        return highway("sink", "test", "up", "-c", broker.config, *options)

    assert (trial().code, "publish one first" in trial().err) == (3, True)
    publish(broker, "in/a", tags(old=0), tags(**{"a": 1, "": 2}))
    publish(broker, "in/b", tags(other=3))
    assert json.loads(trial("--json").out) == {"topic": "out/a", "payload": '{"id":"a","val":1}'}
    assert "1 item left out: {id} is missing" in trial().err
    publish(broker, "in/a", b"{}")
    assert (trial().code, "would set the message aside" in trial().err) == (1, True)
    assert not values(broker)


def test_a_message_that_arrives_while_the_sink_gathers_needs_no_other_to_follow(new_broker):
    broker = new_broker(sinks=sinks())
    with broker.client("reader") as reader, broker.client("device") as device:
        reader.subscribe(("out/#", 1))
        for number in range(15):  # more than a burst
            device.publish("in/a", tags(a=number))
            assert json.loads(reader.message().payload)["val"] == number
