"""`highway query`, and that it selects and dates readings as history and export do."""

import json
import shutil
import sys
import time
from datetime import datetime
from types import SimpleNamespace
from urllib.parse import urlencode

import duckdb
import pytest

from highway.broker.extensions.bridge_properties import Trail
from highway.cli.console.exits import Exit
from highway.exporting import export
from highway.storage import DISK, LogSettings
from highway.storage.settings import StorageSettings
from tests.harness.broker_process import BrokerProcess
from tests.harness.clock import ManualClock
from tests.harness.commands import highway, run_at
from tests.harness.http import request
from tests.storage.harness import StorageHarness

HOUR_MS = 3_600_000
BEGIN_MS = (int(time.time() * 1000) // HOUR_MS - 100) * HOUR_MS
SIM = 1234567890123456789
NS_TEXT = "2026-09-21T14:13:20.123"
TOPICS = [{"topic": "road/#", "log": "road"}, {"topic": "meter/#", "log": "meter", "time_field": "ts"}]


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """Two roads with readings in three hours. Three days later, one more of the second hour arrives in each log."""
    process = BrokerProcess(tmp_path_factory.mktemp("query"), topics=TOPICS)
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(BEGIN_MS), process.data)
    storage.open([LogSettings("road"), LogSettings("meter"), LogSettings("other")])
    for hour in range(3):
        storage.store("road", *(b'{"speed":%d}' % (hour * 10 + n) for n in (1, 3)), topic=b"road/A1")
        storage.store("road", *[b'{"speed":"50.5","gps":{"lat":48}}'] * 1000, topic=b"road/A2")
        storage.clock.advance(3600)
    storage.clock.advance(72 * 3600)
    storage.log("road").append([b"road/A1"], [1], [Trail(1, BEGIN_MS + HOUR_MS + 5).encode()], [b'{"speed":18}'])
    storage.store("road", b'{"speed":"defect"}', b'{"battery":3}', topic=b"road/A1")
    storage.store("meter", b'{"ts":%d,"speed":7,"sim":%d}' % (BEGIN_MS // 1000 + 3601, SIM), topic=b"meter/1")
    storage.store("other", b"21.5", b"22", b"=1+1", topic=b"bare")
    storage.store("other", b'{"n":0.5}', b'{"n":%d}' % SIM, b"\xff", topic=b"odd")
    storage.close()
    with process:
        yield process


def rows(broker, statement, *words):
    ran = run_at(broker, "query", statement, "--json", *words)
    assert ran.code == 0, ran.err
    return [tuple(json.loads(line).values()) for line in ran.out.splitlines()]


def get(broker, path, **query):
    return request(broker.data / "admin.sock", f"/api/v1/{path}?{urlencode(query)}")


@pytest.mark.slow
@pytest.mark.parametrize("topic", [[], ["--topic", "road/A2"]], ids=["log", "topic"])
@pytest.mark.parametrize("until", ["1002", f"@{BEGIN_MS + HOUR_MS}"], ids=["offset", "time"])
def test_a_count_runs_back_from_until(broker, topic, until):
    words = ["--from", "-3", "--until", until, *topic]
    assert rows(broker, "select log_offset from readings order by 1", "--log", "road", *words) == [
        (999,),
        (1000,),
        (1001,),
    ]
    exported = run_at(broker, "export", "jsonl", "road", *words).out.splitlines()
    assert [json.loads(line)["offset"] for line in exported] == [999, 1000, 1001]


@pytest.mark.slow
@pytest.mark.parametrize("until", ["2004", f"@{BEGIN_MS + 2 * HOUR_MS}"], ids=["offset", "time"])
def test_a_count_in_the_history_runs_back_from_until(broker, until):
    points = get(broker, "history", topic="road/A1", field="speed", until=until, **{"from": "-3"}).json()
    assert [point["value"] for point in points] == [3, 11, 13]


@pytest.mark.slow
def test_the_hourly_mean_equals_that_of_an_export_and_of_the_history(broker, tmp_path):
    hourly = "select topic, epoch_ms(time) // 3600000, avg(speed) from {} where speed > 0 group by all order by all"
    found = rows(broker, hourly.format("readings"), "--topic", "road/+")
    assert [row[2] for row in found] == [2, 14, 22, 50.5, 50.5, 50.5]
    target = tmp_path / "road.parquet"
    assert (
        "don't convert: 1 of speed"
        in run_at(broker, "export", "parquet", "road", "--field", "speed:float", "-o", target).err
    )
    assert duckdb.sql(hourly.format(f"'{target}'")).fetchall() == found
    points = get(broker, "history", topic="road/+", field="speed", step="1h").json()
    assert [(point["topic"], point["time"] / HOUR_MS, point["value"]) for point in points] == found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "time_field", "speeds"),
    [
        ("road/A1", "", [11, 13, 18]),
        ("road/A1", "$commit_ms", [11, 13]),
        ("meter/1", "", [7]),
        ("meter/1", "$commit_ms", []),
    ],
)
def test_a_late_reading_belongs_to_the_hour_in_which_it_was_taken(broker, topic, time_field, speeds):
    period = {"topic": topic, "from": f"@{BEGIN_MS + HOUR_MS}", "until": f"@{BEGIN_MS + 2 * HOUR_MS}"}
    words = [f"--{name}={value}" for name, value in {**period, "time-field": time_field}.items() if value]
    assert [speed for (speed,) in rows(broker, "select speed from readings", "--field=speed", *words)] == speeds
    exported = run_at(broker, "export", "jsonl", topic.partition("/")[0], "--field=speed", *words).out.splitlines()
    assert [json.loads(line)["speed"] for line in exported] == speeds
    assert [point["value"] for point in get(broker, "history", time_field=time_field, **period).json()] == speeds


