"""What an edit says of the readings that a sink misses, or writes elsewhere."""

# ruff: noqa: F811  the fixture `site`

import csv
import json
import shlex

import pytest

from tests.harness.broker_process import free_port
from tests.harness.commands import output_of
from tests.history.edited_site import site  # noqa: F401

pytestmark = pytest.mark.slow

FIELDS = {"n": {"scale": 0.5}, "order": {"path": "a.b", "type": "integer"}}
ROOMS = {"topic": "room/#", "log": "rooms", "history": "10y", "fields": FIELDS}
HOW = pytest.mark.parametrize("how", ["reload", "restart"])


@pytest.fixture
def sink():
    url = f"http://127.0.0.1:{free_port()}/write?db=site"

    def sink(*topics, name="db", measurement=None, **keys):
        target = {"url": url} | ({"measurement": measurement} if measurement else {})
        return {name: {"topics": topics, "influxdb": target, **keys}}

    return sink


def saved_by(warning, folder):
    words = shlex.split(warning.partition("save them now: highway ")[2])
    output_of(*words)
    with (folder / words[words.index("-o") + 1]).open() as file:
        return sorted(tuple(row.values())[1:] for row in csv.DictReader(file))


@HOW
def test_a_new_sink_is_told_how_to_get_the_readings_that_only_the_history_has(site, sink, how, tmp_path, monkeypatch):
    def warnings(sinks):
        return [text for text in site.diff(ROOMS, sinks=sinks).warnings if text.startswith("sinks.")]

    monkeypatch.chdir(tmp_path)
    site.restart(ROOMS)
    for topic in "room/lab", "room/it's (1)", "room/hall/door", "room/hall":
        site.publish(topic, [{"n": 3, "a": {"b": 7}}])
    site.pass_days(1)
    assert warnings(sink("room/#")) == []
    site.pass_days(10)
    site.publish("room/lab", [{"n": 5}])
    site.publish("room/new", [{"n": 5}])
    site.pass_days(1)
    assert warnings(sink("room/new", "door")) == warnings(sink("room/#", start="latest")) == []

    columns = {"half": {"field": "n"}, "absent": {"type": "text"}}
    (warning,) = warnings(sink("room/it's (1)", "+/hall/#", "room/hall/+", name="some", columns=columns))
    assert saved_by(warning, tmp_path) == [(f"room/{name}", "1.5", "") for name in ("hall", "hall/door", "it's (1)")]

    (warning,) = getattr(site, how)(ROOMS, sinks=sink("room/lab"))
    ((topic, n, order, payload),) = saved_by(warning, tmp_path)
    assert (topic, n, order, json.loads(payload)) == ("room/lab", "1.5", "7", {"n": 3, "a": {"b": 7}})
    assert getattr(site, how)(ROOMS, sinks=sink("room/lab")) == []
    assert warnings(sink("room/lab", name="renamed")) == []


def test_a_new_sink_misses_imported_readings(site, sink, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site.restart(ROOMS)
    (tmp_path / "old.csv").write_text("time,n\n2025-01-01 10:00,4\n")
    site.command("import", "readings", "old.csv", "--topic", "room/lab", "--apply")
    assert not site.diff(ROOMS, sinks=sink("room/hall")).warnings
    (warning,) = site.diff(ROOMS, sinks=sink("room/+", payload=False)).warnings
    assert saved_by(warning, tmp_path) == [("room/lab", "4.0", "")]


@HOW
def test_points_that_move_to_another_measurement_get_a_warning(site, sink, how):
    def entry(name):
        return ROOMS | {"topic": f"room/{name}", "log": name}

    sinks = sink("room/+") | sink("room/+", name="fixed", measurement="all") | sink("room/hall", name="hall")
    sinks["hall"]["influxdb"]["url"] += "2"
    site.restart(ROOMS, sinks=sinks)
    site.publish("room/lab", [{"n": 1}])
    assert getattr(site, how)(entry("unused"), ROOMS, sinks=sinks) == []
    (warning,) = getattr(site, how)(entry("lab"), ROOMS, sinks=sinks)
    assert warning.startswith("sinks.db: room/lab moves from the measurement rooms to lab; ")
    assert getattr(site, how)(entry("lab"), ROOMS, sinks=sinks) == []


def test_the_points_of_expired_messages_move_too(site, sink):
    plain = {"topic": "room/#", "log": "rooms"}
    site.restart(plain)
    site.publish("room/lab", [{"n": 1}])
    site.pass_days(10)
    site.reload(plain, sinks=sink("room/+"))
    (warning,) = site.diff({"topic": "room/lab", "log": "lab"}, plain, sinks=sink("room/+")).warnings
    assert "set `measurement: rooms`" in warning
