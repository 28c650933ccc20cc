"""The counts, the order, the search and the links of the dashboard's lists, in a headless Chromium."""

import re
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask, request

from .centre import report

HOT = {"temp": {"alarm": {"above": -15}}}
TOPICS = [
    {"topic": "cold/+", "log": "cold", "fields": HOT},
    {"topic": "dead/+", "log": "dead", "silent_after": "1s", "fields": HOT},
    {"topic": "#", "log": "other"},
]
STATE = "$SYS/broker/connection/{}/state"
AIR = ["hall/North/air", "hall/south/air"]
SENSORS = ".sensors a.topic"
ALARMS = ".alarm-list td:first-child"


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    """`cold/a` and the gateway `east` are acknowledged, and `cold/again` was before its alarm fired again."""
    settings = {"topics": TOPICS, "http": {"port": http_port}, "groups": {"workers": {"topic": "jobs/print/#"}}}
    with BrokerProcess(tmp_path_factory.mktemp("lists"), **settings) as process:
        with process.client("sensors") as sensors:
            for topic in "cold/a", "cold/again", "cold/z", "dead/hot", "cold/past":
                sensors.publish(topic, b'{"temp": 0}')
            for topic in "dead/cool", *AIR, "hall/south/air/raw", "hall/south/door":
                sensors.publish(topic, b'{"temp": -20}')
            for name in "east", "west":
                report(sensors, name, "disk", "The disk fills up")
            wait_until(lambda: ask(process, "alarms")["total"] == 9)
            for topic in "cold/a", "cold/again", "east/$SYS/health":
                answer = request(http_port, f"/api/v1/alarms/ack?topic={topic}", method="POST")
                assert answer.json()["acknowledged"] == 1
            for topic in "cold/again", "cold/past":
                sensors.publish(topic, b'{"temp": -20}')
            wait_until(lambda: ask(process, "alarms")["total"] == 7)
            sensors.publish("cold/again", b'{"temp": 0}')
            wait_until(lambda: ask(process, "alarms")["total"] == 8)
        # The state of `crashed` still says 1, but its session knows better.
        for name, state, is_clean in ("gone", b"0", True), ("crashed", b"1", False), ("able", b"1", True):
            with process.client(name, clean=is_clean) as gateway:
                gateway.publish(STATE.format(name), state, retain=True)
                gateway.ping()
        yield process


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("broker")]


def test_a_hot_sensor_that_is_silent_is_counted_and_listed_under_alarm(show):
    page = show("#/sensors")
    counts = page.locator(".counts button:not(.none)")
    expect(counts).to_have_text(["10 all", "4 alarm", "2 silent", "5 ok"])
    page.get_by_role("button", name="4 alarm").click()
    expect(page.locator(SENSORS)).to_have_text(["cold/again", "cold/z", "dead/hot", "cold/a"])
    expect(counts).to_have_text(["10 all", "4 alarm", "2 silent", "5 ok"])
    page.get_by_role("button", name="2 silent").click()
    expect(page.locator(SENSORS)).to_have_text(["dead/hot", "dead/cool"])


def test_the_api_lists_a_silent_sensor_under_alarm_only_on_request(broker):
    def topics(query):
        return {row["topic"] for row in ask(broker, f"sensors?state=alarm&{query}")["sensors"]}

    assert topics("every_alarm=true") - topics("") == {"dead/hot"}


def test_sensors_with_unacknowledged_alarms_come_first(show):
    page = show("#/sensors?search=d/")
    in_order = ["cold/again", "cold/z", "dead/hot", "dead/cool", "cold/a", "cold/past"]
    expect(page.locator(SENSORS)).to_have_text(in_order)


def test_gateways_with_unacknowledged_alarms_come_first_and_offline_ones_before_the_rest(show):
    page = show("#/gateways")
    expect(page.locator("td[data-label=Gateway]")).to_have_text(["west", "east", "crashed", "gone", "able"])


