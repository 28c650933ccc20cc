"""The trends and the counts of the Sensors page, in a headless Chromium."""

import json
import re
import time
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

HOUR = 3600
WIDTH = 200  # of a trend, in SVG units
TIMED = {"time_field": "ts"}
COLD = {"battery": {}, "temp": {"alarm": {"above": -15}}, "door": {"type": "text", "alarm": {"equals": "open"}}}
TOPICS = [
    {"topic": "cold/+", "log": "cold", "fields": COLD, **TIMED},
    {"topic": "dead/+", "log": "dead", "silent_after": "1s", "fields": {"temp": {"alarm": {"above": -15}}}, **TIMED},
    {"topic": "set/+", "log": "set", "only_changes": True, **TIMED},
    {"topic": "wind/+", "log": "wind", "fields": {"bearing": {"circular": True}}, **TIMED},
    {"topic": "kept/+", "log": "kept", "retention": "1s", "history": "7d", **TIMED},
    {"topic": "plain/+", "log": "plain"},
    {"topic": "#", "log": "other", **TIMED},
]
MARKUP = "<img src=x onerror=window.hacked=1>"
# By topic: the hours ago, and the values, of each reading.
READINGS = {
    "cold/warm": [(hours, {"battery": 3, "temp": -9 if hours == 0 else -20}) for hours in range(23, -1, -1)],
    "cold/ajar": [(hours, {"battery": 3, "temp": -20, "door": "open"}) for hours in (2, 1, 0)],
    "dead/box": [(hours, {"temp": -3}) for hours in range(23, 11, -1)],
    "set/changed": [(30, {"setpoint": 16}), (6, {"setpoint": 22})],
    "set/constant": [(50, {"setpoint": 19})],
    "set/offline": [(30, {"setpoint": 16}), (18, {"online": False}), (12, {"online": True})],
    "set/sleepy": [
        one
        for hours in (20, 10, 3)
        for one in ((hours, {"online": True, "setpoint": hours}), (hours - 0.01, {"online": False}))
    ],
    "wind/mast": [(3, {"bearing": 359}), (2, {"bearing": 1}), (1, {"bearing": 5})],
    "kept/1": [(2, {"level": 1}), (1, {"level": 2})],
    "plain/stamped": [(0, {"timestamp": 1_800_000_000 + n, "temp": 20 + n}) for n in range(3)],
    "outage": [(hours, {"flow": 3}) for hours in (*range(23, 17, -1), *range(6, 0, -1))],
    "old": [(40, {"level": 1})],
    "late": [(hours, {"level": 11}) for hours in range(12, 6, -1)],
    MARKUP: [(1, {"<b>": 5})],
    **{f"zone/{number}": [(1, {"level": number})] for number in range(30)},
}


def publish(broker, readings):
    now = time.time()
    with broker.client("gateway") as gateway:
        for topic, rows in readings.items():
            for hours, values in rows:
                gateway.publish(topic, json.dumps({**values, "ts": now - hours * HOUR}).encode())


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("trends"), topics=TOPICS, http={"port": http_port}) as process:
        publish(process, READINGS)
        wait_until(lambda: ask(process, "sensors?state=silent&alarms=true")["total"])
        yield process


def set_credit(page, *, has_credit):
    """Replace the budget's answer, so that a test of many trends doesn't depend on the machine's speed."""
    script = "async (answer) => { (await import('./dashboard/trend-budget.js')).WaitingBudget.prototype.hasCredit = () => answer; }"
    page.evaluate(script, has_credit)


def trend_of(page, topic):
    trend = page.locator(f"[data-topic='{topic}'] .trend")
    trend.scroll_into_view_if_needed()
    return trend


