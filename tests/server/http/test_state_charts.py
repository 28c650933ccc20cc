"""The states of text and boolean fields, in the API and in a headless Chromium."""

import json
import time

import pytest
from playwright.sync_api import expect

from highway.readings.state_timeline import MAX_STATES
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.publisher import publish_all
from tests.server.http.painting import PAINTED

pytestmark = pytest.mark.slow

NOW, DAY = int(time.time()), 86_400
MODE = {"mode": {"type": "text"}}
TOPICS = [
    {"topic": "home/+", "log": "home", "fields": {"temp": {"path": "value"}}},
    {"topic": "door/+", "log": "door", "only_changes": True, "fields": {"door": {"path": "value", "type": "text"}}},
    {"topic": "pump/+", "log": "pump", "time_field": "ts", "only_changes": True, "fields": MODE},
    {"topic": "old/+", "log": "old", "time_field": "ts", "retention": "1s", "history": "30d", "fields": MODE},
    {"topic": "#", "log": "other", "time_field": "ts"},
]
MODES = [{"ts": NOW - days * DAY, "rssi": -70, "mode": mode} for days, mode in ((9, "auto"), (3, "1.10"), (6, "<b>"))]
PAYLOADS = {
    "door/front": [b"open", b"closed"],
    "door/relay": [b"ON"],
    "pump/1": MODES,
    "pump/2": [{"rssi": -70}],
    "pump/3": [
        {"ts": NOW - 9 * DAY, "rssi": -70, "mode": "auto"},
        {"ts": NOW - 5 * DAY, "online": False},
        {"ts": NOW - 3 * DAY, "online": True},
        {"ts": NOW - 2 * DAY, "rssi": -60, "mode": "off"},
        {"ts": NOW - DAY, "online": False},
    ],
    "pump/4": [
        one
        for days in (6, 4, 1)
        for one in (
            {"ts": NOW - days * DAY, "online": True, "rssi": -days, "mode": "auto"},
            {"ts": NOW - days * DAY + 60, "online": False},
        )
    ],
    "home/light": [b"ON"],
    "old/1": MODES,
    "plain": [{"sent": "2025-01-01T00:00:00Z", "state": "idle"}, {"state": None}],
    "leak": [{"wet": True}, {"wet": False}],
    "probe": [b"error", b"21.5"],
    "ids": [b"id-%d" % number for number in range(MAX_STATES + 1)],
    "busy": [{"ts": NOW - 3000 + second, "mode": "fault" if second == 1234 else "run"} for second in range(3000)],
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("states"), topics=TOPICS, http={"port": http_port}) as process:
        for topic, payloads in PAYLOADS.items():
            encoded = [one if isinstance(one, bytes) else json.dumps(one).encode() for one in payloads]
            publish_all(process.port, topic, encoded)
        yield process


def states_of(get, query):
    (series,) = get(f"/api/v1/series?states=true&{query}").json()["series"]
    return series["field"], [state["text"] for state in series.get("states", [])]


@pytest.mark.parametrize(
    ("query", "field", "texts"),
    [
        ("topic=door/front", "door", ["open", "closed"]),
        ("topic=pump/1", "mode", ["auto", "<b>", "1.10"]),
        ("topic=pump/1&aggregate=last", "mode", ["1.10"]),
        ("topic=pump/1&field=rssi", "rssi", []),
        ("topic=pump/2", "rssi", []),
        ("topic=plain", "state", ["idle"]),
        ("topic=leak", "wet", ["true", "false"]),
        ("topic=leak&aggregate=mean", "wet", []),
        ("topic=probe", ".", []),
        ("topic=ids", ".", []),
    ],
)
def test_only_text_and_boolean_fields_have_states(get, query, field, texts):
    assert states_of(get, query) == (field, texts)


def test_states_come_from_the_history_too(get):
    wait_until(lambda: not get("/api/v1/series?topic=old/1&from=-1").json()["series"])
    assert states_of(get, "topic=old/1") == ("mode", ["auto", "<b>", "1.10"])


