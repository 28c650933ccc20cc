"""Queries and exports give true values after an entry is added late, or corrected."""

# ruff: noqa: F811  the tests' parameters name the imported fixture

import csv
import json
from datetime import UTC, datetime

import pytest

from highway.descriptions import UNDESCRIBED
from highway.exporting import export
from tests.harness.commands import highway
from tests.history.answers import query
from tests.history.edited_site import site  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

FIRST_S = 1_735_689_600  # 2025-01-01
TEMP = {"path": "t", "scale": 0.1, "unit": "°C"}
ROAD = {"topic": "road/+", "log": "road", "time_field": "ts", "fields": {"temp": TEMP, "ice": {"type": "boolean"}}}
HALL = {"topic": "hall/+", "log": "hall", "time_field": "at", "fields": {"temp": {"unit": "°F"}}}
OTHER = {"topic": "#", "log": "other"}
KEPT = {"history": "3650d", "retention": "1d"}


def day(number):
    return datetime.fromtimestamp(FIRST_S + 86_400 * number, UTC).date().isoformat()


def readings(*values, key="t"):
    """Return a reading for each day."""
    return [{"ts": FIRST_S + 86_400 * number, key: value, "ice": 0} for number, value in enumerate(values)]


def corrected(*corrections, **keys):
    return {**ROAD, "corrections": list(corrections), **keys}


def exported(site, *words):
    ran = highway("export", "csv", *words, "--no-payload", "--data-dir", site.files.data)
    assert ran.code == 0, ran.err
    return list(csv.DictReader(ran.out.decode().splitlines())), ran.err


@pytest.mark.parametrize("days", [0, 3], ids=["messages", "blocks"])
@pytest.mark.parametrize("is_late", [False, True], ids=["described", "late"])
def test_a_query_has_the_corrected_values(site, is_late, days):
    entry = corrected(
        {"topic": "road/b", "fields": {"temp": {"add": -0.5}}},
        {"topic": "road/a", "from": day(1), "until": day(2), "fields": {"temp": {"valid": False}}},
        {"topic": "road/c", "until": day(1), "fields": {"temp": {"path": "old", "scale": 1}}},
    )
    entries = [entry, OTHER | KEPT] if is_late else [entry | KEPT, OTHER]
    site.restart(*entries[is_late:])
    site.publish("road/a", readings(200, 999, 220))
    site.publish("road/b", readings(215))
    site.publish("road/c", [*readings(18, key="old"), readings(0, 190)[1]])
    site.reload(*entries)
    site.pass_days(days)
    site.stop()

    true = [
        ("road/a", 0, 20),
        ("road/a", 1, None),
        ("road/a", 2, 22),
        ("road/b", 0, 21),
        ("road/c", 0, 18),
        ("road/c", 1, 19),
    ]
    data = site.files.data
    assert query(data, "select topic, day(time) - 1, temp from readings order by all") == (true, "")
    assert query(data, "select avg(temp), any_value(typeof(ice)) from readings") == ([(20, "BOOLEAN")], "")
    assert query(data, "select avg(x) from readings", "--field", "x=temp", "--from", day(1))[0] == [(20.5,)]
    assert query(data, "select avg(temp), count(payload) from (select * from readings)")[0] == [(20, 0 if days else 6)]
    if not days:
        # A request's time field also decides the period.
        assert query(data, "select max(temp) from readings", "--time-field", "$commit_ms")[0] == [(99.9,)]
        rows, warnings = exported(site, "road/+")
        found = [(row["topic"], row["time"][:10], float(row["temp"]) if row["temp"] else None) for row in rows]
        assert (found, warnings) == ([(topic, day(number), temp) for topic, number, temp in true], "")
        assert {row["ice"] for row in rows} == {"false"}


@pytest.mark.parametrize("days", [None, 3], ids=["messages", "blocks"])
def test_a_late_entry_names_the_fields_that_the_sample_of_a_history_lacks(site, monkeypatch, days):
    monkeypatch.setattr("highway.cli.commands.query.source._Log.sample", lambda *_: iter([(UNDESCRIBED, 1)]))
    site.restart(OTHER | KEPT)
    site.publish("road/a", readings(200))
    site.reload(ROAD, OTHER | KEPT)
    if days:
        site.pass_days(days)
    site.stop()
    assert query(site.files.data, "select temp, ice from readings")[0] == [(20, False)]


