"""A shared link and a download have the same numbers everywhere: in a headless Chromium, with a real broker."""

import json
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S
from tests.server.http.viewers import NOTE_TEXTS, download_rows, download_text, drawn, tip_at, viewer

pytestmark = pytest.mark.slow

BERLIN = ZoneInfo("Europe/Berlin")
TODAY = datetime(2025, 11, 2, 12, tzinfo=BERLIN)
SEPTEMBER = int(datetime(2025, 9, 1, tzinfo=BERLIN).timestamp())
HOUR, DAY = 3600, 86_400
TEXT = {"v": {"type": "text"}}
TOPICS = [
    {"topic": "text/+", "log": "text", "time_field": "ts", "fields": TEXT},
    {"topic": "old/+", "log": "old", "time_field": "ts", "fields": TEXT, "retention": "1s", "history": "100y"},
    {"topic": "switch", "log": "switch", "time_field": "ts", "fields": {"v": {"type": "boolean"}}},
    {"topic": "fast", "log": "fast", "time_field": "ts", "readings": "rows"},
    {"topic": "#", "log": "other", "time_field": "ts"},
]
# The topic, its published values, and the cells of a download.
VALUES = {
    "text/relay": (["ON", "OFF"], ["ON", "OFF"]),
    "old/relay": (["ON", "OFF"], ["ON", "OFF"]),
    "codes": ([0, "E4", 0], ["0", "E4", "0"]),
    "text/long": (["x" * 249 + "1", "x" * 249 + "2"], ["x" * 249 + "1", "x" * 249 + "2"]),
    "quoted": (["1.10", "-5", "=1+1"], ["1.10", "-5", "'=1+1"]),
    "text/many": ([f"job {n}" for n in range(1200)], [f"job {n}" for n in range(1200)]),
}


def hourly(values, field="v"):
    return [{"ts": SEPTEMBER + HOUR * hour, field: value} for hour, value in enumerate(values)]


READINGS = {
    **{topic: hourly(values) for topic, (values, _) in VALUES.items()},
    "switch": hourly(["ON", False]),
    "flaky": hourly([21.5, "unavailable"]),
    "meter/a": [{"ts": SEPTEMBER + HOUR * hour, "power": 0, "kwh": 0.1} for hour in range(62 * 24)],
    "meter/b": [{"ts": SEPTEMBER + HOUR * hour, "power": 0, "kwh": 2} for hour in range(24)],
    "hall/north/air": hourly([20, 21], "temp"),
    "hall/south/air": hourly([18], "temp"),
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("downloads"), topics=TOPICS, http={"port": http_port}) as process:
        for topic, readings in READINGS.items():
            publish_all(process.port, topic, [json.dumps(reading).encode() for reading in readings])
        yield process


@pytest.fixture(scope="module")
def berlin(broker, tab, http_port):
    with viewer(tab.context.browser, http_port, BERLIN.key, "de-DE", TODAY) as page:
        page.add_init_script(NOTE_TEXTS)
        yield page


@pytest.fixture(scope="module")
def chicago(broker, tab, http_port):
    with viewer(tab.context.browser, http_port, "America/Chicago", "en-US", TODAY) as page:
        page.add_init_script(NOTE_TEXTS)
        yield page


def chart(page, query):
    page.goto(f"/#/log/other?{query}")
    return drawn(page)


def report_at(page, url):
    """Open a link afresh, and return all that its viewer can read."""
    page.goto("about:blank")
    page.goto(url)
    return {
        "tip": tip_at(page, 0.52),
        "labels": page.evaluate("[...drawnTexts].sort()"),
        "ends": [page.input_value(end) for end in ("#start", "#end")],
        "table": download_text(page, "Download table").splitlines(),
    }


def drag(page):
    plot = drawn(page).locator("#plot .u-over")
    width = plot.bounding_box()["width"]
    plot.drag_to(plot, source_position={"x": 0.2 * width, "y": 50}, target_position={"x": 0.4 * width, "y": 50})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("action", "first_row"),
    [
        (lambda page: page.get_by_role("button", name="Earlier").click(), '2025-09-01;"2,4"'),
        (drag, "2025-10-07;"),
        (lambda page: None, '2025-10-01;"2,4"'),
    ],
    ids=["arrow", "drag", "named period"],
)
def test_a_link_has_the_same_steps_labels_and_decimal_mark_in_another_zone(berlin, chicago, action, first_row):
    chart(berlin, "topic=meter/a&field=kwh&period=last-month").select_option("#aggregate", "sum")
    action(drawn(berlin))
    url = drawn(berlin).url
    shared = report_at(chicago, url)
    assert shared["table"][0].startswith("date (Europe/Berlin);")
    assert shared["table"][1].startswith(first_row)
    assert shared == report_at(berlin, url)


def test_arrows_and_typed_times_follow_the_zone_of_the_link(chicago):
    chart(chicago, "topic=meter/a&field=kwh&period=last-month&step=8h&aggregate=count&time_zone=Europe/Berlin")
    chicago.get_by_label("Day starts at").fill("06:00")
    drawn(chicago).get_by_role("button", name="Earlier").click()
    assert "from=@2025-09-01T04:00:00Z&until=@2025-10-01T04:00:00Z" in chicago.url
    drawn(chicago).fill("#end", "2025-09-01T22:00")
    assert download_rows(chicago, "Download table")[1:] == [["2025-09-01 06:00:00", "8"], ["2025-09-01 14:00:00", "8"]]