def pieces_of(trend):
    """Return the hours ago at which each piece of a day's line begins and ends."""
    expect(trend.locator(".line")).to_have_attribute("d", re.compile("^M"))
    pieces = [
        re.findall(r"[MLH]([\d.]+)", f"M{one}") for one in trend.locator(".line").get_attribute("d").split("M")[1:]
    ]
    return [tuple(round(24 * (1 - float(x) / WIDTH)) for x in (piece[0], piece[-1])) for piece in pieces]


def topics_on(page):
    return page.locator("tr[data-topic] a.topic")


def test_each_trend_names_its_field_and_range_and_follows_the_rules_of_the_large_chart(broker, show):
    page = show("#/sensors?sort=topic")
    set_credit(page, has_credit=True)
    expected = {
        "cold/warm": ("temp -20 to -9", [(23, 0)]),
        "dead/box": ("temp -3", [(23, 12)]),
        "outage": ("flow 3", [(23, 18), (6, 1)]),
        "plain/stamped": ("temp 20 to 22", None),
        "set/changed": ("setpoint 16 to 22", [(24, 0)]),
        "set/constant": ("setpoint 19", [(24, 0)]),
        "set/offline": ("setpoint 16", [(24, 18), (12, 0)]),
        "set/sleepy": ("setpoint 3 to 20", [(20, 20), (10, 10), (3, 3)]),
        "wind/mast": ("bearing 1 to 359", [(3, 3), (2, 2), (1, 1)]),
        "old": ("no readings", None),
        MARKUP: ("<b> 5", [(1, 1)]),
    }
    for topic, (label, pieces) in expected.items():
        trend = trend_of(page, topic)
        expect(trend).to_have_text(label)
        assert pieces is None or pieces_of(trend) == pieces, topic
    expect(page.locator("th.history")).to_have_text("Trend: 24 h ago now")
    assert page.evaluate("window.hacked") is None


def test_only_the_field_with_an_alarm_is_red_and_a_click_opens_the_same_chart(broker, show):
    page = show("#/sensors?search=cold")
    expect(trend_of(page, "cold/ajar")).to_have_text("battery 3")
    warm = trend_of(page, "cold/warm")
    expect(warm.locator(".limit")).to_have_attribute("d", re.compile(f"^M0 [\\d.]+H{WIDTH}$"))
    expect(page.locator(".trend.alarmed")).to_have_text(["temp -20 to -9"])

    page.get_by_label("Trend").select_option("1h")
    expect(warm).to_have_text("temp -9")
    assert page.url.endswith("?search=cold&trend=1h")
    warm.click()
    expect(page.locator("#field")).to_have_value("temp")
    expect(page.locator("#range")).to_have_value("1h")


def test_a_new_sites_axis_begins_with_its_oldest_reading(broker, show):
    page = show("#/sensors?search=wind")
    expect(page.locator("th.history")).to_have_text(re.compile(r"^Trend: 3(\.\d)? h ago now$"))
    expect(trend_of(page, "wind/mast").locator(".line")).to_have_attribute("d", re.compile(r"^M0\.0 "))


def test_a_trend_gets_the_backlog_of_a_gateway_and_the_lists_own_values(broker, show):
    page = show("#/sensors?search=late")
    expect(trend_of(page, "late")).to_have_text("level 11")
    publish(broker, {"late": [(hours, {"level": 47 if hours == 3 else 12}) for hours in (6, 5, 4, 3, 2, 1, 0.1)]})
    expect(trend_of(page, "late")).to_have_text("level 11 to 47")
    page.route("**/api/v1/series*", lambda route: route.abort())
    publish(broker, {"late": [(0, {"level": 2})]})
    expect(trend_of(page, "late")).to_have_text("level 2 to 47")


def test_after_retention_a_trend_has_what_the_history_has(broker, show):
    wait_until(lambda: not ask(broker, "series?topic=kept/1&from=-1")["series"])
    page = show("#/sensors?search=/1")
    expect(trend_of(page, "kept/1")).to_have_text("level 1 to 2")


