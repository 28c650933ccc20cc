"""Query, history and export give what a plain computation gives, for payloads as devices send them."""

import json
import random
import time
from collections import defaultdict
from datetime import datetime
from statistics import fmean
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import duckdb
import pytest

from highway.exporting import export
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

SEED = 45
ZONE = ZoneInfo("Asia/Kolkata")
FIRST_S = int(time.time()) - 6 * 86_400
FROM_S, UNTIL_S = FIRST_S + 50_000, FIRST_S + 350_000
COMPUTED = {"mean": fmean, "min": min, "max": max, "sum": sum, "count": len}
ENTRIES = {
    "guessed": {"time_field": "ts"},
    "listed": {
        "fields": {"ppm": {"path": "air.co2", "unit": "ppm"}},
        "time_field": "at",
        "time_format": "%d.%m.%Y %H:%M:%S",
        "time_zone": ZONE.key,
        "readings": "samples",
    },
    "senml": {"readings": "senml"},
}


def written(chance, words):
    """Return a number, or None, and how a device writes it. Text is more frequent than numbers."""
    number = chance.choice([chance.randrange(10), chance.randrange(2000), chance.randrange(-400, 400) / 8])
    if chance.random() < 0.7:
        return None, chance.choice(["nan", '"NaN"', "null", None, *words * 6])
    return number, chance.choice([f"{number}", f'"{number}"', f"{number:07}", f'"{number:07}"', f'" {number} "'])