@pytest.mark.slow
def test_readings_keep_their_times_when_their_log_loses_its_entry(tmp_path):
    def times():
        (point,) = get(broker, "history", topic="meter/1").json()
        ((queried,),) = rows(broker, "select epoch_ms(time) from readings")
        exported = json.loads(run_at(broker, "export", "jsonl", "meter").out)
        return {point["time"], queried, exported["time_ms"]}

    def reload(**entry):
        broker.write_config({"topics": [{"topic": "meter/#", **entry}]})
        assert run_at(broker, "reload").code == 0

    with BrokerProcess(tmp_path, topics=TOPICS) as broker:
        reading = json.dumps({"ts": BEGIN_MS, "speed": 7})
        assert highway("pub", "-p", str(broker.port), "-q", "1", "-t", "meter/1", "-m", reading).code == 0
        reload(log="renamed", time_field="ts")
        assert times() == {BEGIN_MS}
        broker.kill()
        broker.start()
        assert times() == {BEGIN_MS}
        reload(log="meter")  # an entry without the key turns it off
        ((commit_ms,),) = rows(broker, "select epoch_ms(commit_time) from readings")
        assert times() == {commit_ms}


@pytest.mark.parametrize(
    ("aggregate", "values"),
    [("min", [1, 11, 21]), ("max", [3, 18, 23]), ("last", [3, 18, 23]), ("count", [2, 3, 2]), ("sum", [4, 42, 44])],
)
def test_history_has_one_value_for_each_step(broker, aggregate, values):
    points = get(broker, "history", topic="road/A1", field="speed", step="1h", aggregate=aggregate).json()
    assert points == [
        {"time": BEGIN_MS + hour * HOUR_MS, "value": value, "field": "speed"} for hour, value in enumerate(values)
    ]


def test_a_series_keeps_to_one_field_and_counts_the_other_messages(broker):
    (series,) = get(broker, "series", topic="road/A1").json()["series"]
    assert (series["field"], series["fields"], series["last"]) == ("speed", ["speed", "battery"], "23")
    assert (series["messages"], series["missing"], series["unconverted"]) == (9, 1, 1)


@pytest.mark.parametrize(
    "wrong", [{"step": "0s"}, {"step": "often"}, {"aggregate": "total"}, {"time_zone": "Berlin"}, {"field": "a..b"}]
)
def test_history_names_a_wrong_parameter(broker, wrong):
    answer = get(broker, "history", topic="road/A1", **wrong)
    assert answer.status == 400
    assert next(iter(wrong)) in answer.json()["detail"]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "topic", "expected"),
    [
        ("select sum(value) from readings", "bare", [(43.5,)]),
        ("select sim, date_diff('day', time, commit_time) >= 3 from readings", "meter/1", [(SIM, True)]),
        ('select distinct "gps.lat" from readings', "road/A2", [(48,)]),
        ("select speed from readings where speed = (select max(SPEED) from readings)", "road/A1", [(23,)]),
        ("select count(*) from (select distinct * from readings)", "road/A2", [(3000,)]),
        ("select count(distinct r) from readings r", "road/A2", [(3000,)]),
        ("select payload_bytes from readings where payload is null", "#", [("/w==",)]),
        ("select max(time) - min(time) from readings", "road/A2", [(7200,)]),
        ("select count(*) from readings", "nothing", [(0,)]),
        ("select to_timestamp(0) a, 'nan'::double a, 1.5", "bare", [("1970-01-01T00:00:00.000Z", None, 1.5)]),
    ],
)
def test_statements(broker, statement, topic, expected):
    assert rows(broker, statement, "--topic", topic) == expected


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("t", NS_TEXT),
        ("t::timestamptz_ns", f"{NS_TEXT}Z"),
        ("'12:00:00.123456789'::time_ns", "12:00:00.123456"),
        ("[t, null]", [NS_TEXT, None]),
        ("array_value(t)", [NS_TEXT]),
        ("{'sent': [t], 'count': 1}", {"sent": [NS_TEXT], "count": 1}),
        ("map([t], [t])", [[NS_TEXT, NS_TEXT]]),
        ("[map {}]", [[]]),
    ],
)
def test_nanoseconds_are_printed_like_other_times_at_any_depth(broker, expression, expected):
    assert rows(broker, f"select {expression} from (select make_timestamp_ns(1790000000123456789) t)") == [(expected,)]


