"""In a whole broker, a message at which a reader keeps failing is skipped and reported, and the others are read."""

import json
import threading

import pytest

from highway.alarms.values.sensor import Sensor
from highway.history.writer import Writer
from highway.readings import decoding, senml
from highway.readings.blocks import head_of
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.server.health.examples import WITH_ALARM, WITH_HISTORY
from tests.server.health.running_site import METERS

pytestmark = pytest.mark.slow

BAD = {"kwh": 2, "poison": True}
HUGE_PACK = [{"bn": "b" * 50_000}, *({"n": str(number), "v": 1} for number in range(8000))]
TOO_DEEP = {"kwh": 9, "x": json.loads("[" * 1000 + "]" * 1000)}


@pytest.fixture
def poison(monkeypatch):
    """Plant a bug in the JSON parser, which fails at payloads with one of the words in the returned set."""
    words = {b"poison"}

    def from_json(payload, parse=decoding.from_json):
        if any(word in payload for word in words):
            raise KeyError(payload)
        return parse(payload)

    monkeypatch.setattr(decoding, "from_json", from_json)
    return words


def reports(site):
    return [finding.text for finding in site.found(ProblemKind.UNREADABLE_MESSAGE)]


def assert_reported(site, reader, reason="internal error (KeyError)"):
    """The message at offset 1 is reported, and still is after a restart."""
    expected = f"{reader} has skipped 1 unreadable message, at offset 1 of log meter: {reason}"
    wait_until(lambda: reports(site))
    site.restart()
    (text,) = reports(site)
    assert text.startswith(expected)


def open_alarms(site):
    return site.core.storage.logs["_alarms"].high_watermark


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (BAD, "internal error (KeyError)"),
        (HUGE_PACK, "the message repeats too much"),
        (TOO_DEEP, "the message's JSON has more than 1,000 levels"),
    ],
    ids=range(3),
)
def test_the_alarm_check_evaluates_the_messages_around_a_bad_one(site, poison, bad, reason):
    site.start(topics=[WITH_ALARM])
    site.publish({"kwh": 9}, bad, {"kwh": 1})
    site.publish({"kwh": 9}, topic="meter/2")
    wait_until(lambda: open_alarms(site) == 3)
    assert_reported(site, "The alarm check of log meter", reason)


def test_the_alarm_check_skips_a_message_whose_evaluation_fails(site, monkeypatch, task_failures):
    def add(sensor, stamp, values, *others, add=Sensor.add):
        changes = add(sensor, stamp, values, *others)  # first, so that the sensor is left changed
        if 66 in values:
            raise KeyError
        return changes

    monkeypatch.setattr(Sensor, "add", add)
    site.start(topics=[WITH_ALARM])
    site.publish({"kwh": 1}, {"kwh": 66}, {"kwh": 9})
    site.publish({"kwh": 9}, topic="meter/2")
    wait_until(lambda: open_alarms(site) == 2)
    assert_reported(site, "The alarm check of log meter")
    task_failures.clear()


@pytest.mark.parametrize("word", [b"{", b"kwh"], ids=["any payload", "any reading"])
def test_the_alarm_check_skips_nothing_while_every_message_fails(site, poison, task_failures, word):
    poison.add(word)
    site.start(topics=[WITH_ALARM])
    site.publish({"kwh": 9})
    wait_until(lambda: site.found(ProblemKind.FAILED_TASK) or reports(site))
    assert reports(site) == []
    poison.clear()
    wait_until(lambda: open_alarms(site) == 1)
    task_failures.clear()


def test_a_history_skips_nothing_while_every_number_fails(site, poison, task_failures):
    poison.add(b".5")
    site.start(topics=[WITH_HISTORY])
    site.publish({"kwh": 7.5}, {"kwh": 8.5})
    site.pass_time(1801)  # half of the log's retention
    site.call(site.reloader.histories.wake)
    wait_until(lambda: site.call(site.reloader.histories.status)[0]["error"] or reports(site))
    assert reports(site) == []
    poison.clear()
    task_failures.clear()


def test_last_values_come_from_the_message_before_a_bad_one(site, poison):
    site.start()
    site.publish({"kwh": 1}, BAD)
    assert '"value": 1' in json.dumps(ask(site, "values?topic=meter/1"))


