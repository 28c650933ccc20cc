"""The numbers of a topic for charts."""

import json
import math
import random
import socket
import threading
import time
from datetime import datetime
from pathlib import Path
from urllib.parse import urlencode

import pytest

from highway import Broker
from highway.history import recent, search as run_search
from highway.readings.decoding import parse_payload
from highway.readings.reducers import Thinned
from highway.readings.runs import Parsed, Run
from highway.readings.series import Series
from highway.server.http.routes import history as handlers
from highway.storage import RecordBatch
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S


@pytest.mark.parametrize(
    ("payload", "field", "number"),
    [
        ("21.5", "", 21.5),
        ('{"ts": 1790000000, "name": "A1", "on": true, "speed": 82}', "", 82),
        ('{"speed": 82, "gps": {"lat": 52.5}}', "gps.lat", 52.5),
        ('{"speed": "fast"}', "speed", None),
        ("NaN", "", None),
        ("1" + 400 * "0", "", None),
        ("on", "", 1),
        ("open", "", None),
        ('{"id": "17", "BME280": {"Temperature": 21.5}}', "", 21.5),
    ],
)
def test_the_number_of_a_payload(payload: str, field: str, number: float | None) -> None:
    series = Series(Thinned(1), field or None)
    series.add(Run([5], Parsed([parse_payload(payload.encode())])))
    assert series.reduced.points() == ([] if number is None else [(number, 5)])


def test_thinned_points_keep_the_extremes_and_the_time_span() -> None:
    chosen = random.Random(1)
    points = [(math.sin(at / 900), at * 1000) for at in range(20_000)]
    points[777] = (9.0, 777_000)
    thinned = Thinned(100)
    for value, time_ms in chosen.sample(points, len(points)):
        thinned.add([time_ms], [value])
    found = thinned.points()
    assert 50 <= len(found) <= 200
    assert set(found) <= set(points)
    assert (9.0, 777_000) in found
    assert found[0][1] < 400_000
    assert found[-1][1] > 19_600_000
    assert found == sorted(found, key=lambda point: point[1])


@pytest.mark.slow
def test_history_joins_the_logs_that_a_topic_has_used(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path, topics=[{"topic": "plant/#", "log": "plant"}])

    def history(**query: object) -> list[float]:
        answer = request(broker.data / "admin.sock", f"/api/v1/history?{urlencode({'topic': 'plant/pump', **query})}")
        assert answer.status == 200, answer.body
        values = [point["value"] for point in answer.json()]
        return values and [min(values), max(values)]  # messages of the same millisecond are one interval

    with broker:
        publish_all(broker.port, "plant/pump", [json.dumps({"bar": bar, "c": 60}).encode() for bar in range(300)])
        publish_all(broker.port, "plant/fan", [b"-1"] * 10)
        assert history() == history(points=1) == [0, 299]
        assert history(field="c") == [60, 60]
    broker.write_config({"topics": [{"topic": "plant/pump", "log": "pump"}, {"topic": "plant/#", "log": "plant"}]})
    with broker:
        publish_all(broker.port, "plant/pump", [b'{"bar": 300}', b'{"c": 61, "bar": 301}'])
        assert history() == [0, 301]
        assert history(**{"from": "-3"}) == [299, 301]
        assert history(until="-3") == [0, 298]
        assert history(**{"from": "@4000000000000"}) == []


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["MAX_SERIES", "MAX_INTERVALS", "MAX_TOPIC_BYTES", "MAX_QUERY_S"])
def test_a_query_above_a_limit_is_refused_with_advice(monkeypatch, limit):
    monkeypatch.setattr(handlers, limit, 0)
    with Broker() as broker:
        publish_all(broker.port, "a", [b"1"])
        answer = request(broker.data_dir / "admin.sock", "/api/v1/history?topic=%23")
    assert answer.status == 422
    assert "narrower filter" in answer.json()["detail"]
    if limit == "MAX_QUERY_S":  # a step saves no time
        assert "`history`" in answer.json()["detail"]
        assert "step" not in answer.json()["detail"]


