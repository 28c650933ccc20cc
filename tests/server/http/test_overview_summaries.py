"""The Overview's lines for alarms and silent sensors, and the rows to which they lead, in a headless Chromium."""

import json
import re
import time

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess

pytestmark = pytest.mark.slow

FIELDS = {"temp": {"alarm": {"above": -15}}}
TOPICS = [
    {"topic": "cold/+", "log": "cold", "fields": FIELDS},
    {"topic": "room/+", "log": "room", "silent_after": "1s", "fields": FIELDS},
    {"topic": "#", "log": "other"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    """Four sensors with an alarm and twelve silent ones. One is both, and a gateway reports one of each."""
    temps = {f"room/{number}": -20 for number in range(11)} | {"room/0": 0, "cold/a": 0, "cold/b": 0, "cold/ok": -20}
    now_ms = int(time.time()) * 1000
    forwarded = {
        "cellar": {"field": "leak", "state": "equals", "value": True, "limit": True},
        "attic": {"state": "silent", "last_ms": now_ms - 60_000},
    }
    with BrokerProcess(tmp_path_factory.mktemp("summaries"), topics=TOPICS, http={"port": http_port}) as process:
        with process.client("gateway") as gateway:
            for topic, temp in temps.items():
                gateway.publish(topic, b'{"temp": %d}' % temp)
            for topic, alarm in forwarded.items():
                gateway.publish(f"site7/$highway/alarms/{topic}", json.dumps(alarm | {"time_ms": now_ms}).encode())
        yield process


def test_each_line_counts_the_rows_to_which_it_links(broker, show):
    page = show("#/", width=360)
    expect(page.locator("#attention a")).to_have_text(["4 sensors have an alarm", "12 sensors are silent"])
    expect(page.locator("#in .over")).to_have_text(re.compile(r"mean of last \d"))
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    page.get_by_role("link", name="4 sensors have an alarm").click()
    expect(page.locator(".sensors a.topic")).to_have_text(["cold/a", "cold/b", "site7/cellar", "room/0"])
    page.get_by_role("button", name="16 all").click()
    expect(page.locator(".sensors a.topic")).to_have_count(16)
    page.go_back()
    page.get_by_role("link", name="12 sensors are silent").click()
    expect(page.locator(".sensors td > .pill")).to_have_text(["silent"] * 12)


def test_the_lines_stay_if_the_rows_cannot_be_counted(broker, show, tab):
    tab.route(re.compile(r"/api/v1/sensors\?"), lambda route: route.fulfill(status=503, json={}))
    with tab.expect_response(lambda response: response.status == 503):
        page = show("#/")
    expect(page.locator("#attention a")).to_have_text(["Some sensors have an alarm", "Some sensors are silent"])


@pytest.mark.parametrize(("path", "topic"), [("#/sensors", "cold/b"), ("#/sensors?state=silent", "room/5")])
def test_acknowledging_and_muting_keep_the_focus_in_the_row(broker, show, path, topic):
    page = show(path)
    row = page.locator("tr", has_text=topic)
    row.get_by_role("button", name="Acknowledge").press("Enter")
    expect(row.get_by_text("acknowledged")).to_be_focused()
    page.once("dialog", lambda dialog: dialog.accept("1h"))
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(row.get_by_text("muted")).to_be_focused()


def test_other_problems_have_local_times_and_links(broker, show):
    items = [
        {"level": "warning", "kind": "bridge", "text": "Down since 2025-06-01T12:00:00.000Z: refused"},
        {
            "level": "warning",
            "kind": "missed",
            "text": "The last was a, in log b: highway sessions show a",
            "subject": {"kind": "client", "name": "a"},
        },
    ]
    draw = """async items => {
      const list = new (await import("./dashboard/attention.js")).AttentionList();
      list.set(items);
      document.body.append(list.element);
    }"""
    page = show("#/clients")
    page.evaluate(draw, items)
    local = time.strftime("%Y-%m-%d %H:%M", time.localtime(1_748_779_200))
    expect(page.locator("[data-kind=bridge] span")).to_have_text(f"Down since {local}: refused")
    expect(page.locator("[data-kind=missed] span:has(a[href='#/clients/a'])")).to_have_text(
        "The last was a, in log b Show"
    )