def test_last_values_resolve_a_large_pack_once_and_outside_the_event_loop(site, monkeypatch):
    threads, resolve = [], senml._resolve
    site.start()
    site.publish([{"n": f"meter{number}", "v": number} for number in range(3000)])
    monkeypatch.setattr(senml, "_resolve", lambda pack: threads.append(threading.get_ident()) or resolve(pack))
    assert ask(site, "values?topic=meter/1")["values"][7]["value"] == 7
    assert len(threads) == 1
    assert site.call(threading.get_ident) not in threads


def test_a_history_has_the_messages_around_a_bad_one(site, poison, monkeypatch):
    def append(writer, topics, payloads, append=Writer._append):
        readings.extend(head_of(payload).readings for payload in payloads)
        return append(writer, topics, payloads)

    readings = []
    monkeypatch.setattr(Writer, "_append", append)
    site.start(topics=[WITH_HISTORY])
    site.publish({"kwh": 1}, BAD, {"kwh": 3})
    site.pass_time(1801)  # half of the log's retention
    site.call(site.reloader.histories.wake)
    wait_until(lambda: readings and not site.call(site.reloader.histories.status)[0]["lag_records"])
    assert readings == [2]
    assert site.found(ProblemKind.FAILED_TASK) == []
    assert_reported(site, "The history of log meter")


def test_a_sink_keeps_a_bad_message_as_a_dead_letter_that_can_be_retried(site, poison):
    def posted():
        return [row["kwh"] for asked in site.web.taken if asked.path == "/rows" for row in json.loads(asked.body)]

    site.start(sinks={"up": site.http_sink(columns={"kwh": {"type": "integer"}}, start="earliest")})
    site.publish({"kwh": 1}, BAD, {"kwh": 3})
    wait_until(lambda: posted() == [1, 3] and not ask(site, "bridges/up")["lag_records"])
    assert_reported(site, "Sink up")
    poison.clear()
    site.command("sink", "retry", "up")
    wait_until(lambda: 2 in posted())


def test_a_parquet_file_has_the_messages_around_a_bad_one(site, poison):
    parquet = pytest.importorskip("pyarrow.parquet", reason="pyarrow is not installed")
    folder = site.folder / "archive"
    sink = {"topics": ["meter/+"], "columns": {"kwh": {"type": "integer"}}, "start": "earliest"}
    sink["parquet"] = {"directory": str(folder), "period": "hour"}
    site.start(topics=[METERS | {"retention": "1d"}], sinks={"up": sink})
    site.publish({"kwh": 1}, BAD, {"kwh": 3})
    site.pass_time(7200)
    wait_until(lambda: ask(site, "bridges/up")["acknowledged"] == 2)
    assert sorted(parquet.read_table(folder)["kwh"].to_pylist()) == [1, 3]
    assert_reported(site, "Sink up")


def test_a_route_republishes_the_messages_around_a_bad_one(site, poison):
    route = {"topics": ["meter/+"], "unpack": {"to": "out/{kwh}"}, "start": "earliest"}
    site.start(topics=[METERS, {"topic": "out/+", "log": "out"}], sinks={"up": route})
    site.publish({"kwh": 1}, BAD, {"kwh": 3})
    wait_until(lambda: ask(site, "bridges/up")["acknowledged"] == 2)
    assert [one["from"] for one in ask(site, "bridges/up")["set_aside_offsets"]] == [1]
    assert_reported(site, "Sink up")


def test_a_route_goes_on_after_a_message_whose_readings_it_cannot_sort(site, monkeypatch):
    def to_times_ms(found, *others, convert=decoding.to_times_ms):
        if "poison" in found:
            raise KeyError
        return convert(found, *others)

    monkeypatch.setattr(decoding, "to_times_ms", to_times_ms)
    route = {"topics": ["meter/+"], "unpack": {"each": "list", "to": "out/{id}"}, "start": "earliest"}
    out = {"topic": "out/+", "log": "out", "time_field": "ts", "alarm_time": "arrival"}
    site.start(topics=[METERS, out], sinks={"up": route})
    site.publish(*({"id": 1, "list": [{"ts": time}, {"ts": time}]} for time in (1, "poison", 3)))
    wait_until(lambda: ask(site, "bridges/up")["acknowledged"] == 2)
    assert [one["from"] for one in ask(site, "bridges/up")["set_aside_offsets"]] == [1]
    assert_reported(site, "Sink up")
