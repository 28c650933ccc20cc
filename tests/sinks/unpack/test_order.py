"""The newest reading of a sensor is current, in whatever order the sink stores its readings."""

import json

import pytest

from highway.clock import SystemClock
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import ENTRIES, publish, sinks, stored, tags, unpacked, values

# ruff: noqa: F811  the fixture
pytestmark = [pytest.mark.slow, IGNORE_PGPY]

ITEMS = [
    {"id": name, "val": value, "time": 1_700_000_000_000 + 1000 * second}
    for name, value, second in [("a", 8, 3), ("a", 7, 3), ("b", 1, 2), ("a", 2, 1)]
]
AS_JSON = sinks(), json.dumps({"vals": ITEMS})
AS_LINES = (
    sinks(format="influx", to="out/{id}"),
    "\n".join("m,id={id} val={val} {time}000000".format(**item) for item in ITEMS),
)


@pytest.mark.sampled
@pytest.mark.parametrize(("section", "payload"), [AS_JSON, AS_LINES], ids=["json", "influx"])
@pytest.mark.parametrize(("alarm_time", "order"), [("arrival", [3, 0, 1]), ("timestamp", [0, 1, 3])])
def test_the_newest_reading_of_a_message_is_current(new_broker, section, payload, alarm_time, order):
    source, entry = ENTRIES
    keys = {"time_field": "time", "alarm_time": alarm_time, "fields": {"val": {"alarm": {"above": 5}}}}
    broker = new_broker(topics=[source, entry | keys], sinks=section)
    publish(broker, "in/plc", payload.encode())
    unpacked(broker)

    current = {one["field"]: one["value"] for one in ask(broker, "values?topic=out/a")["values"]}
    assert current["val"] == 7
    assert stored(broker) == {"out/a": [ITEMS[index] for index in order], "out/b": [ITEMS[2]]}
    wait_until(lambda: [one["topic"] for one in ask(broker, "alarms")["alarms"]] == ["out/a"])


def current_value(broker):
    return next(one["value"] for one in ask(broker, "values?topic=out/a")["values"] if one["field"] == "val")


def test_the_last_reading_is_current_after_the_brokers_clock_is_set_back(site, monkeypatch):
    site.start(topics=[ENTRIES[0], ENTRIES[1] | {"fields": {"val": {"alarm": {"above": 5}}}}], sinks=sinks())
    site.publish(json.loads(tags(a=1)), topic="in/plc")
    unpacked(site)
    now_ms = SystemClock.now_ms
    monkeypatch.setattr(SystemClock, "now_ms", lambda clock: now_ms(clock) - 30_000)
    site.restart()
    site.publish(json.loads(tags(a=9)), topic="in/plc")
    unpacked(site)
    assert current_value(site) == 9
    wait_until(lambda: ask(site, "alarms")["alarms"])


def test_a_retried_dead_letter_is_backfill(new_broker):
    broker = new_broker(sinks=sinks())
    publish(broker, "in/plc", b'{"id": "a", "val": 1}')
    unpacked(broker)
    publish(broker, "in/plc", tags(a=2))
    unpacked(broker)
    broker.reload(sinks=sinks(to="out/{id}"))
    assert broker.run("sink", "retry", "up").code == 0
    wait_until(lambda: values(broker)["a"] == [2, 1])
    assert current_value(broker) == 2


def test_the_backlog_of_a_second_sink_is_backfill(new_broker):
    broker = new_broker(sinks=sinks(["in/near"]) | {"far": sinks(["in/far"])["up"]})
    assert broker.run("sink", "pause", "far").code == 0
    wait_until(lambda: ask(broker, "bridges/far")["state"] == "paused")
    publish(broker, "in/far", tags(a=1))
    unpacked(broker)
    publish(broker, "in/near", tags(a=2))
    unpacked(broker)
    assert broker.run("sink", "resume", "far").code == 0
    wait_until(lambda: values(broker)["a"] == [2, 1])
    assert current_value(broker) == 2