@pytest.mark.slow
def test_the_result_is_a_table_or_csv(broker):
    words = ["query", "select payload, value from readings", "--topic", "bare"]
    assert run_at(broker, *words).out.split()[:4] == [b"payload", b"value", b"21.5", b"21.5"]
    ran = run_at(broker, *words, "--format", "csv")
    assert ran.out == b"payload,value\n21.5,21.5\n22,22.0\n'=1+1,\n"
    assert ran.err == "highway: values that don't convert: 1 of value\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "advice"),
    [
        ("select sped from readings", "speed"),
        ("from road", "the table readings"),
        ("selec 1", "syntax"),
        (" ", "empty"),
        ("select topic::int from readings", "convert"),
    ],
)
def test_a_wrong_statement_gets_advice(broker, statement, advice):
    ran = run_at(broker, "query", statement)
    assert (ran.code, ran.out) == (Exit.USAGE, b"")
    assert advice in ran.err


def test_a_result_without_damaged_messages_says_so(broker, tmp_path):
    shutil.copytree(broker.data, tmp_path / "data", ignore=shutil.ignore_patterns("*.sock", "*.tmp"))
    segment = max((tmp_path / "data").glob("logs/road-*/*.log"), key=lambda path: path.stat().st_size)
    data = bytearray(segment.read_bytes())
    data[-5] ^= 1
    segment.write_bytes(data)
    ran = highway("query", "select count(*) from readings", "--data-dir", tmp_path / "data")
    assert ran.code == Exit.DAMAGED
    assert "log road: offsets" in ran.err


def test_without_duckdb_the_command_says_how_to_install_it(broker, monkeypatch):
    monkeypatch.setitem(sys.modules, "highway.exporting.sql", None)
    monkeypatch.delattr("highway.exporting.sql", raising=False)
    assert "'duckdb>=" in run_at(broker, "query", "select 1").err


def test_a_long_integer_beside_a_fraction_is_not_rounded_in_parquet(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(export, "_CHUNK_RECORDS", 1)
    target = tmp_path / "odd.parquet"
    assert run_at(broker, "export", "parquet", "other", "--topic", "odd", "--field", "n", "-o", target).code == 0
    assert duckdb.sql(f"select n from '{target}'").fetchall() == [("0.5",), (str(SIM),), (None,)]


def test_copy_writes_a_file(broker, tmp_path):
    target = tmp_path / "bare.parquet"
    assert run_at(broker, "query", f"copy (select value from readings) to '{target}'", "--topic", "bare").code == 0
    assert duckdb.sql(f"from '{target}'").fetchall() == [(21.5,), (22,), (None,)]


@pytest.fixture(scope="module")
def changing_sensors(tmp_path_factory):
    """One sensor fails after its first reading, and another one gets a new field."""
    data = tmp_path_factory.mktemp("changing")
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(BEGIN_MS), data)
    storage.open([LogSettings("road")])
    storage.store("road", b'{"speed":80}', topic=b"road/failing")
    storage.clock.advance(10 * 3600)
    storage.store("road", b"21.5", b'{"value":3}', b'{"lane":1}', topic=b"road/mixed")
    storage.store("road", *[b'{"lane":1}'] * 2000, b'{"battery":3}', topic=b"road/updated")
    storage.store("road", b'{"lane":%d}' % SIM, b'{"lane":"%d"}' % SIM, topic=b"road/long")
    storage.store("road", *[b'{"speed":"defect"}'] * 2000, topic=b"road/failing")
    storage.close()
    return SimpleNamespace(data=data)


def test_messages_outside_of_the_range_do_not_decide_a_type(changing_sensors):
    assert rows(changing_sensors, "select avg(speed) from readings", "--until", "95h") == [(80,)]


