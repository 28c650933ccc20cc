"""The dashboard is current, or says that it isn't. Chromium's clock is advanced instead of waiting."""

import re

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.fault_proxy import FaultProxy
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S

TOPICS = [{"topic": "cold/+", "log": "cold", "fields": ["temp"]}]
# Runs a Refresher whose loads take the given times, and collects the pauses between them in seconds.
RECORD_PAUSES = """async ([pace, durations]) => {
  const module = await import("./dashboard/refresher.js");
  let ended = null;
  window.pauses = [];
  const load = async () => {
    if (ended !== null) pauses.push(Math.round((performance.now() - ended) / 1000));
    if (!durations.length) return refresher.stop();
    await new Promise((resolve) => setTimeout(resolve, durations.shift() * 1000));
    ended = performance.now();
  };
  const refresher = new module.Refresher(load, () => 3000, module[pace]);
  refresher.now();
}"""


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("freshness"), topics=TOPICS, http={"port": http_port}) as process:
        yield process


@pytest.fixture
def proxy(broker, http_port):
    publish_all(broker.port, "cold/dairy", [b'{"temp": 4.25}'])
    with FaultProxy(http_port) as running:
        yield running


@pytest.fixture
def page(tab, proxy):
    with tab.context.browser.new_context(base_url=f"http://127.0.0.1:{proxy.port}") as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        context.clock.install()
        page, faults = context.new_page(), []
        page.on("pageerror", lambda error: faults.append(str(error)))
        yield page
    assert not faults


@pytest.mark.parametrize(
    ("address", "age"),
    [
        ("", None),
        ("clients", None),
        ("sensors", ".sensors td.right"),
        ("devices", "[data-label='Last message']"),
        ("topics", "[data-topic='cold/dairy'] .age"),
        ("log/cold/cold%2Fdairy", "#values"),
    ],
)
def test_every_page_reports_a_silent_cut_and_recovers(page, proxy, address, age):
    page.goto(f"/#/{address}")
    expect(page.locator("#health")).to_have_text("taking messages")
    if age:
        expect(page.locator(age)).to_contain_text(re.compile(r"\d m?s"))
    expect(page.locator("#outdated")).to_be_hidden()
    proxy.stall()
    page.clock.run_for(30_000)
    assert page.locator("#outdated").is_visible()
    expect(page.locator("#health")).to_have_text("no connection")
    if age:
        page.clock.fast_forward("10:00")
        expect(page.locator(age)).to_contain_text(re.compile(r"1\d min"))
    proxy.flow()
    expect(page.locator("#outdated")).to_be_hidden()
    expect(page.locator("#health")).to_have_text("taking messages")


def test_a_request_that_hangs_beside_a_working_stream_is_reported_and_repeated(broker, page):
    page.goto("/#/sensors")
    expect(page.locator(".sensors")).to_contain_text("4.25")
    held = []
    with page.expect_request("**/api/v1/sensors?*"):
        page.route("**/api/v1/sensors?*", lambda route: held.append(route))  # noqa: PLW0108  Playwright takes no built-in
    publish_all(broker.port, "cold/dairy", [b'{"temp": 15.75}'])
    page.clock.run_for(8000)  # A longer jump would also end the stream.
    expect(page.locator("#outdated")).to_contain_text("answer is overdue")
    page.route("**/api/v1/sensors?*", lambda route: route.continue_())
    page.clock.fast_forward(30_000)
    expect(page.locator(".sensors")).to_contain_text("15.75")
    expect(page.locator("#outdated")).to_be_hidden()
    for route in held:
        route.abort()


def test_the_page_reconnects_after_a_proxy_has_answered_404(page):
    page.route("**/api/v1/events", lambda route: route.fulfill(status=404, body="no backend"))
    page.goto("/#/")
    expect(page.locator("#outdated")).to_be_visible()
    page.unroute_all()
    expect(page.locator("#health")).to_have_text("taking messages")


@pytest.mark.parametrize(
    ("pace", "durations", "pauses"),
    [
        ("default", [0, 6, 0], [3, 3, 3]),
        ("default", [6, 6, 0], [10, 10, 3]),
        ("CHART", [0, 6, 0], [3, 3, 3]),
        ("CHART", [6, 6, 0], [120, 120, 3]),
    ],
)
def test_only_a_chart_that_is_always_slow_pauses_for_long(page, pace, durations, pauses):
    page.route("**/app.js", lambda route: route.fulfill(body="", content_type="text/javascript"))
    page.goto("/")
    page.clock.pause_at("2100-01-01")
    page.evaluate(RECORD_PAUSES, [pace, durations])
    page.clock.run_for(300_000)
    assert page.evaluate("pauses") == pauses
