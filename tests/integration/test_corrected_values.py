"""Every reader gets the same value after `scale`, `add` and `valid`."""

import csv
import json
import random
from fractions import Fraction

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.databases import Postgresql
from tests.harness.depth import seeds
from tests.harness.publisher import publish_all
from tests.history.answers import query
from tests.history.api import FIRST_S, get

READINGS = 40
SENTINEL = -9_999_999


@pytest.fixture(scope="module")
def database():
    with Postgresql() as database:
        yield database


class Probe:
    """A field whose values alternate around its threshold, so that each one appears in an alarm message."""

    def __init__(self, chance, scale, add):
        self.keys = {"scale": scale, "add": add, "valid": [-5000, 5000], "alarm": {"above": add, "margin": 0}}
        signs = [1, -1] if scale > 0 else [-1, 1]
        self.sent = [
            sign * round(chance.uniform(1, 400), chance.choice([None, 1, 2])) for sign in signs * (READINGS // 2)
        ]
        self.exact = [float(Fraction(str(one)) * Fraction(str(scale)) + Fraction(str(add))) for one in self.sent]
        self.sent.insert(chance.randrange(READINGS), SENTINEL)


def by_field(names, rows):
    columns = zip(names, zip(*rows, strict=True), strict=True)
    return {name: [float(one) for one in column if one not in (None, "")] for name, column in columns}


def charts(broker, topic, names):
    return {name: [one["value"] for one in get(broker, "history", topic=topic, field=name)] for name in names}


@pytest.mark.parametrize("seed", seeds(2))
def test_chart_alarm_sql_export_import_and_sink_agree(tmp_path, database, seed):
    chance = random.Random(seed)
    probes = {
        "kelvin": Probe(chance, 1, -273.15),
        "fahrenheit": Probe(chance, 0.5555555555555556, -17.77777777777778),
        "level": Probe(chance, -0.001, round(chance.uniform(1, 300), 2)),
        "other": Probe(chance, chance.choice([0.1, 0.0625, 2, -3]), chance.randint(1, 999)),
    }
    fields = {name: probe.keys for name, probe in probes.items()}
    entry = {"topic": "station/+", "durability": "SAFE", "history": "100y", "time_field": "at", "fields": fields}
    database.query("DROP TABLE IF EXISTS readings, highway_positions")
    target = {"url": database.url, "password": {"file": str(database.password)}, "table": "readings"}
    sink = {"topics": ["station/+"], "postgresql": target, "columns": {name: {"type": "float"} for name in probes}}
    select = f"select {', '.join(probes)} from readings order by time"

    with SiteBroker(tmp_path, topics=[entry], sinks={"db": sink}) as broker, broker.client("pager") as pager:
        pager.subscribe(("$highway/alarms/#", 1))
        rows = enumerate(zip(*(probe.sent for probe in probes.values()), strict=True))
        readings = [dict(zip(probes, row, strict=True), at=FIRST_S + 60 * minute) for minute, row in rows]
        publish_all(broker.port, "station/a", [json.dumps(one).encode() for one in readings])
        charted = charts(broker, "station/a", probes)
        for name, probe in probes.items():
            assert charted[name] == (pytest.approx(probe.exact, abs=1e-12) if name == "fahrenheit" else probe.exact)

        alarms = [json.loads(one.payload) for one in pager.messages(READINGS * len(probes))]
        assert {name: [one["value"] for one in alarms if one["field"] == name] for name in probes} == charted
        current = {one["field"]: one["value"] for one in get(broker, "values", topic="station/a")["values"]}
        assert [current[name] for name in probes] == [values[-1] for values in charted.values()]

        file = tmp_path / "export.csv"
        assert broker.run("export", "csv", "station/a", "--no-payload", "-o", file).code == 0
        exported = csv.DictReader(file.read_text("utf-8-sig").splitlines())
        assert by_field(probes, [[row[name] for name in probes] for row in exported]) == charted

        columns = [f"--field={name}={name}" for name in probes]
        for topic in "station/a", "station/copy":  # the first import must recognise the rows as stored
            imported = broker.run("import", "readings", file, "--topic", topic, *columns, "--apply")
            assert imported.code == 0, imported.err
            assert charts(broker, topic, probes) == charted
            assert by_field(probes, query(broker.data, select, "--topic", topic)[0]) == charted

        wait_until(lambda: database.query("select to_regclass('readings')") != [(None,)])
        wait_until(lambda: len(database.query(select)) == len(readings))
        assert by_field(probes, database.query(select)) == charted
