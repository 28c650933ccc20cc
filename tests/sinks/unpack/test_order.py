"""A message has several readings of one sensor, and the newest isn't the last."""

import json

import pytest

from tests.harness.broker_process import wait_until
from tests.sinks.unpack.conftest import ENTRIES, ask, publish, sinks, stored, unpacked

ITEMS = [
    {"id": name, "val": value, "time": 1_700_000_000_000 + 1000 * second}
    for name, value, second in [("a", 8, 3), ("a", 7, 3), ("b", 1, 2), ("a", 2, 1)]
]
AS_JSON = sinks(), json.dumps({"vals": ITEMS})
AS_LINES = (
    sinks(format="influx", to="out/{id}"),
    "\n".join("m,id={id} val={val} {time}000000".format(**item) for item in ITEMS),
)


@pytest.mark.slow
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