def test_only_visible_rows_are_loaded_once_and_within_the_budget(broker, show):
    page, asked = show("#/gateways"), []

    def answer(route):
        (topic,) = parse_qs(urlsplit(route.request.url).query)["topic"]
        asked.append(topic)
        return route.abort() if topic == "zone/1" else route.continue_()

    page.route("**/api/v1/series*", answer)
    set_credit(page, has_credit=False)
    show("#/sensors?search=zone")
    expect(page.locator(".trend")).to_have_count(30)
    with page.expect_response("**/api/v1/sensors*"):  # the next refresh
        pass
    assert not asked
    set_credit(page, has_credit=True)
    expect(page.locator(".trend").nth(1)).to_have_text("not loaded")
    expect(page.locator(".trend").nth(9)).to_have_text("level 9")
    expect(page.locator(".trend").last).to_have_text("loading…")
    assert "zone/29" not in asked
    page.fill("#search", "zone/29")
    expect(page.locator(".trend")).to_have_text(["level 29"])
    page.fill("#search", "zone/0")
    expect(page.locator(".trend")).to_have_text(["level 0"])
    assert asked.count("zone/0") == 1, "a row that returns keeps its trend"


RELOAD_AT_ONCE = """async () => {
  const { Trends } = await import("./dashboard/trend.js");
  Object.defineProperty(Trends.prototype, "reloadMs", { get: () => 0, set() {} });
}"""


def test_topics_searches_a_row_without_a_last_number_once_and_keeps_its_trend(broker, show):
    payloads = {
        "plain/loose-bare": [b"20", b"21", b"nan"],
        "plain/loose-field": [b'{"temp": 20}', b'{"temp": 21}', b'{"temp": null}'],
        "plain/loose-text": [b"idle", b"busy"],
        "plain/loose-camera": [b"\xff\xd8"],
    }
    for topic, sent in payloads.items():
        publish_all(broker.port, topic, sent)
    page, asked = show("#/gateways"), []
    set_credit(page, has_credit=True)
    page.evaluate(RELOAD_AT_ONCE)

    def answer(route):
        asked.extend(parse_qs(urlsplit(route.request.url).query)["topic"])
        route.continue_()

    page.route("**/api/v1/series*", answer)
    show("#/topics").fill("#search", "loose")
    expect(trend_of(page, "plain/loose-bare")).to_have_text(re.compile("20 to 21$"))
    expect(trend_of(page, "plain/loose-field")).to_have_text("temp 20 to 21")
    wait_until(lambda: page.wait_for_timeout(50) or asked.count("plain/loose-bare") > 4, what="the reloads")
    assert (asked.count("plain/loose-text"), asked.count("plain/loose-camera")) == (1, 0)
    expect(trend_of(page, "plain/loose-text")).to_have_text("")


@pytest.mark.parametrize("width", [1920, 390])
def test_the_lists_show_the_end_of_a_long_client_id_or_topic(broker, show, width):
    name = "shellyplus1pm" + "a8032ab1" * 12
    with broker.client(name) as relay:
        relay.publish(f"plain/{name}", b"40")
        for path, links in ("#/sensors", "td.client > a"), ("#/topics", ".row .name a"):
            page = show(path, width=width)
            expect(page.locator(links).first).to_be_visible()
            page.fill("#search", name)
            link = page.locator(links, has_text=name).last
            assert link.evaluate("({ scrollWidth, parentElement }) => scrollWidth <= parentElement.clientWidth"), path
            assert link.evaluate("(link) => link.getBoundingClientRect().right") <= width, path