def message(log, chance, taken):
    """Return the payload for some (Unix time, written value). None leaves the field out."""
    items = []
    for time_s, text in taken:
        if log == "guessed":
            others = chance.sample(['"Ppm":-1', '"rssi":-70', '"battery":"low"', '"gps":{"lat":48}'], 2)
            return "{" + ",".join([f'"ts":{time_s}', *([f'"ppm":{text}'] if text else []), *others]) + "}"
        if log == "listed":
            local = f"{datetime.fromtimestamp(time_s, ZONE):%d.%m.%Y %H:%M:%S}"
            items.append(f'{{"at":"{local}","air":{{"co2":{text}}}}}' if text else f'{{"at":"{local}"}}')
        else:
            items.append(f'{{"bt":{FIRST_S},"t":{time_s - FIRST_S},"n":"ppm","u":"ppm","v":{text or "null"}}}')
    return f'{{"rssi":-70,"samples":[{",".join(items)}]}}' if log == "listed" else f"[{','.join(items)}]"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Yield a broker, and the (Unix time, number) of the readings in the period, by log."""
    topics = [{"topic": f"{log}/#", "log": log, **entry} for log, entry in ENTRIES.items()]
    chance, truth = random.Random(SEED), defaultdict(list)
    with BrokerProcess(tmp_path_factory.mktemp("agreement"), topics=topics) as broker:
        for log in ENTRIES:
            times, payloads = chance.sample(range(FIRST_S, FIRST_S + 400_000), 600), []
            while times:
                taken = []
                for _ in range(1 if log == "guessed" else min(len(times), chance.randint(1, 9))):
                    time_s, (number, text) = times.pop(), written(chance, ['"error"'])
                    taken.append((time_s, text))
                    if number is not None and FROM_S <= time_s < UNTIL_S:
                        truth[log].append((time_s, number))
                payloads.append(message(log, chance, taken).encode())
            publish_all(broker.port, f"{log}/1", payloads)
        yield broker, truth


@pytest.mark.sampled
@pytest.mark.parametrize("log", ENTRIES)
def test_all_readers_agree_with_a_plain_computation(site, log, tmp_path, monkeypatch):
    broker, truth = site
    days = defaultdict(list)
    for time_s, number in sorted(truth[log]):
        days[datetime.fromtimestamp(time_s, ZONE).replace(hour=0, minute=0, second=0).timestamp() * 1000].append(number)
    period = {"topic": f"{log}/1", "from": f"@{FROM_S * 1000}", "until": f"@{UNTIL_S * 1000}"}
    words = [*(f"--{name}={value}" for name, value in period.items()), "--data-dir", broker.data]

    results = ", ".join(f"{name}(ppm) as {name}" for name in COMPUTED)
    daily = f"select epoch_ms(date_trunc('day', time)) as day, {results} from readings group by all order by all"
    ran = highway("query", f"set TimeZone = '{ZONE.key}'; {daily}", "--json", *words)
    rows = [json.loads(line) for line in ran.out.splitlines()]
    assert "battery" not in ran.err
    for name, compute in COMPUTED.items():
        expected = pytest.approx({day: compute(numbers) for day, numbers in days.items()})
        assert {row["day"]: row[name] for row in rows if row["count"]} == expected
        asked = {**period, "step": "1d", "time_zone": ZONE.key, "aggregate": name, "field": "ppm" * (name == "count")}
        points = request(broker.data / "admin.sock", f"/api/v1/history?{urlencode(asked)}").json()
        assert {point["time"]: point["value"] for point in points} == expected
        assert {(point["field"], point.get("unit")) for point in points} == {
            ("ppm", None if log == "guessed" else "ppm")
        }

    monkeypatch.setattr(export, "_CHUNK_RECORDS", 100)
    target, field = tmp_path / "out.parquet", [] if log == "listed" else ["--field=ppm:float"]
    ran = highway("export", "parquet", log, "-o", target, *field, *words)
    assert (ran.code, "offsets" in ran.err) == (0, False)
    exported = duckdb.sql(f"select time_ms // 1000, ppm from '{target}' where ppm is not null").fetchall()
    assert exported == truth[log]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "statement",
    [
        "select max(w) as top from (select * rename (ppm as w) from readings)",
        "select max(w) as top from (select columns('^ppm$') as w from readings)",
        "select max(value) as top from (unpivot (select time, ppm from readings) on ppm)",
        "select ppm as top from readings order by (ppm is not null, ppm) desc limit 1",
        "select ppm as top, count(*) from readings group by all order by all desc limit 1",
        "create view x(w) as select ppm from readings; select max(w) as top from x",
        "create macro highest(x) as max(x); select highest(ppm) as top from readings",
    ],
)
@pytest.mark.parametrize("log", ENTRIES)
def test_any_statement_is_right_or_names_the_option_that_makes_it_right(site, log, statement):
    broker, truth = site
    words = [f"--log={log}", f"--from=@{FROM_S * 1000}", f"--until=@{UNTIL_S * 1000}", "--data-dir", broker.data]
    ran = highway("query", statement, "--json", *words)
    if "--field ppm:float" in ran.err:
        ran = highway("query", statement, "--json", "--field=ppm:float", *words)
    assert json.loads(ran.out)["top"] == max(number for _, number in truth[log])


def test_the_field_value_includes_bare_payloads_for_all_readers(site):
    broker, _ = site
    publish_all(broker.port, "tank/level", [b"83.5", b'{"value": 82.5}', b'{"rssi": -70}'])
    words, expected = ["--topic=tank/level", "--data-dir", broker.data], [83.5, 82.5, None]
    for command in (["query", "select value from readings", "--json"], ["export", "jsonl", "other", "--field=value"]):
        assert [json.loads(line)["value"] for line in highway(*command, *words).out.splitlines()] == expected
    points = request(broker.data / "admin.sock", "/api/v1/history?topic=tank/level&field=value&points=all").json()
    assert [point["value"] for point in points] == expected[:2]


def test_an_interrupted_export_continues_between_two_messages(site, tmp_path, monkeypatch):
    def save_and_fail(*arguments):
        save(*arguments)
        raise OSError("disk full")

    words, save = ["export", "csv", "listed", "--data-dir", site[0].data], export.Export._save
    monkeypatch.setattr(export, "_CHUNK_RECORDS", 1)
    with monkeypatch.context() as patch:
        patch.setattr(export.Export, "_save", save_and_fail)
        for _ in range(3):
            assert highway(*words, "-o", tmp_path / "out.csv").code != 0
    monkeypatch.undo()
    assert "continuing at offset 3" in highway(*words, "-o", tmp_path / "out.csv").err
    assert (tmp_path / "out.csv").read_bytes() == highway(*words).out
