"""Corrected and bad periods, and the refusal of two units, in a headless Chromium."""

import csv
import json
import re
import time

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all
from tests.history.api import FIRST_S
from tests.server.http.painting import PAINTED

pytestmark = pytest.mark.slow

DAY = "from=@2025-01-01T00:00:00Z&until=@2025-01-01T20:00:00Z&time_zone=UTC"
NOW = int(time.time())
# The pause that this leaves between two readings is too short to be taken for an outage.
BAD = {"from": "2025-01-01T09:30", "until": "2025-01-01T10:30", "fields": {"temp": {"valid": False}}}
RECENTLY = {
    key: time.strftime("%FT%T", time.gmtime(NOW - 3600 * hours)) for key, hours in [("from", 6.5), ("until", 5.5)]
}
CORRECTIONS = [
    BAD,
    BAD | RECENTLY,
    {"topic": "room/a", "until": "2025-01-01T04:00", "fields": {"temp": {"add": -1}}},
    {"topic": "room/b", "fields": {"temp": {"add": 2}}},
]
KEYS = {"time_field": "ts", "fields": {"temp": {"unit": "°C"}}}
TOPICS = [
    {"topic": "room/+", "log": "room", **KEYS, "corrections": CORRECTIONS},
    {"topic": "oven/+", "log": "oven", **KEYS, "corrections": [BAD], "only_changes": True},
]
# The runs of grey columns at the bottom of the plot, each with its ends as shares of the width, and whether it is solid.
BANDS = """plot => {
  const over = plot.querySelector(".u-over");
  const area = [over.offsetLeft, over.offsetTop + over.clientHeight - 4, over.clientWidth, 1];
  const {data, width} = plot.querySelector("canvas").getContext("2d").getImageData(...area);
  const row = [...Array(width).keys()].map(x => data[4 * x + 3] ? "x" : " ").join("");
  return [...row.matchAll(/x( {0,6}x)+/g)].map(run => [run.index / width, (run.index + run[0].length) / width, !run[0].includes(" ")]);
}"""
NOTE_LABELS = """() => {
  const {fillText} = CanvasRenderingContext2D.prototype;
  window.labels = new Set();
  CanvasRenderingContext2D.prototype.fillText = function (text, ...place) { labels.add(text); fillText.call(this, text, ...place); };
}"""


def publish(broker, topic, hours, first_s=FIRST_S):
    readings = ({"ts": first_s + 3600 * hour, "temp": 20 + hour % 3} for hour in hours)
    publish_all(broker.port, topic, [json.dumps(reading).encode() for reading in readings])


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    former = {"topic": "oven/us", "log": "former", "time_field": "ts", "fields": {"temp": {"unit": "°F"}}}
    with BrokerProcess(tmp_path_factory.mktemp("corrections"), topics=[former], http={"port": http_port}) as process:
        publish(process, "oven/us", [0])
        process.stop()
        process.write_config({"topics": TOPICS, "http": {"port": http_port}})
        process.start()
        for topic, hours in {"room/a": range(21), "room/b": range(21), "oven/us": [1], "oven/a": [0, 15]}.items():
            publish(process, topic, hours)
        publish(process, "oven/idle", [-1])
        publish(process, "room/now", range(-12, 0), NOW)
        yield process


@pytest.fixture
def sensor(broker, show):
    def sensor(topic, query=DAY):
        page = show(f"#/log/{topic.partition('/')[0]}/{topic.replace('/', '%2F')}?{query}")
        expect(page.locator(".history")).to_have_attribute("aria-busy", "false")
        return page

    return sensor


def hours_of(page, script):
    """Return the ends of each painted run, to half an hour, and its other members."""
    runs = page.locator(".plot").evaluate(script)
    return [(round(40 * first) / 2, round(40 * last) / 2, *others) for first, last, *others in runs]


def test_a_chart_has_a_band_for_each_period_and_no_line_across_a_bad_one(sensor):
    page = sensor("room/a")
    assert hours_of(page, BANDS) == [(0, 4, True), (9.5, 10.5, False)]
    assert hours_of(page, PAINTED) == [(0, 9), (11, 19)]
    expect(page.locator("#plot-note")).to_contain_text("20 messages, 1 marked bad or without this field")
    expect(page.locator("#plot-note")).to_contain_text("; marked bad from 2025-01-01 09:30 until 2025-01-01 10:30.")
    page.evaluate(NOTE_LABELS)
    page.set_viewport_size({"width": 1000, "height": 900})
    page.wait_for_function("() => labels.has('corrected') && labels.has('marked bad')")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    rows = list(csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines()))
    assert [float(row["value"]) for row in rows] == [20 + hour % 3 - (hour < 4) for hour in range(20) if hour != 10]


def test_steps_have_no_line_across_a_bad_period_and_their_table_has_no_value_in_it(sensor):
    page = sensor("room/a", f"{DAY}&step=1h&aggregate=mean")
    assert hours_of(page, PAINTED) == [(0, 9), (11, 19)]
    with page.expect_download() as download:
        page.get_by_role("button", name="Download table").click()
    _, *rows = csv.reader(download.value.path().read_text("utf-8-sig").splitlines())
    expected = ["" if hour == 10 else 20 + hour % 3 - (hour < 4) for hour in range(20)]
    assert [row[1] and float(row[1]) for row in rows] == expected


def test_a_note_tells_of_a_period_that_fills_the_range(sensor):
    page = sensor("room/b")
    expect(page.locator("#plot-note")).to_contain_text("temp: corrected in the whole range; marked bad from")
    assert hours_of(page, BANDS) == [(9.5, 10.5, False)]
    page = sensor("room/a", "from=@2025-01-01T09:45:00Z&until=@2025-01-01T10:15:00Z")
    expect(page.locator("#plot")).to_contain_text("this range has a period that is marked bad")


@pytest.mark.parametrize(("topic", "pieces"), [("oven/a", [(0, 9.5), (15, 20)]), ("oven/idle", [(0, 9.5)])])
def test_a_held_line_ends_at_a_bad_period(sensor, topic, pieces):
    page = sensor(topic)
    assert (hours_of(page, PAINTED), hours_of(page, BANDS)) == (pieces, [(9.5, 10.5, False)])


def test_a_trend_has_no_line_across_a_bad_period(broker, show):
    line = show("#/sensors?search=room/now").locator(".trend .line")
    expect(line).to_have_attribute("d", re.compile("^M[^M]+M[^M]+$"))


def test_the_refusal_of_two_units_shows_the_way_out(sensor):
    problem = sensor("oven/us").locator("#plot-problem")
    expect(problem).to_contain_text('{topic: unused/former, log: former, fields: {temp: {unit: "°C", scale: FACTOR}}}')