def test_the_advice_after_a_timeout_depends_on_what_was_read(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_QUERY_S", 0)
    ranges = "from=300d&until=299d", "from=300d&until=1d", "from=300d&until=299d&time_field=$commit_ms"
    with Broker() as broker:
        publish_all(broker.port, "a", [b"1"])
        answers = [request(broker.data_dir / "admin.sock", f"/api/v1/series?topic=a&{one}") for one in ranges]
    old_day, *others = (answer.json()["detail"] for answer in answers)
    assert "`history`" in old_day
    assert "`time_field=$commit_ms`" in old_day
    assert "shorter" not in old_day
    assert all("shorter range" in advice and "time_field" not in advice for advice in others)


def test_a_query_lets_clients_publish_and_ends_when_its_own_client_disconnects(monkeypatch):
    began, ended = threading.Event(), threading.Event()

    async def endless_scan(*_):
        began.set()
        try:
            while True:
                yield RecordBatch(0, 0, 0, 0, b""), range(0)
        finally:
            ended.set()

    monkeypatch.setattr(run_search, "scan", endless_scan)
    with Broker({"http": {"port": 0}}) as broker:
        with socket.create_connection(("127.0.0.1", int(broker.http_url.rpartition(":")[2]))) as asking:
            asking.sendall(b"GET /api/v1/history?topic=a HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert began.wait(PATIENCE_S)
            publish_all(broker.port, "a", [b"1"])
            assert not ended.is_set()
        assert ended.wait(PATIENCE_S)


@pytest.mark.slow
def test_history_has_every_message_that_a_replay_has_also_around_damage(tmp_path):
    with BrokerProcess(tmp_path, topics=[{"topic": "#", "log": "all", "flush_bytes": "4KiB"}]) as broker:
        for topic in "aabaabaa":
            publish_all(broker.port, topic, [random.randbytes(50) for _ in range(500)])
    (segment,) = (broker.data / "logs").glob("all-*/*.log")
    data = bytearray(segment.read_bytes())
    data[len(data) // 2] ^= 1
    segment.write_bytes(data)
    with broker:
        publish_all(broker.port, "a", [b"in memory"])
        (point,) = request(broker.data / "admin.sock", "/api/v1/history?topic=a&aggregate=count").json()
        assert b"damaged" in request(broker.data / "admin.sock", "/readyz").body
        replayed = request(broker.data / "admin.sock", "/api/v1/logs/all/records?topic=a").lines()
    assert 2000 <= point["value"] == len(replayed) < 3001


def test_a_typed_plus_is_the_wildcard_and_an_encoded_space_stays_one():
    with Broker() as broker:
        address = broker.data_dir / "admin.sock"
        for number, topic in enumerate(["a/ /c", "a/b b/c"]):
            publish_all(broker.port, topic, [b"%d" % number])

        def values(query):
            return [point["value"] for point in request(address, f"/api/v1/history?{query}").json()]

        assert values("topic=a/+/c") == values("from=1h&topic=+/+/%23") == [0, 1]
        assert values("topic=a/b+b/+") == [1]
        assert values("topic=a/%20/c") == values(urlencode({"topic": "a/ /c"})) == [0]
        refused = request(address, "/api/v1/retained?topic=a/+/c", method="DELETE")
        assert refused.status == 400
        assert "%2B" in refused.json()["detail"]


def test_a_range_and_a_step_accept_the_durations_of_the_configuration():
    with Broker() as broker:
        publish_all(broker.port, "tank", [b"1"])
        answer = request(broker.data_dir / "admin.sock", "/api/v1/series?topic=tank&from=1y&until=1w&step=1w").json()
    assert answer["until_ms"] - answer["from_ms"] == (365 - 7) * 86_400_000
    assert answer["step_ms"] == 7 * 86_400_000


def test_count_leaves_out_empty_messages():
    with Broker() as broker:
        publish_all(broker.port, "door", [b"open", b"", b"0"])
        (series,) = request(broker.data_dir / "admin.sock", "/api/v1/series?topic=door&aggregate=count").json()[
            "series"
        ]
    assert (series["points"][0]["value"], series["missing"]) == (2, 1)


@pytest.fixture(scope="module")
def sensors():
    """Yield a function that publishes readings, which have their time in `ts`, and one that asks the API."""
    with Broker({"topics": [{"topic": "#", "log": "all", "time_field": "ts"}]}) as broker:

        def publish(topic, *readings):
            publish_all(broker.port, topic, [json.dumps(reading).encode() for reading in readings])

        def ask(path, **query):
            return request(broker.data_dir / "admin.sock", f"/api/v1/{path}?{urlencode(query)}").json()

        yield publish, ask


@pytest.mark.slow
@pytest.mark.parametrize("failed", [{"temp": None}, {"temp": "nan"}, {"temp": "defect"}, {}])
def test_the_default_field_is_the_same_in_every_range(sensors, failed):
    publish, ask = sensors
    level, start_ms = f"weather{failed.get('temp', '')}", int(time.time() - 600) * 1000
    temperatures = [failed if minute % 4 == 1 else {"temp": 20} for minute in range(6)]
    publish(f"{level}/a", *({"ts": start_ms + n * 60_000, **one, "hpa": 1000} for n, one in enumerate(temperatures)))
    for topic in (f"{level}/a", f"{level}/+"):
        for minute in range(3):
            (point,) = ask("history", topic=topic, aggregate="mean", **{"from": f"@{start_ms + minute * 60_000}"})
            assert (point["field"], point["value"]) == ("temp", 20)
    assert ask("values", topic=f"{level}/a")["field"] == "temp"


def test_a_sensor_that_has_failed_long_ago_still_has_its_chart(sensors):
    publish, ask = sensors
    publish("broken", 7, *["unavailable"] * 300)
    assert [point["value"] for point in ask("history", topic="broken")] == [7]


def test_a_reading_dated_in_the_future_is_not_current_and_does_not_stretch_a_chart(sensors):
    publish, ask = sensors
    now_ms = int(time.time()) * 1000
    ahead_ms = now_ms + 86_400_000
    publish("clock", {"ts": now_ms, "v": 2}, {"ts": now_ms - 9000, "v": 1, "mode": "eco"}, {"ts": ahead_ms, "v": 99})
    history = ask("series", topic="clock")
    assert [point["value"] for point in history["series"][0]["points"]] == [1, 2]
    assert (history["future"], history["series"][0]["last"]) == (1, "2")
    (forecast,) = ask("series", topic="clock", until=f"@{ahead_ms + 1}")["series"]
    assert (forecast["points"][-1]["value"], forecast["last"]) == (99, "2")
    last = [(one["field"], one["value"], one["time"]) for one in ask("values", topic="clock")["values"]]
    assert last == [("v", 2, now_ms), ("mode", "eco", now_ms - 9000)]
    wait_until(lambda: ask("tree")["complete"], what="the whole tree")
    latest = ask("tree", search="clock")["rows"][0]["latest"]
    assert (latest["number"], latest["future"]) == (None, True)


def test_a_backlog_does_not_replace_the_last_value_or_the_answer_says_so(sensors, monkeypatch):
    publish, ask = sensors
    now_s = int(time.time())
    publish("backlog", {"ts": now_s, "v": 25}, *({"ts": now_s - 86_400 + n, "v": 10} for n in range(120)))
    answer = ask("values", topic="backlog")
    assert (answer["values"][0]["value"], answer["complete"]) == (25, True)
    monkeypatch.setattr(recent, "MAX_READINGS", 110)
    answer = ask("values", topic="backlog")
    assert (answer["values"][0]["value"], answer["complete"]) == (10, False)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"readings": "senml"}, {}], ids=["senml", "default"])
