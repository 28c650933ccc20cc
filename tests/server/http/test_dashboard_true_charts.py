"""A chart says what the sensors said, and a download equals its chart: in the API and in a headless Chromium."""

import json
import time
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all
from tests.server.http.painting import PAINTED
from tests.server.http.viewers import NOTE_TEXTS, download_rows, drawn, tip_at, viewer

pytestmark = pytest.mark.slow

START = int(datetime(2025, 10, 1, tzinfo=UTC).timestamp())
HOUR, DAY = 3600, 86_400
TEXT, DATED = {"type": "text"}, {"time_field": "ts"}
TOPICS = [
    {"topic": "press/+", "log": "press", "only_changes": True, "fields": {"state": TEXT, "fault": TEXT}, **DATED},
    {"topic": "tank", "log": "tank", "only_changes": True, "readings": "senml"},
    {"topic": "door/listed", "log": "listed", "fields": ["contact"], **DATED},
    {"topic": "door/edited", "log": "edited", "fields": ["contact"], **DATED},
    {"topic": "door/words", "log": "words", "fields": ["contact"], **DATED},
    {"topic": "door/typed", "log": "typed", "fields": {"contact": {"type": "boolean"}}, **DATED},
    {"topic": "probe", "log": "probe", "fields": {"temp": {"valid": [-40, 80]}}, **DATED},
    {"topic": "boiler", "log": "boiler", "fields": {"kw": {"alarm": {"above": 100}}}},
    {"topic": "#", "log": "other", **DATED},
]
HALL = [f"factory/building-{number}/ground-floor/production-hall/air" for number in range(8)]
COUNT_RECTANGLES = """
  window.rectangles = 0;
  for (const [{prototype}, name] of [[Path2D, "rect"], [CanvasRenderingContext2D, "fillRect"]]) {
    const draw = prototype[name];
    prototype[name] = function (...given) { rectangles += 1; draw.apply(this, given); };
  }
"""


def at(hours, **values):
    return {"ts": START + round(hours * HOUR), **values}


def meter(first_missing, end_missing):
    """Return three days of readings every 15 minutes, without those between two hours."""
    return [at(row / 4, kwh=1, total=row) for row in range(-1, 3 * 96) if not first_missing <= row / 4 < end_missing]


READINGS = {
    "meter/evening": meter(30, 48),
    "meter/noon": meter(27, 45),
    "meter/night": meter(18, 36),
    "meter/whole": meter(0, 0),
    "press/fault": [at(0, fault=""), at(2, fault="E4"), at(3, fault="")],
    "press/untyped": [at(2, code="E4"), at(3, code="")],
    "press/a": [at(-30, state="RUN", running=True, oil=1.5), at(24 + 19 / 6, state="IDLE", running=False, oil=2.5)],
    "press/idle": [at(-30, state="x" * 250, running=True, oil=2**60)],
    "press/dead": [at(-30, state="RUN"), at(12, online=False)],
    "tank": [[{"n": "level", "u": "m", "v": 2.5, "t": START - HOUR}], [{"n": "pump", "vb": True, "t": START + HOUR}]],
    "door/listed": [at(1, contact=True), at(2, contact=False)],
    "door/words": [at(1, contact="open"), at(2, contact="closed")],
    "door/typed": [at(1, contact=True), at(2, contact=False)],
    "probe": [at(1, temp=20), at(2, temp=-127), at(3, temp=85), at(4), at(5, temp=21), at(-1, temp=85)],
    "power": [at(1, kwh=0.5), at(2, kwh=4380.25)],
    **{topic: [at(1, temperature=20), at(2, temperature=21)] for topic in HALL},
}


def publish(broker, topic, readings):
    publish_all(broker.port, topic, [json.dumps(reading).encode() for reading in readings])


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("charts"), topics=TOPICS, http={"port": http_port}) as process:
        for topic, readings in READINGS.items():
            publish(process, topic, readings)
        yield process


@pytest.fixture(scope="module")
def page(broker, tab, http_port):
    with viewer(tab.context.browser, http_port, "UTC", "en-US") as page:
        page.add_init_script(NOTE_TEXTS + COUNT_RECTANGLES)
        yield page


@pytest.fixture(scope="module")
def hurried(broker, tab, http_port):
    """A page whose timers a test can advance."""
    with viewer(tab.context.browser, http_port, "UTC", "en-US") as page:
        page.clock.install()
        yield page