@pytest.mark.slow
def test_a_new_field_is_found_although_other_topics_fill_the_end_of_the_log(changing_sensors):
    assert rows(changing_sensors, "select max(battery) from readings", "--topic", "road/updated") == [(3,)]


def test_a_range_without_readings_has_the_usual_columns(changing_sensors):
    assert rows(changing_sensors, "select count(speed) from readings", "--from", "1h") == [(0,)]


@pytest.mark.slow
def test_value_is_a_bare_payload_or_the_field_of_that_name(changing_sensors):
    assert rows(changing_sensors, "select value from readings", "--topic", "road/mixed") == [(21.5,), (3,), (None,)]
    as_text = rows(changing_sensors, "select value from readings", "--topic", "road/mixed", "--field", "value:text")
    assert as_text == [("21.5",), ("3",), (None,)]


def test_a_filter_without_messages_is_named_as_the_cause(changing_sensors):
    assert "check --topic" in run_at(changing_sensors, "query", "select speed from readings", "--topic", "none/#").err


@pytest.mark.slow
def test_a_long_integer_outside_of_the_sample_is_not_rounded(changing_sensors):
    statement = "select lane from readings where topic = 'road/long'"
    assert rows(changing_sensors, statement) == [(None,), (None,)]
    complaint = run_at(changing_sensors, "query", statement).err
    assert "2 of lane" in complaint
    assert "--field lane:integer" in complaint
    assert rows(changing_sensors, statement, "--field", "lane:integer") == [(SIM,), (SIM,)]
    assert rows(changing_sensors, statement, "--field", "lane:float") == [(float(SIM),), (float(SIM),)]


@pytest.mark.slow
def test_a_local_time_is_not_printed_as_utc(broker):
    ((zoned,),) = rows(broker, "set TimeZone = 'Asia/Tokyo'; select min(time) from readings")
    assert zoned.endswith("+09:00")
    assert datetime.fromisoformat(zoned).timestamp() * 1000 == BEGIN_MS
    local = rows(broker, "select min(time) at time zone 'Asia/Tokyo' from readings")
    assert local == [(zoned.removesuffix("+09:00"),)]


@pytest.mark.slow
def test_the_history_of_one_sensor_among_many_has_each_reading_once(tmp_path):
    process = BrokerProcess(tmp_path, topics=TOPICS)
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(BEGIN_MS), process.data)
    storage.open([LogSettings("road")])
    for hour in range(100):
        names = [b"road/%d" % (number % 1500) for number in range(hour * 1000, hour * 1000 + 1000)]
        storage.log("road").append(names, [1] * 1000, [b""] * 1000, [b"%50d" % hour] * 1000)
        storage.settle()
        storage.clock.advance(3600)
    storage.close()
    with process:
        points = get(process, "history", topic="road/77", until="90078").json()
    hours = [offset // 1000 for offset in range(77, 90_078, 1500)]
    assert points == [{"time": BEGIN_MS + hour * HOUR_MS, "value": hour, "field": "."} for hour in hours]


@pytest.mark.slow
def test_offsets_left_unused_by_a_crash_and_then_by_a_move_are_no_damage(tmp_path):
    with BrokerProcess(tmp_path, topics=TOPICS) as broker:
        assert highway("pub", "-p", str(broker.port), "-q", "1", "-t", "road/A1", "-m", "1").code == 0
        broker.kill()
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(BEGIN_MS), broker.data)
    storage.open([LogSettings("road")])
    log = storage.log("road")
    log.skip_to(log.log_end_offset + 10)
    storage.store("road", b"2")
    assert [gap.reason for gap in log.gaps] == ["unclean-stop", "skipped"]
    storage.close()
    assert rows(broker, "select value from readings") == [(1,), (2,)]
    assert run_at(broker, "export", "csv", "road").code == 0


@pytest.mark.slow
def test_a_log_that_is_named_counts_with_its_dollar_topics(tmp_path):
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(BEGIN_MS), tmp_path)
    storage.open([LogSettings("road"), LogSettings("_alarms")])
    storage.store("road", b"1", topic=b"road/A1")
    storage.store("_alarms", b'{"state":"high"}', b'{"state":"ok"}', topic=b"$highway/alarms/road/A1")
    storage.close()
    site = SimpleNamespace(data=tmp_path)
    assert rows(site, "select state from readings", "--log", "_alarms") == [("high",), ("ok",)]
    assert rows(site, "select state from readings", "--log", "_alarms", "--from", "-1") == [("ok",)]
    assert rows(site, "select count(*) from readings", "--topic", "$highway/alarms/#") == [(2,)]
    assert rows(site, "select topic from readings") == [("road/A1",)]
    assert len(run_at(site, "export", "jsonl", "_alarms").out.splitlines()) == 2
