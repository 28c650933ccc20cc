"""A chart doesn't mislead about durations, changes or partial steps: in a headless Chromium, with a real broker."""

import json
import re
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all
from tests.server.http.viewers import NOTE_TEXTS, download_rows, drawn, tip_at, viewer

pytestmark = pytest.mark.slow

OCTOBER = int(datetime(2025, 10, 1, tzinfo=UTC).timestamp())
HOUR, DAY = 3600, 86_400
DOOR = {"time_field": "ts", "fields": {"door": {"type": "text"}}}
TOPICS = [
    {"topic": "door/+", "log": "doors", "only_changes": True, **DOOR},
    {"topic": "plain/+", "log": "plain", **DOOR},
    {"topic": "#", "log": "other", "time_field": "ts"},
]
# The share of each of two lanes that is inked, from the top. A lane takes 0.3 of the chart's height.
INK = """plot => [0, 0.5].map(top => {
  const over = plot.querySelector(".u-over");
  const area = [over.offsetLeft, over.offsetTop + top * over.clientHeight, over.clientWidth, over.clientHeight / 2];
  const {data} = plot.querySelector("canvas").getContext("2d").getImageData(...area);
  const inked = data.filter((alpha, at) => at % 4 === 3 && alpha > 128 && data[at - 3] < 100 && data[at - 1] > 200);
  return inked.length / (0.3 * over.clientHeight * over.clientWidth);
})"""


def states(*changes):
    return [{"ts": OCTOBER + second, "door": door} for second, door in changes]


def openings(first_day, end_day):
    """Return the readings of a door that opens for 10 s every 20 minutes."""
    seconds = range(first_day * DAY, end_day * DAY, 1200)
    return states(*(change for second in seconds for change in ((second, "open"), (second + 10, "closed"))))


def meter(first_hour, end_hour):
    return [{"ts": OCTOBER + HOUR * hour, "total": hour, "kwh": 1} for hour in range(first_hour, end_hour)]


READINGS = {
    "door/busy": openings(0, 31),
    "door/dead": [*openings(0, 20), {"ts": OCTOBER + 20 * DAY, "online": False}],
    "plain/busy": [*openings(0, 10), *openings(21, 31)],
    "door/quiet": states((-5 * DAY, "closed"), (20 * DAY, "open")),
    "plain/long": states(*((60 * n, ["closed", "open"][n % 2]) for n in range(8)), (9 * HOUR, "closed")),
    "plain/quiet": states((-5 * DAY, "open"), (-4 * DAY, "closed")),
    "plain/regular": states(*((60 * n, "closed") for n in range(8)), (9 * HOUR, "open")),
    "meter/whole": meter(-24, 32 * 24),
    "meter/late": meter(9 * 24 + 12, 20 * 24 + 6),
    "meter/outage": [*meter(-24, 5 * 24), *meter(9 * 24, 32 * 24)],
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("shares"), topics=TOPICS, http={"port": http_port}) as process:
        for topic, readings in READINGS.items():
            publish_all(process.port, topic, [json.dumps(reading).encode() for reading in readings])
        yield process


@pytest.fixture(scope="module")
def page(broker, tab, http_port):
    with viewer(tab.context.browser, http_port, "UTC", "en-US") as page:
        page.add_init_script(NOTE_TEXTS)
        yield page


def chart(page, query, days=31):
    page.goto(f"/#/log/other?from=@{OCTOBER * 1000}&until=@{int((OCTOBER + days * DAY) * 1000)}&{query}")
    return drawn(page)


@pytest.mark.parametrize("days", [31, 7])  # a week has too many changes for the pixels, but isn't downsampled
def test_each_lane_is_filled_to_its_states_share(page, days):
    opened, closed = chart(page, "topic=door/busy", days).locator(".plot").evaluate(INK)
    assert 0 < opened < 0.04
    assert closed == pytest.approx(1, abs=0.04)


def test_a_long_chart_tells_how_long_each_state_held(page):
    chart(page, "topic=door/busy")
    expect(page.locator("#plot-note")).to_contain_text("closed 737.8 h (99.2%), open 6.2 h (0.8%)")
    assert tip_at(page, 0.5).endswith(
        ("closed 1.5 h (99.3%) open 40 s (0.7%)", "closed 1.5 h (99.1%) open 50 s (0.9%)")
    )


@pytest.mark.parametrize("topic", ["door/dead", "plain/busy"])
def test_an_outage_counts_for_no_state(page, topic):
    expect(chart(page, f"topic={topic}").locator("#plot-note")).to_contain_text(" h (99.2%), open 4 h (0.8%)")


def test_a_held_state_has_the_time_of_its_change_and_not_that_of_the_range(page):
    chart(page, "topic=door/quiet")
    assert tip_at(page, 0.1) == "since 2025-09-26 00:00:00.000 door/quiet · door: closed"
    assert tip_at(page, 0.9) == "2025-10-21 00:00:00.000 door/quiet · door: open"


def test_only_a_sensor_that_sends_nothing_but_changes_gets_a_hint_at_the_key(page):
    chart(page, "topic=plain/long&topic=plain/regular&topic=door/quiet", days=0.5)
    hint = page.locator("#plot-note div", has_text="`only_changes: true`")
    expect(hint).to_contain_text(["plain/long · door: a blank"])
    expect(hint).not_to_contain_text("regular")
    expect(hint).not_to_contain_text("quiet")


def test_a_door_that_has_not_changed_within_the_range_gets_the_hint_too(page):
    expect(chart(page, "topic=plain/quiet").locator("#plot")).to_contain_text("set `only_changes: true`")
    for query, days in ("topic=plain/quiet&field=absent", 31), ("topic=meter/late", 1):
        expect(chart(page, query, days).locator("#plot")).to_have_text(re.compile(r"^No numbers in this range[^`]*$"))


@pytest.mark.parametrize("query", ["field=total&aggregate=consumption", "field=kwh&aggregate=sum"])
def test_a_step_that_the_range_cuts_is_marked(page, query):
    chart(page, f"step=1d&topic=meter/whole&{query}", days=3.25)
    expect(page.locator("#plot-note")).to_contain_text("cover only in part: 2025-10-04. ")
    page.wait_for_function("() => drawnTexts.has('6*')")
    assert tip_at(page, 0.9).endswith(": 6, partial step")
    assert tip_at(page, 0.1).endswith(": 24")
    expect(page.locator(".legend")).not_to_contain_text("partial")  # the total is that of the whole range


@pytest.mark.parametrize(("field", "aggregate"), [("total", "consumption"), ("total", "increase"), ("kwh", "sum")])
def test_a_total_of_a_part_of_the_range_is_marked(page, field, aggregate):
    chart(page, f"step=1d&aggregate={aggregate}&topic=meter/%2B&field={field}")
    late, outage, whole = (page.locator(".legend > span", has_text=name) for name in ("late", "outage", "whole"))
    expect(late).to_contain_text("partial total")
    expect(late).to_contain_text("readings only from 2025-10-10 12:00 to 2025-10-21 05:00")
    assert ("partial total" in outage.inner_text()) == (aggregate == "sum")  # a counter bridges its outage
    expect(whole).not_to_contain_text("partial")
    expect(page.locator("#plot-note")).to_contain_text("cover only in part: 2025-10-10, 2025-10-21. ")
    download_rows(page, "Download table")
    expect(page.locator("#download-note")).to_contain_text("only a part of the range for meter/late")
