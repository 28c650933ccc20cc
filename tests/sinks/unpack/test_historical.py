"""Historical Sparkplug values are charted. With `alarm_time: arrival`, they are neither current nor evaluated."""

import time
from types import SimpleNamespace

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.sparkplug import INT16, TEMPLATE, field, metric
from tests.sinks.unpack.conftest import ask, stored, unpacked
from tests.sinks.unpack.edge_node import PLANT, EdgeNode

HISTORICAL = field(5, 1)


@pytest.mark.parametrize(
    ("alarm_time", "current", "alarms"),
    [
        ("arrival", {"p": 1, "m/rpm": 1, "q": 9}, {"q"}),
        ("timestamp", {"p": 8, "m/rpm": 9, "q": 9}, {"p", "q"}),
    ],
)
def test_only_entries_with_arrival_ignore_historical_values(new_broker, alarm_time, current, alarms):
    def at(step, name, value, datatype=INT16):
        return metric(name, datatype, value, time=start_ms + step)

    def open_alarms():
        return {one["field"] for one in ask(broker, "alarms")["alarms"]}

    source, entry = PLANT["topics"]
    entry = entry | {"alarm_time": alarm_time, "fields": {name: {"alarm": {"above": 5}} for name in "pq"}}
    broker = new_broker(topics=[source, entry], sinks=PLANT["sinks"])
    start_ms = time.time_ns() // 1_000_000 - 60_000
    node = EdgeNode(SimpleNamespace(running=broker))
    node.birth()
    node.send("DBIRTH", "d", at(0, "p", 1), at(0, "q", 1), at(0, "m", [metric("rpm", INT16, 1)], TEMPLATE))
    node.send("DDATA", "d", at(1, "p", None) + HISTORICAL, at(2, "m", [metric("rpm", INT16, 9)], TEMPLATE) + HISTORICAL)
    node.send("DDATA", "d", *(at(step, "p", 7) + HISTORICAL for step in range(3, 203)))
    node.send("DDATA", "d", at(300, "p", 8) + HISTORICAL, at(300, "q", 2) + HISTORICAL, at(300, "q", 9))
    unpacked(broker, "plant")

    wait_until(lambda: "q" in open_alarms())
    assert open_alarms() == alarms
    page = ask(broker, "values?topic=out/n/d")
    assert {one["field"]: one["value"] for one in page["values"]} == current | {"online": True}
    assert page["bad"] == []
    assert stored(broker)["out/n/d"][-1] == {"p": 8, "q": 9, "time": start_ms + 300}
    chart = ask(broker, "history?topic=out/n/d&field=p")
    assert [point["value"] for point in chart] == [1, *[7] * 200, 8]