def test_the_header_counts_offline_gateways_that_have_no_alarm(show):
    page = show("#/gateways")
    expect(page.locator("#status")).to_have_text("5 gateways, 2 offline, 2 with a problem")
    expect(page.locator("td[data-label=Connection] .bad")).to_have_text(["offline", "offline"])
    page.fill("#search", "gone")
    expect(page.locator("#status")).to_have_text("1 gateway, 1 offline")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("address", "search", "cells", "found"),
    [
        ("sensors", "hall/+/air", SENSORS, AIR),
        ("topics", "hall/+/air", ".tree .name a", AIR),
        ("alarms", "+/z", ALARMS, ["cold/z"]),
        ("alarms?tab=past", "cold/#", ALARMS, [re.compile("cold/(again|past)")] * 2),
        ("gateways", "west/#", "td[data-label=Gateway]", ["west"]),
        ("clients?tab=groups", "+/print/#", "td[data-label=Group] a", ["workers"]),
    ],
)
def test_a_search_accepts_a_topic_filter(show, address, search, cells, found):
    page = show(f"#/{address}")
    page.fill("#search", "nothing/+")
    expect(page.locator(cells).locator("visible=true")).to_have_count(0)
    page.fill("#search", search)
    expect(page.locator(cells).locator("visible=true")).to_have_text(found)


@pytest.mark.parametrize(
    ("search", "found"),
    [("HALL/north/#", AIR[:1]), ("+/air", []), ("hall/#/air", []), ("hall/+north", []), ("north/a", AIR[:1])],
)
def test_a_filter_matches_whole_topics_in_any_case_and_other_text_matches_parts(broker, search, found):
    query = urlencode({"search": search})
    assert [row["topic"] for row in ask(broker, f"devices?{query}")["devices"]] == found


def test_the_topics_page_says_when_nothing_matches(show):
    page = show("#/topics")
    page.fill("#search", "nothing")
    expect(page.get_by_text("No topic matches the search.")).to_be_visible()
    page.fill("#search", "door")
    expect(page.locator(".tree .name a")).to_have_text(["hall/south/door"])
    expect(page.get_by_text("No topic matches the search.")).to_be_hidden()


@pytest.mark.parametrize(
    ("address", "tabs"), [("alarms", ["Muted", "Past", "Open"]), ("clients", ["Bans", "Sessions"])]
)
def test_a_search_stays_when_the_tab_changes(show, address, tabs):
    page = show(f"#/{address}")
    page.fill("#search", "cold/+ & #")
    for name in tabs:
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.locator(".tabs [aria-current]")).to_have_text(name)
        expect(page.locator("#search")).to_have_value("cold/+ & #")
        expect(page.locator(".empty")).to_contain_text("matches the search")


def test_back_restores_the_search_of_the_topics_page(show):
    page = show("#/topics")
    page.fill("#search", "door")
    page.get_by_role("link", name="hall/south/door").click()
    expect(page.locator("h1")).to_have_text("hall/south/door")
    page.go_back()
    expect(page.locator(".tree .name a")).to_have_text(["hall/south/door"])


@pytest.mark.parametrize(("address", "topic"), [("alarms", "dead/cool"), ("alarms?tab=past", "cold/past")])
def test_an_alarm_links_to_the_page_of_its_sensor(show, address, topic):
    page = show(f"#/{address}")
    page.get_by_role("link", name=topic).click()
    expect(page.locator(".sensor h1")).to_have_text(topic)
    expect(page.locator("#values")).to_contain_text("-20")


@pytest.mark.parametrize("offset", ["999", "first"])
def test_a_failed_fetch_leaves_no_message_on_display(show, offset):
    page = show("#/log/cold")
    field = page.get_by_label("Fetch one")
    field.fill("0")
    field.press("Enter")
    expect(page.locator(".detail")).to_contain_text("cold/a")
    field.fill(offset)
    field.press("Enter")
    expect(page.locator("#problem")).to_contain_text("offset")
    expect(page.locator("#payload")).to_be_hidden()
    page.get_by_role("button", name="Hex").click()
    expect(page.locator(".detail .note")).to_have_text("The message could not be fetched.")
    field.fill("2")
    field.press("Enter")
    expect(page.locator(".detail")).to_contain_text("cold/z")
    expect(page.locator("#payload")).to_be_visible()