def test_an_export_names_two_units_only_if_its_topics_have_them(site):
    site.restart(OTHER)
    site.publish("road/a", readings(200))
    site.publish("hall/a", [{"at": FIRST_S, "temp": 70}])
    site.reload(ROAD, HALL, {**HALL, "topic": "shed/+", "log": "shed", "fields": {"temp": {"unit": "K"}}}, OTHER)
    site.stop()
    rows, warnings = exported(site, "other", "--field", "temp")
    assert [float(row["temp"]) for row in rows] == [20, 70]
    assert warnings == "highway: temp mixes the units °C and °F; select one with --topic\n"
    assert exported(site, "other", "--field", "temp", "--topic", "+/a", "--until", "1")[1] == ""
    assert "temp" not in exported(site, "other")[0][0]


@pytest.mark.parametrize("days", [None, 3], ids=["messages", "blocks"])
def test_a_query_keeps_the_units_of_two_late_entries_apart(site, days):
    site.restart(OTHER | KEPT)
    site.publish("road/a", readings(200))
    site.publish("hall/a", [{"at": FIRST_S, "temp": 70}])
    site.reload(ROAD, HALL, OTHER | KEPT)
    if days:
        site.pass_days(days)
    site.stop()
    data, mean = site.files.data, "select avg(temp) from readings"
    assert '"temp[°C]", "temp[°F]"' in highway("query", mean, "--data-dir", data).err
    assert query(data, mean, "--topic", "hall/+") == ([(70,)], "")
    assert query(data, f"{mean} where topic like 'road/%'") == ([(20,)], "")
    assert query(data, f"{mean} group by topic order by topic") == ([(70,), (20,)], "")
    assert query(data, 'select avg("temp[°C]"), avg("temp[°F]") from readings') == ([(20, 70)], "")


def test_the_last_message_of_a_filter_is_found_in_any_log(site):
    site.restart(OTHER)
    site.publish("road/a", readings(200))
    site.reload(ROAD, OTHER)
    for topic, filters in ("road/a", ["road/a", "road/#"]), ("road/a/door", ["road/#"]):
        site.clock.skipped_s += 1
        site.publish(topic, readings(0, 210))
        site.restart(ROAD, OTHER)
        for topic_filter in filters:
            ((row,), _) = exported(site, topic_filter, "--from", "-1", "--field", "ts")
            assert (row["topic"], int(row["ts"])) == (topic, FIRST_S + 86_400)
    assert "is in several logs" in highway("export", "csv", "road/a", "--data-dir", site.files.data).err


class CutError(Exception):
    pass


@pytest.mark.parametrize(
    ("before", "after", "resumes"),
    [
        ([], [HALL], True),
        ([ROAD], [HALL, ROAD], True),
        ([ROAD], [corrected({"topic": "road/z", "fields": {"temp": {"add": 1}}})], True),
        ([ROAD], [corrected({"until": day(1), "fields": {"ice": {"path": "frost"}}})], True),
        ([], [ROAD], False),
        ([ROAD], [], False),
        ([ROAD], [corrected({"topic": "road/a", "until": day(1), "fields": {"temp": {"add": 1}}})], False),
    ],
)
def test_an_export_resumes_unless_its_rows_would_change(site, monkeypatch, tmp_path, before, after, resumes):
    site.restart(OTHER)
    site.publish("road/a", readings(200, 210))
    site.reload(*before, OTHER)
    site.stop()
    target, state = tmp_path / "out.csv", tmp_path / "out.csv.partial.state"
    words = ["export", "csv", "other", "--field", "temp", "--data-dir", site.files.data]

    def cut(self, progress, save=export.Export._save):
        save(self, progress)
        raise CutError

    with monkeypatch.context() as patch:
        patch.setattr(export, "_CHUNK_RECORDS", 1)
        patch.setattr(export.Export, "_save", cut)
        with pytest.raises(CutError):
            highway(*words, "-o", target)
    if not before:  # as the last release stores it
        saved = json.loads(state.read_text())
        state.write_text(json.dumps({key: saved[key] for key in ("options", "progress")}))
    site.restart(*after, OTHER)
    site.stop()
    ran = highway(*words, "-o", target)
    if resumes:
        assert "continuing at offset 1" in ran.err
        assert target.read_bytes() == highway(*words).out
    else:
        assert (ran.code != 0, "described differently" in ran.err, "--restart" in ran.err) == (True, True, True)