def test_a_chosen_decimal_mark_is_in_the_link(chicago):
    chart(chicago, "topic=meter/a&field=kwh&period=last-month&step=1d&aggregate=max").select_option(
        "#decimal-mark", ","
    )
    chicago.reload()
    assert download_rows(chicago, "Download table", ";")[1] == ["2025-10-01", "0,1"]


def test_a_sensor_that_two_series_select_is_there_once(berlin):
    chart(berlin, "from=earliest&topic=hall/north/air&field=temp&topic=hall/%2B/air&field=temp")
    expect(berlin.locator(".legend > span")).to_have_text(["hall/north/air · temp21", "hall/south/air · temp18"])
    assert [row[4] for row in download_rows(berlin, "Download CSV", ";")[1:]] == ["20", "21", "18"]


def test_a_download_of_the_last_messages_counts_them_as_the_chart_does(berlin):
    chart(berlin, "from=-26&topic=meter/b&field=kwh&topic=meter/%2B&field=kwh")
    expect(berlin.locator("#plot-note")).to_contain_text("meter/a · kwh: 2 messages")
    assert [row[2] for row in download_rows(berlin, "Download CSV", ";")[1:]] == ["meter/b"] * 24 + ["meter/a"] * 2


@pytest.mark.parametrize("chooses", [True, False])
def test_the_field_stays_when_a_topic_is_typed(berlin, chooses):
    chart(berlin, f"from=earliest&until=@{(SEPTEMBER + DAY) * 1000}&step=1d&aggregate=sum&topic=meter/a&field=kwh")
    berlin.get_by_role("button", name="Add a series").click()
    if chooses:
        drawn(berlin).get_by_label("Field of series 2").select_option("kwh")
    drawn(berlin).get_by_label("Topic of series 2").fill("meter/b")
    berlin.keyboard.press("Enter")
    expect(berlin.locator(".legend .total")).to_have_text(["2,4", "48"])
    berlin.get_by_label("Topic of series 1").fill("hall/north/air")  # it has no kwh, which nobody chose for it
    berlin.keyboard.press("Enter")
    expect(berlin.locator(".legend .total")).to_have_text(["41", "48"])


@pytest.mark.sampled
@pytest.mark.parametrize("topic", VALUES)
def test_both_downloads_have_the_published_values(get, chicago, topic):
    wait_until(lambda: not get("/api/v1/series?topic=old/relay&from=-1").json()["series"])
    _, cells = VALUES[topic]
    chart(chicago, f"from=earliest&topic={topic}&field=v")
    assert [row[4] for row in download_rows(chicago, "Download CSV")[1:]] == cells
    chart(chicago, f"from=earliest&topic={topic}&field=v&step=1h&aggregate=last")
    assert [row[1] for row in download_rows(chicago, "Download table")[1:]] == cells


def test_a_table_keeps_booleans_and_last_numbers_as_numbers(berlin):
    chart(berlin, "from=earliest&step=1d&aggregate=last&topic=switch&topic=flaky&topic=codes")
    assert download_rows(berlin, "Download table", ";")[1:] == [["2025-09-01", "0", "21,5", "0"]]
    chart(berlin, "from=earliest&topic=switch&topic=flaky")
    assert [row[4] for row in download_rows(berlin, "Download CSV", ";")[1:]] == ["1", "0", "21,5", "unavailable"]


@pytest.mark.weekly
def test_a_week_of_readings_every_two_seconds_has_every_row(broker, berlin):
    count, batch = 7 * DAY // 2, 1800
    firsts = range(count - batch, -1, -batch)  # the newest first, as after a backfill
    batches = [[{"ts": SEPTEMBER + 2 * n, "v": n} for n in range(first, first + batch)] for first in firsts]
    publish_all(broker.port, "fast", [json.dumps({"rows": rows}).encode() for rows in batches])
    berlin.set_default_timeout(5 * PATIENCE_S * 1000)  # a busy machine needs over a minute for this download
    chart(berlin, "from=earliest&topic=fast&field=v")
    assert [int(row[4]) for row in download_rows(berlin, "Download CSV", ";")[1:]] == list(range(count))


def test_an_interrupted_download_saves_nothing(berlin):
    line = json.dumps({"topic": "codes", "values": [{"time": 1, "number": "1"}]})
    berlin.route("**/api/v1/published?*", lambda route: route.fulfill(body=f"{line}\n"), times=1)
    chart(berlin, "from=earliest&topic=codes").get_by_role("button", name="Download CSV").click()
    expect(berlin.locator("#plot-problem")).to_contain_text("interrupted, so nothing was saved")


@pytest.mark.parametrize(("aggregate", "cell"), [("sum", "2,4"), ("mean", "0,1")])
def test_an_aggregate_of_tenths_has_no_binary_noise(berlin, aggregate, cell):
    chart(berlin, f"period=last-month&step=1d&aggregate={aggregate}&topic=meter/a&field=kwh")
    assert download_rows(berlin, "Download table", ";")[1] == ["2025-10-01", cell]


def test_the_two_hours_of_the_autumn_clock_change_can_be_told_apart(berlin):
    night = "from=@2025-10-25T23:00:00Z&until=@2025-10-26T03:00:00Z"
    chart(berlin, f"{night}&step=1h&aggregate=count&topic=meter/a&field=kwh")
    hours = [row[0].removeprefix("2025-10-26 ") for row in download_rows(berlin, "Download table", ";")[1:]]
    assert hours == ["01:00:00", "02:00:00+02:00", "02:00:00+01:00", "03:00:00"]
    assert tip_at(berlin, 0.6) == "2025-10-26 02:00+01:00 meter/a · kwh: 1"
