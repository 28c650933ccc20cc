"""Historical Sparkplug values are charted. With `alarm_time: arrival`, they are neither current nor evaluated."""

import time
from itertools import count
from types import SimpleNamespace

import pytest

from tests.fuzz.decoders import SparkplugReader
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.raw_client import RawClient
from tests.harness.sparkplug import INT16, TEMPLATE, field, metric, payload
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import stored, unpacked
from tests.sinks.unpack.edge_node import PLANT, EdgeNode

HISTORICAL = field(5, 1)


@pytest.mark.slow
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


def live(time_ms):
    return metric("p", INT16, 1, time=time_ms)


def old(time_ms):
    return live(time_ms) + HISTORICAL


BIRTH = payload(live(50), time=100)


@pytest.mark.parametrize(
    ("birth", "messages", "are_marked"),
    [
        (BIRTH, [payload(old(99), old(100), old(101), old(200), old(201), time=200)], [True, True, False, False, True]),
        (BIRTH, [payload(old(160), old(150), time=200)], [False, False]),
        (BIRTH, [payload(live(150)), payload(old(150), old(151), time=200)], [True, False]),
        (BIRTH, [payload(old(150), time=200), payload(old(140), time=200)], [True]),
        (BIRTH, [payload(old(140), live(150), time=200)], [True, False]),
        # One of the timestamps is unknown.
        (payload(live(50)), [payload(old(150), time=200)], [True]),
        (payload(old(50), time=100), [payload(old(150), time=200)], [True]),
        (BIRTH, [payload(live(None)), payload(old(150), time=200)], [True]),
        (BIRTH, [payload(old(150))], [True]),
        (BIRTH, [payload(old(None), time=200)], [True]),
    ],
    ids=count(),
)
def test_a_historical_value_is_live_only_if_all_timestamps_prove_it(birth, messages, are_marked):
    reader = SparkplugReader()
    reader.unpack("NBIRTH/n", birth)
    *_, last = (reader.unpack("NDATA/n", message) for message in messages)
    assert [bool(reading.marks) for reading in last.readings] == are_marked


HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("since_birth_ms", "age_ms", "is_marked"),
    [(5000, HOUR_MS, True), (5000, 66_000, True), (5000, 64_000, False), (2 * HOUR_MS, HOUR_MS, False)],
)
def test_a_value_from_before_the_birth_stays_historical_after_the_clock_is_corrected(since_birth_ms, age_ms, is_marked):
    reader = SparkplugReader()
    reader.unpack("NBIRTH/n", BIRTH)
    corrected_ms = 24 * HOUR_MS
    (reading,) = reader.unpack(
        "NDATA/n", payload(old(corrected_ms - age_ms), time=corrected_ms), since_birth_ms
    ).readings
    assert bool(reading.marks) == is_marked


@pytest.mark.parametrize("cause", ["seek", "retry"])
def test_a_message_out_of_order_keeps_its_marks(cause):
    reader = SparkplugReader()
    reader.unpack("NBIRTH/n", BIRTH)
    if cause == "seek":
        reader.format.note_seek()
    (reading,) = reader.unpack("NDATA/n", payload(old(150), time=200), is_retried=cause == "retry").readings
    assert reading.marks


@IGNORE_PGPY
@pytest.mark.slow
@pytest.mark.parametrize("interruption", ["restart", "edit"])
def test_live_changes_are_recognised_after_an_interrupted_flush(site, interruption):  # noqa: F811  the fixture
    """Behind a gateway, an edge node notices neither interruption, so it sends no new birth."""

    def send(kind, device, value, step, mark=b"", age_ms=0):
        message = payload(metric("p", INT16, value, time=start_ms + step - age_ms) + mark, time=start_ms + step)
        with RawClient.connected(site.running.port, "gateway") as client:
            client.publish(f"spBv1.0/g/{kind}/n/{device}", message)

    source, entry = PLANT["topics"]
    topics = [source, entry | {"alarm_time": "arrival"}]
    site.start(topics=topics, sinks=PLANT["sinks"])
    start_ms = time.time_ns() // 1_000_000 - 60_000
    EdgeNode(site).birth()
    for device in "abcd":
        send("DBIRTH", device, 1, 0)
    send("DBIRTH", "e", 1, -24 * HOUR_MS)  # its clock is corrected afterwards
    send("DDATA", "c", 2, 20)
    send("DDATA", "d", 3, 20, HISTORICAL)
    unpacked(site, "plant")

    if interruption == "restart":
        site.restart()
    else:
        site.write(topics=topics, sinks={"plant": PLANT["sinks"]["plant"] | {"topics": ["spBv1.0/g/#"]}})
        site.command("reload")
    send("DDATA", "e", 9, 10, HISTORICAL, age_ms=HOUR_MS)
    for device in "abcd":
        send("DDATA", device, 9, 10, HISTORICAL)
    wait_until(lambda: stored(site)["out/n/d"][-1]["p"] == 9)

    pages = (ask(site, f"values?topic=out/n/{device}") for device in "abcde")
    assert [one["value"] for page in pages for one in page["values"] if one["field"] == "p"] == [9, 9, 2, 3, 1]