def test_a_senml_series_has_one_unit_and_counts_the_others(keys):
    with Broker({"topics": [{"topic": "#", "log": "all", **keys}]}) as broker:
        publish_all(broker.port, "car", [b'[{"n":"0","u":"%RH","v":20}]', b'[{"n":"0","u":"lat","v":60}]'])
        (series,) = request(broker.data_dir / "admin.sock", "/api/v1/series?topic=car&aggregate=mean").json()["series"]
    assert (series["points"][0]["value"], series["unit"], series["unconverted"]) == (20, "%RH", 1)


@pytest.mark.parametrize(
    ("zone", "step", "first", "sums"),
    [
        ("Europe/Berlin", "1d", "2025-03-29T00:00+01:00", [24, 23, 3]),
        ("Europe/Berlin", "1d", "2025-10-25T00:00+02:00", [24, 25, 1]),
        ("America/Santiago", "1d", "2025-09-06T00:00-04:00", [24, 23, 3]),  # a day without midnight
        ("Europe/Berlin", "1h", "2025-10-26T00:00+02:00", [1] * 50),
        ("Asia/Kolkata", "12h", "2025-01-01T00:00+05:30", [12, 12, 12, 12, 2]),
    ],
)
def test_steps_follow_the_clocks_of_a_time_zone(sensors, zone, step, first, sums):
    publish, ask = sensors
    topic, first_ms = f"meter/{first[:10]}", int(datetime.fromisoformat(first).timestamp()) * 1000
    publish(topic, *({"ts": first_ms + hour * 3_600_000, "kwh": 1} for hour in range(50)))
    points = ask("history", topic=topic, step=step, aggregate="sum", time_zone=zone)
    assert [point["value"] for point in points] == sums
    assert [point["time"] for point in points] == [first_ms + sum(sums[:n]) * 3_600_000 for n in range(len(sums))]


