"""Ages follow the broker's clock, whatever the display's own clock says."""

import json
import re
import time

import pytest
from playwright.sync_api import expect

from highway.server.http.application import DASHBOARD
from tests.harness.broker_process import BrokerProcess
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

TOPICS = [{"topic": "cold/+", "log": "cold", "time_field": "ts", "fields": {"temp": {"alarm": {"above": -15}}}}]
HALF_AN_HOUR = re.compile(r"(?<![\d.])3\d min")
JUST_NOW = re.compile(r"(?<![\d.])([1-9][\d.]* m?s|\d min)")


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("clock"), topics=TOPICS, http={"port": http_port}) as process:
        with process.client("sensor", clean=False) as sensor:
            sensor.publish("cold/fish", json.dumps({"ts": time.time() - 1800, "temp": -20}).encode())
        yield process


@pytest.fixture
def page(broker, tab, http_port):
    with tab.context.browser.new_context(base_url=f"http://127.0.0.1:{http_port}") as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        yield context.new_page()


@pytest.mark.parametrize("ahead_s", [-3600, 3600])
def test_ages_follow_the_clock_of_the_broker(page, ahead_s):
    page.clock.set_system_time(time.time() + ahead_s)
    for address, age, expected in [
        ("sensors", ".sensors [data-field=temp]", HALF_AN_HOUR),
        ("log/cold/cold%2Ffish", "#values button > :last-child", HALF_AN_HOUR),
        ("topics?search=fish", "[data-topic='cold/fish'] .age", JUST_NOW),  # the age of the message, not of its reading
        ("clients", "td[data-label=Since]", JUST_NOW),
    ]:
        page.goto(f"/#/{address}")
        expect(page.locator(age)).to_contain_text(expected)
        expect(page.locator("#outdated")).to_be_hidden()


def test_ages_recover_when_the_clock_of_the_display_is_set(page):
    page.clock.set_system_time(time.time())
    page.goto("/#/sensors")
    expect(page.locator(".sensors [data-field=temp]")).to_contain_text(HALF_AN_HOUR)
    page.clock.set_system_time(time.time() - 3600)
    with page.expect_response("**/api/v1/sensors?*"):
        page.fill("#search", "nothing")
    expect(page.locator(".empty")).to_be_visible()
    page.fill("#search", "")
    expect(page.locator(".empty")).to_be_hidden()
    expect(page.locator(".sensors [data-field=temp]")).to_contain_text(HALF_AN_HOUR)


def test_the_banner_of_a_lost_connection_has_the_time_of_the_broker(page):
    page.clock.set_system_time(time.time() - 86_400 * 400)
    page.goto("/#/")
    expect(page.locator("#health")).to_have_text("taking messages")
    page.route("**/api/**", lambda route: route.abort())
    expect(page.locator("#outdated-age")).to_contain_text(JUST_NOW)
    shown = re.search(r"since (.{19})", page.inner_text("#outdated-age"))[1]
    assert abs(time.mktime(time.strptime(shown, "%Y-%m-%d %H:%M:%S")) - time.time()) < 86_400


def test_only_one_file_reads_the_clock_of_the_browser():
    reads_clock = re.compile(r"Date\.now|new Date\(\)")
    assert [path.name for path in DASHBOARD.glob("*.js") if reads_clock.search(path.read_text("utf-8"))] == ["clock.js"]