def test_downsampling_keeps_a_short_state(get):
    _, texts = states_of(get, "topic=busy&points=30")
    assert len(texts) <= 30
    assert (texts.count("fault"), texts[-1]) == (1, "run")


@pytest.mark.parametrize(
    ("topic", "values"), [("door/front", []), ("door/relay", [1]), ("home/light", [1]), ("pump/1", [-70] * 3)]
)
def test_a_request_without_states_gets_only_numbers(get, topic, values):
    (series,) = get(f"/api/v1/series?topic={topic}").json()["series"]
    assert "states" not in series
    assert [point["value"] for point in series["points"]] == values


def test_a_door_has_one_tile_a_chart_and_a_download(broker, show):
    page = show("#/log/door/door%2Ffront")
    expect(page.locator("#values .reading")).to_have_text(["closed"])
    expect(page.get_by_role("img", name="Chart of door")).to_be_visible()
    expect(page.locator("#plot-note")).to_have_text("2 messages")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    lines = download.value.path().read_text("utf-8-sig").splitlines()
    assert [line.split(",")[4] for line in lines] == ["value", "open", "closed"]


def test_the_advice_for_a_mean_of_states_leads_to_a_table(broker, show):
    page = show("#/log/door/door%2Ffront?from=7d")
    expect(page.locator("#field")).to_have_value("door")
    page.select_option("#step", label="1 day")
    page.get_by_role("button", name="Download table").click()
    for place in "#plot-problem", "#plot":
        expect(page.locator(place)).to_contain_text('set "Of each step" to last')
    page.select_option("#aggregate", "last")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download table").click()
    assert ",closed" in download.value.path().read_text("utf-8-sig")


@pytest.mark.parametrize(("start", "texts"), [("7d", ["auto", "<b>", "1.10"]), ("1d", ["1.10"] * 3)])
def test_a_state_holds_until_the_next_change_and_from_before_the_range(broker, show, start, texts):
    page = show(f"#/log/pump/pump%2F1?from={start}")
    expect(page.locator("#last-value")).to_have_text("1.10")
    plot = page.locator("#plot .u-over")
    for share, text in zip((0.12, 0.55, 0.9), texts, strict=True):
        plot.hover(position={"x": share * plot.bounding_box()["width"], "y": 50})
        expect(page.locator("#plot .tip")).to_contain_text(f" {text}")


@pytest.mark.sampled
@pytest.mark.parametrize(("query", "days"), [("from=7d&field=mode", 7), ("from=7d&field=rssi", 7), ("field=mode", 9)])
def test_a_held_value_has_a_gap_while_its_device_is_offline(broker, show, query, days):
    page = show(f"#/log/pump/pump%2F3?{query}")
    expect(page.locator(".history")).to_have_attribute("aria-busy", "false")
    days_ago = [days * (1 - share) for run in page.locator(".plot").evaluate(PAINTED) for share in run]
    assert days_ago == pytest.approx([days, 5, 3, 1], abs=0.05)

    plot, tip = page.locator("#plot .u-over"), page.locator("#plot .tip")
    plot.hover(position={"x": (1 - 6 / days) * plot.bounding_box()["width"], "y": 50})
    expect(tip).to_contain_text("mode: auto" if "mode" in query else "rssi: -70")
    plot.hover(position={"x": (1 - 4 / days) * plot.bounding_box()["width"], "y": 50})
    expect(tip).to_be_hidden()


@pytest.mark.parametrize("field", ["mode", "rssi"])
def test_each_reading_of_a_device_that_is_mostly_offline_is_drawn(broker, show, field):
    page = show(f"#/log/pump/pump%2F4?from=7d&field={field}")
    expect(page.locator(".history")).to_have_attribute("aria-busy", "false")
    days_ago = [7 * (1 - start) for start, _ in page.locator(".plot").evaluate(PAINTED)]
    assert days_ago == pytest.approx([6, 4, 1], abs=0.05)


def test_programs_still_find_a_named_payload_as_the_whole_payload(get):
    values = get("/api/v1/values?topic=door/front").json()["values"]
    assert {one["field"]: one["text"] for one in values} == {"door": "closed", ".": "closed"}