def test_a_sum_that_json_can_not_hold_is_refused(sensors):
    publish, ask = sensors
    publish("huge", 1e308, 1e308)
    assert "beyond 1e308" in ask("history", topic="huge", aggregate="sum")["detail"]


def test_increase_is_the_growth_of_a_counter_and_the_same_in_every_range(sensors):
    publish, ask = sensors
    first_ms, hour_ms = 1_735_689_600_000, 3_600_000
    counted = {0: 24330.1, 12: 24335.2, 23: 24342.3, 30: 24343.3, 36: 24350.3, 40: 2.0, 47: 3.5, 60: 4.0}
    for hours in ([0, 12, 23, 30, 47, 60], [36, 40]):  # the reset is in a backlog
        publish("counter", *({"ts": first_ms + hour * hour_ms, "kwh": counted[hour]} for hour in hours))

    def growth(**query):
        return [point["value"] for point in ask("history", topic="counter", aggregate="increase", **query)]

    assert growth(step="1d") == [12.2, 11.5, 0.5]
    assert growth() == [24.2]
    second_day = {"from": f"@{first_ms + 24 * hour_ms}", "until": f"@{first_ms + 48 * hour_ms}"}
    assert growth(step="1d", **second_day) == growth(**second_day) == [11.5]
    assert ask("series", topic="counter", aggregate="increase", **second_day)["series"][0]["messages"] == 4
    assert (
        ask("series", topic="counter", aggregate="increase", **{"from": f"@{first_ms + 61 * hour_ms}"})["series"] == []
    )


@pytest.fixture(scope="module")
def described():
    """Like `sensors`, for entries with fields."""
    fields = {"temp": {"alarm": {"above": 8, "below": 0}}, "hum": {"path": "rh", "alarm": {"above": 90}}, "volt": {}}
    topics = [{"topic": "cold/+", "fields": fields}, {"topic": "door/+", "only_changes": True}]
    with Broker({"topics": topics}) as broker:

        def publish(topic, *readings):
            publish_all(broker.port, topic, [json.dumps(reading).encode() for reading in readings])

        def ask(path, **query):
            return request(broker.data_dir / "admin.sock", f"/api/v1/{path}?{urlencode(query)}").json()

        yield publish, ask


def test_a_series_says_how_to_draw_it(described):
    publish, ask = described

    def drawing(topic, **query):
        (series,) = ask("series", topic=topic, **query)["series"]
        return series["only_changes"], series["limits"]

    publish("cold/box", {"temp": 4, "rh": 50, "volt": 3})
    publish("door/front", "ON")
    assert drawing("cold/box") == (False, {"above": 8, "below": 0})
    assert drawing("cold/box", field="hum") == drawing("cold/box", field="rh") == (False, {"above": 90})
    assert drawing("cold/box", field="volt") == (False, {})
    assert drawing("door/+") == (True, {})


@pytest.mark.parametrize(
    ("readings", "field"),
    [
        ([{"volt": 3, "rh": 50}, {"volt": 3}], "hum"),
        ([{"temp": None, "volt": 3}], "volt"),
        ([{"lux": 200}], "lux"),
        ([{"temp": 4, "rh": 50}, {"rh": 50}], "temp"),
        (["offline"], "temp"),
    ],
)
def test_a_sensor_that_lacks_the_first_field_opens_on_one_that_it_has(described, readings, field):
    publish, ask = described
    topic = f"cold/{field}-{len(readings)}"
    publish(topic, *readings)
    (series,) = ask("series", topic=topic)["series"]
    assert series["field"] == ask("values", topic=topic)["field"] == field
    assert bool(series["points"]) == (readings != ["offline"])


def test_the_first_field_stays_the_default_for_a_range_in_which_its_probe_has_failed(described):
    publish, ask = described
    publish("cold/failed", {"temp": 4, "rh": 50}, *[{"rh": 50}] * 30)
    assert [(point["field"], point["value"]) for point in ask("history", topic="cold/failed")] == [("temp", 4)]