def days(count):
    return f"from=@{START * 1000}&until=@{(START + count * DAY) * 1000}"


def chart(page, query, day_count=3):
    page.goto(f"/#/log/other?{days(day_count)}&{query}")
    expect(page.locator("#plot-topic")).to_have_value(query.partition("topic=")[2].split("&")[0].replace("%2B", "+"))
    return drawn(page)


def series_of(get, query):
    (series,) = get(f"/api/v1/series?{days(3)}&{query}").json()["series"]
    return series


@pytest.mark.parametrize(
    ("query", "partial_days", "outage_hours"),
    [
        ("topic=meter/evening&field=kwh&aggregate=sum", [1], 18),
        ("topic=meter/noon&field=kwh&aggregate=sum", [1], 18),
        ("topic=meter/night&field=kwh&aggregate=sum", [0, 1], 18),
        ("topic=meter/whole&field=kwh&aggregate=sum", [], 0),
        ("topic=meter/evening&field=total&aggregate=increase", [1], 0),  # the next day gets the growth
        ("topic=meter/noon&field=total&aggregate=increase", [], 0),
    ],
)
def test_the_api_marks_the_steps_that_an_outage_has_shortened(get, query, partial_days, outage_hours):
    series = series_of(get, f"step=1d&{query}")
    assert [(start_ms // 1000 - START) // DAY for start_ms in series["partial_steps"]] == partial_days
    assert series.get("outage_ms", 0) == outage_hours * HOUR * 1000


def test_a_sum_that_lacks_18_hours_is_partial(page):
    chart(page, "topic=meter/noon&field=kwh&step=1d&aggregate=sum")
    assert page.locator(".legend").text_content().endswith("partial total216no readings for 18 h")
    assert tip_at(page, 0.5).endswith(": 24, partial step")
    download_rows(page, "Download table")
    expect(page.locator("#download-note")).to_contain_text("only a part of the range for meter/noon")


def test_an_empty_text_is_a_state_in_the_api(get):
    series = series_of(get, "topic=press/fault&field=fault&states=true")
    assert ([state["text"] for state in series["states"]], series["missing"]) == (["", "E4", ""], 0)
    shares = series_of(get, "topic=press/fault&field=fault&aggregate=hours&shares=true")["shares"]
    assert {share["text"]: share["ms"] / 1000 / HOUR for share in shares} == {"": 71, "E4": 1}


def test_an_empty_text_ends_a_fault(page):
    chart(page, "topic=press/fault&field=fault", 1)
    assert page.locator("#last-value").inner_text() == "(empty)"
    assert [tip_at(page, hours / 24).split()[-1] for hours in (1, 2.5, 12)] == ["(empty)", "E4", "(empty)"]
    expect(page.locator("#plot-note")).to_have_text("3 messages")


def test_an_empty_text_ends_a_fault_in_a_field_without_a_type(page):
    (painted,) = chart(page, "topic=press/untyped&field=code", 1).locator(".plot").evaluate(PAINTED)
    assert [24 * share for share in painted] == pytest.approx([2, 3], abs=0.1)


@pytest.mark.parametrize(
    ("query", "button", "named"),
    [
        ("period=yesterday", "Later", "today"),
        ("period=last-month", "Later", "this-month"),
        ("from=1h", "Zoom out", "custom"),
        ("from=1h&until=@2100-01-01T00:00:00Z", None, "custom"),
    ],
)
def test_a_chart_that_includes_the_present_shows_new_readings(broker, hurried, query, button, named):
    page = hurried
    topic = f"live/{named}/{bool(button)}"
    publish(broker, topic, [{"v": 1}])
    page.goto(f"/#/log/other/{topic.replace('/', '%2F')}?{query}")
    expect(page.locator("h1")).to_have_text(topic)
    if button:
        drawn(page).get_by_role("button", name=button).click()
    expect(page.locator("#last-value")).to_have_text("1")
    assert page.input_value("#range") == named
    publish(broker, topic, [{"ts": time.time(), "v": 2}])
    page.clock.fast_forward(31_000)
    try:
        expect(page.locator("#last-value")).to_have_text("2", timeout=10_000)
    except AssertionError:
        # A chart pauses 20 times as long as its load took, and the skipped time counts for a load that was still running.
        page.clock.fast_forward("20:00")
        expect(page.locator("#last-value")).to_have_text("2")


@pytest.mark.parametrize(
    ("query", "columns"),
    [
        ("topic=press/a&field=state", [["RUN", "IDLE", "IDLE"]]),
        ("topic=press/a&field=running&field=oil", [["1", "0", "0"], ["1.5", "2.5", "2.5"]]),
        ("topic=press/idle&field=state&field=oil", [["x" * 250] * 3, [str(2**60)] * 3]),
        ("topic=press/dead&field=state", [["RUN", "", ""]]),
        ("topic=tank&field=level", [["2.5"] * 3]),
    ],
    ids=["text", "numbers", "unchanged", "offline", "omitted with its unit"],
)
def test_a_table_of_last_values_has_those_that_hold(page, query, columns):
    chart(page, f"{query}&step=1d&aggregate=last")
    _, *rows = download_rows(page, "Download table")
    assert [list(column) for column in zip(*rows, strict=True)][1:] == columns


def test_a_senml_value_holds_while_only_other_names_are_sent(page):
    chart(page, "topic=tank&field=level")
    expect(page.locator(".legend .muted")).to_have_text("m")
    expect(page.locator(".plot canvas")).to_be_visible()


def test_a_last_value_is_not_drawn_while_its_device_is_offline(page):
    chart(page, "topic=press/dead&field=state&step=1d&aggregate=last")
    (painted,) = page.locator(".plot").evaluate(PAINTED)
    assert [72 * share for share in painted] == pytest.approx([0, 12], abs=0.3)


def test_the_api_counts_the_values_outside_valid(get):
    series = series_of(get, "topic=probe")
    assert (series["missing"], series.get("outside_valid")) == (3, 2)
    assert series_of(get, "topic=probe&aggregate=increase")["outside_valid"] == 2  # it reads beyond the range too


def test_the_chart_and_the_download_name_the_values_outside_valid(page):
    rows = download_rows(chart(page, "topic=probe&field=temp"), "Download CSV")
    assert [float(row[4]) for row in rows[1:]] == [20, 21]
    outside = "2 outside the field's `valid` range"
    assert page.locator("#download-note").inner_text() == f"Left out, as in the chart: probe · temp: {outside}."
    expect(page.locator("#plot-note")).to_have_text(f"5 messages, 1 without this field, {outside}")


def test_a_refused_end_stops_downloads_until_it_is_corrected(page):
    chart(page, "topic=meter/whole&field=kwh&step=1d&aggregate=sum").fill("#end", "2025-09-01T00:00")
    for button in "Download table", "Download CSV":
        page.get_by_role("button", name=button).click()
        expect(page.locator("#plot-problem")).to_contain_text("Nothing was saved. The start must be before the end.")
    page.fill("#end", "2025-10-02T00:00")
    assert download_rows(page, "Download table")[1:] == [["2025-10-01", "96"]]


def test_the_chart_and_the_list_follow_the_decimal_mark(page):
    chart(page, "topic=power&field=kwh").select_option("#decimal-mark", ",")
    assert page.locator("#last-value").text_content() == "4\u202f380,25"
    assert [row[4] for row in download_rows(page, "Download CSV", ";")] == ["value", "0,5", "4380,25"]
    page.evaluate("drawnTexts.clear()")
    page.select_option("#aggregate", "sum")
    expect(page.locator(".legend .total")).to_have_text("4\u202f380,75")
    assert tip_at(page, 0.1).endswith(": 4 380,75, partial step")
    assert {"4\u202f380,75*", "4\u202f000"} <= set(page.evaluate("[...drawnTexts]"))


def test_the_last_values_follow_the_decimal_mark_but_a_text_does_not(broker, tab, http_port):
    publish(broker, "boiler", [{"kw": 4380.0, "version": "1.10"}])
    with viewer(tab.context.browser, http_port, "UTC", "de-DE") as page:
        page.goto("/#/alarms")
        expect(page.locator("tbody tr", has_text="boiler")).to_contain_text("4 380")
        page.goto("/#/sensors?search=boiler")
        expect(page.locator("[data-field=kw] b")).to_have_text("4 380")
        expect(page.locator(".trend")).to_contain_text("4 380")
        page.goto("/#/log/boiler/boiler")
        expect(page.locator("#values b")).to_have_text(["4 380", "1.10"])
        drawn(page).select_option("#decimal-mark", ".")
        assert page.locator("#values b").all_text_contents() == ["4,380", "1.10"]


def test_an_empty_last_value_is_named_as_in_the_chart(page):
    page.goto(f"/#/log/press/press%2Ffault?{days(3)}&field=fault")
    expect(page.locator("#values [data-field=fault] b, #last-value")).to_have_text(["(empty)", "(empty)"])


def test_a_state_is_not_compared_with_an_added_field(page):
    page.goto(f"/#/log/press/press%2Fa?{days(3)}&field=state&step=1d&aggregate=hours&equals=RUN")
    expect(page.locator(".legend .total")).to_have_text(["27.17"])
    page.locator('#values [data-field="running"]').click()
    assert page.input_value("#equals") == ""
    expect(page.locator(".legend > span", has_text="running").locator(".total")).to_have_text("27.17")


def test_a_state_stays_for_the_same_field_of_another_machine(page):
    chart(page, "topic=press/a&field=state&step=1d&aggregate=hours&equals=RUN")
    page.get_by_role("button", name="Add a series").click()
    drawn(page).get_by_label("Topic of series 2").fill("press/dead")
    page.keyboard.press("Enter")
    expect(page.locator(".legend .total")).to_have_text(["27.17", "12"])


def test_hours_are_rounded(page):
    chart(page, "topic=press/a&field=running&step=1d&aggregate=hours")
    assert download_rows(page, "Download table")[2] == ["2025-10-02", "3.16667", "0"]
    assert download_rows(page, "Download CSV")[2][4] == "3.16667"
    assert tip_at(page, 0.5).endswith(": 3.17")


@pytest.mark.parametrize(("topic", "kind"), [("door/listed", "boolean"), ("door/words", "text"), ("door/typed", None)])
def test_the_api_names_the_type_that_fits_a_listed_field(get, topic, kind):
    assert series_of(get, f"topic={topic}&states=true").get("fitting_type") == kind


@pytest.mark.parametrize("steps", ["", "&step=1d&aggregate=mean"])
def test_a_door_that_is_listed_as_a_number_gets_its_type_as_advice(page, steps):
    assert "`type: boolean`" in chart(page, f"topic=door/listed{steps}").locator("#plot").inner_text()
    chart(page, f"topic=door/typed&topic=door/words{steps}")
    expect(page.locator(".plot")).to_have_count(1)
    expect(page.locator("#plot-note")).to_contain_text("`type: text`")


def test_the_advised_type_charts_what_a_door_has_already_sent(broker, get, page, http_port):
    publish(broker, "door/edited", READINGS["door/listed"])
    assert "`type: boolean`" in chart(page, "topic=door/edited").locator("#plot").inner_text()
    typed = {"fields": {"contact": {"type": "boolean"}}}
    topics = [entry | typed if entry["log"] == "edited" else entry for entry in TOPICS]
    broker.write_config({"topics": topics, "http": {"port": http_port}})
    assert get("/api/v1/reload", method="POST").status == 200
    page.reload()
    expect(page.locator("#last-value")).to_have_text("false")


def test_the_tooltip_of_several_sensors_stays_on_a_phones_screen(page):
    page.set_viewport_size({"width": 390, "height": 700})
    chart(page, "topic=factory/%2B/ground-floor/production-hall/air&field=temperature")
    for share in 0.02, 0.5, 0.98:
        assert all(topic in tip_at(page, share) for topic in HALL)
        box = page.locator("#plot .tip").bounding_box()
        assert 0 <= box["x"] <= 390 - box["width"]
        assert 0 <= box["y"] <= 700 - box["height"]
    page.set_viewport_size({"width": 1280, "height": 720})


def test_a_chart_draws_no_more_bars_than_it_has_pixels(page):
    page.goto("about:blank")
    chart(page, "topic=press/dead&field=state&step=1m&aggregate=hours&equals=RUN", 14)
    expect(page.locator(".legend .total")).to_have_text("12")
    page.wait_for_function("() => rectangles > 0")
    assert page.evaluate("rectangles") < 4 * 1280  # there are 20,160 steps, and the chart may be drawn several times


def test_a_refusal_names_no_command_of_the_terminal(page):
    detail = "the answer would have too many points; use a shorter range or a narrower filter; or `highway query`"
    page.route("**/api/v1/series?*", lambda route: route.fulfill(status=422, json={"detail": detail}))
    problem = chart(page, "topic=meter/night").locator("#plot-problem").inner_text()
    page.unroute_all()
    assert problem == "the answer would have too many points; use a shorter range or a narrower filter"