def test_the_counts_filter_and_a_row_has_buttons_only_for_its_problem(broker, show):
    page = show("#/sensors?state=silent")
    expect(topics_on(page)).to_have_text(["dead/box"])
    expect(page.locator(".counts [aria-pressed=true]")).to_have_text("1 silent")
    expect(page.locator("tbody button:visible")).to_have_text(["Acknowledge", "Acknowledge", "Mute", "Forget"])
    page.get_by_role("button", name="3 alarm").click()
    expect(topics_on(page)).to_have_text(["cold/ajar", "cold/warm", "dead/box"])
    expect(page.locator("tr[data-state=alarm] button:visible")).to_have_text(["Acknowledge", "Mute"] * 2)
    assert page.url.endswith("?state=alarm")
    page.get_by_role("button", name=re.compile(r"\d ok")).click()
    expect(page.locator("tr[data-state=ok]").first).to_be_visible()
    expect(page.locator("tbody button:visible")).to_have_count(0)
    page.get_by_role("button", name=re.compile(r"\d all")).click()
    page.get_by_label("Only with alarms").check()
    expect(topics_on(page)).to_have_text(["cold/ajar", "cold/warm", "dead/box"])


@pytest.mark.parametrize(("width", "height"), [(1280, 720), (390, 844)])
def test_the_chart_of_a_sensor_with_an_alarm_is_on_the_first_screen(broker, show, width, height):
    page = show("#/log/cold/cold%2Fwarm", width=width)
    expect(page.get_by_role("button", name="Forget")).to_be_visible()
    box = page.locator(".uplot").bounding_box()
    assert box["y"] + box["height"] <= height


# The modules without a page.


def run_js(show, module, body, argument=None):
    script = f"async (argument) => {{ const module = await import('./dashboard/{module}.js'); {body} }}"
    return show("#/gateways").evaluate(script, argument)


# Asks for trends for ten simulated minutes, and returns the time spent waiting in each.
SPEND = """
let now = 0;
const budget = new module.WaitingBudget(() => now);
now += argument.idleMs;
const waited = Array(10).fill(0);
while (now < argument.idleMs + 600000) {
  if (!budget.hasCredit()) { now += 300; continue; }
  waited[Math.floor((now - argument.idleMs) / 60000)] += argument.costMs;
  await budget.spend(async () => { now += argument.costMs; if (argument.fails) throw new Error(); }).catch(() => {});
}
return waited;
"""


@pytest.mark.sampled
@pytest.mark.parametrize(("cost_ms", "idle_ms", "fails"), [(30, 0, False), (500, 86_400_000, False), (500, 0, True)])
def test_after_its_credit_a_tab_waits_for_a_twentieth_of_the_time(broker, show, cost_ms, idle_ms, fails):
    first, *later = run_js(show, "trend-budget", SPEND, {"costMs": cost_ms, "idleMs": idle_ms, "fails": fails})
    assert first == pytest.approx(15_000 + 3000, abs=cost_ms + 15)
    assert sum(later) == pytest.approx(9 * 3000, abs=cost_ms + 15)


def test_a_search_gives_a_tab_in_debt_one_second(broker, show):
    body = """
    let now = 0, requests = 0;
    const budget = new module.WaitingBudget(() => now);
    await budget.spend(async () => { now += 60000; });
    const hadCredit = budget.hasCredit();
    budget.topUp();
    budget.topUp();
    for (; budget.hasCredit(); requests += 1) await budget.spend(async () => { now += 300; });
    return [hadCredit, requests];"""
    assert run_js(show, "trend-budget", body) == [False, 4]


def test_a_label_has_enough_digits_for_its_ends_and_thresholds(broker, show):
    cases = {
        "13.7 to 22": [13.74, 22.01],
        "230.1 to 230.4": [230.1, 230.4],
        "21,004.24 to 21,004.26": [21_004.24, 21_004.26],
        "0 to 100": [-0.01, 100],
        "0.00012 to 0.00034": [0.00012, 0.00034],
        "1 to 5.001": [1, 5.001, [5]],
        "0": [0, 0],
    }
    assert run_js(
        show, "trend-shape", "return argument.map((one) => module.rangeText(...one));", [*cases.values()]
    ) == [*cases]
