"""Run the weather station of docs/devices.md."""

import json
from datetime import datetime, timedelta

import pytest
import yaml

from tests.harness.access import SiteBroker
from tests.harness.guides import ROOT, blocks, section
from tests.harness.publisher import publish_all
from tests.history.answers import query
from tests.history.api import get

GUIDE = section((ROOT / "docs/devices.md").read_text("utf-8"), "A weather station")
(RECIPE,) = yaml.safe_load(*blocks(GUIDE, "yaml"))["topics"]
FIRST = datetime.fromisoformat("2025-07-01 00:00+01:00")
PER_HOUR = 6
PER_DAY = 24 * PER_HOUR
FAILED = -9999


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with SiteBroker(tmp_path_factory.mktemp("station"), topics=[RECIPE], defaults={"durability": "SAFE"}) as broker:
        yield broker


def hourly_batches(rows):
    times = (FIRST + timedelta(minutes=10 * number) for number in range(len(rows)))
    readings = [{"at": f"{time:%F %R}", **row} for time, row in zip(times, rows, strict=True)]
    return [json.dumps({"data": readings[at : at + PER_HOUR]}).encode() for at in range(0, len(rows), PER_HOUR)]


def chart(broker, topic, field, aggregate, step="1d"):
    points = get(broker, "history", topic=topic, field=field, aggregate=aggregate, step=step, time_zone="+01:00")
    return [point["value"] for point in points]


def test_the_printed_batch_is_charted_in_standard_time_without_its_sentinel(broker):
    publish_all(broker.port, "station/a", [blocks(GUIDE, "json")[0].encode()])
    (point,) = get(broker, "history", topic="station/a")
    assert (point["value"], point["time"]) == (17.5, FIRST.replace(hour=12).timestamp() * 1000)
    assert chart(broker, "station/a", "wind", "max") == [4.8]
    assert chart(broker, "station/a", "direction", "mean") == [0]


def test_frost_within_a_batch_raises_an_alarm_but_a_sentinel_does_not(broker):
    temps = [5, *[FAILED] * 5, 5, 0.3, 0.2, 0.1, 5, 5, 5]
    with broker.client("pager") as pager:
        pager.subscribe(("$highway/alarms/station/b", 1))
        publish_all(broker.port, "station/b", hourly_batches([{"temp": temp} for temp in temps]))
        alarms = [json.loads(one.payload) for one in pager.messages(2)]
    assert [(one["state"], one["value"]) for one in alarms] == [("below", -0.3), ("ok", 4.6)]


def test_a_resent_batch_changes_neither_a_sum_nor_an_increase(broker):
    day = [{"rain": 5 * (number == 8), "rain_today": int(number >= 8)} for number in range(PER_DAY)]
    day[50] = {"rain": FAILED, "rain_today": FAILED}
    batches = hourly_batches(day * 2)
    for sent in batches, [batches[1]]:
        publish_all(broker.port, "station/c", sent)
        assert chart(broker, "station/c", "rain", "sum") == [1, 1]
        assert chart(broker, "station/c", "rain_today", "increase") == [1, 1]


def test_only_the_mean_of_a_direction_is_circular(broker):
    hours = [(350, 10), (90, 270), (340, 360), (100, 120), (359.9, FAILED), (360, 360)]
    rows = [{"direction": angle, "winch": angle} for pair in hours for angle in pair * 3]
    publish_all(broker.port, "station/d", hourly_batches(rows)[::-1])
    assert chart(broker, "station/d", "direction", "mean", "1h") == [0, 350, 110, 359.9, 0]
    assert chart(broker, "station/d", "direction", "max", "1h") == list(map(max, hours))
    assert chart(broker, "station/d", "winch", "mean", "1h")[:2] == [180, 180]


@pytest.mark.slow
@pytest.mark.parametrize(("angles", "mean"), [((350, 10), 0), ((200, 300), 250)])
def test_the_sql_of_the_guide_gives_the_mean_direction(broker, angles, mean):
    (expression,) = (one for one in blocks((ROOT / "docs/queries.md").read_text("utf-8"), "sql") if "atan2" in one)
    topic = f"station/{mean}"
    publish_all(broker.port, topic, hourly_batches([{"direction": angle} for angle in angles]))
    assert query(broker.data, f"select {expression} from readings", "--topic", topic)[0] == [(mean,)]


def test_a_new_entry_makes_earlier_readings_circular_by_name_path_or_default(broker):
    publish_all(broker.port, "mast", [b'{"deg": 350}', b'{"deg": 30}'])
    assert chart(broker, "mast", "", "mean", "") == [190]
    broker.reload(topics=[RECIPE, {"topic": "mast", "fields": {"vane": {"path": "deg", "circular": True}}}])
    publish_all(broker.port, "mast", [b'{"deg": 340}', b'{"deg": 40}'])
    assert [chart(broker, "mast", field, "mean", "") for field in ("vane", "deg", "")] == [[10]] * 3
