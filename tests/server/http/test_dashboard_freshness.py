"""The dashboard is current, or says that it isn't. Chromium's clock is advanced instead of waiting."""

import re

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.fault_proxy import FaultProxy
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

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
# Playwright keeps every page visible.
SET_HIDDEN = """(value) => {
  Object.defineProperty(document, "hidden", {value, configurable: true});
  document.dispatchEvent(new Event("visibilitychange"));
}"""
COUNT_REQUESTS = """() => {
  const original = fetch;
  window.requests = 0;
  window.fetch = (...all) => { requests += 1; return original(...all); };
}"""
SENSOR = "/#/log/cold/cold%2Fdairy"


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


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("address", "age"),
    [
        ("", None),
        ("clients", None),
        ("sensors", ".sensors td.right"),
        ("forwarding", None),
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


def test_a_request_that_hangs_while_the_state_arrives_is_reported_and_repeated(broker, page):
    page.goto("/#/sensors")
    expect(page.locator(".sensors")).to_contain_text("4.25")
    held = []
    with page.expect_request("**/api/v1/sensors?*"):
        page.route("**/api/v1/sensors?*", lambda route: held.append(route))  # noqa: PLW0108  Playwright takes no built-in
    publish_all(broker.port, "cold/dairy", [b'{"temp": 15.75}'])
    page.clock.run_for(8000)  # A longer jump could also time out a request for the state.
    expect(page.locator("#outdated")).to_contain_text("answer is overdue")
    page.route("**/api/v1/sensors?*", lambda route: route.continue_())
    page.clock.fast_forward(30_000)
    expect(page.locator(".sensors")).to_contain_text("15.75")
    expect(page.locator("#outdated")).to_be_hidden()
    for route in held:
        route.abort()


def test_the_page_works_behind_a_proxy_that_passes_on_only_whole_answers(broker, page):
    """A page that needs no stream also leaves the browser's six connections to any number of other tabs."""
    page.route("**/api/**", lambda route: route.fulfill(response=route.fetch()))
    page.goto(SENSOR)
    expect(page.locator("#state")).to_have_text("live")
    publish_all(broker.port, "cold/dairy", [b'{"temp": 17.5}'])
    expect(page.locator(".messages")).to_contain_text("17.5")
    expect(page.locator("#health")).to_have_text("taking messages")
    page.unroute_all(behavior="ignoreErrors")


def test_the_overview_never_subtracts_the_counters_of_different_nodes(page):
    def answer_as_an_older_node(route):
        answer = route.fetch().json()
        answer["state"]["uptime_seconds"] += 86_400
        answer["state"]["publish_sent"] += 777
        route.fulfill(json=answer)

    page.goto("/#/")
    sent = page.locator("#out")
    expect(sent).to_contain_text("0 since the start")
    page.route("**/api/v1/overview", answer_as_an_older_node)
    expect(sent).to_contain_text("777 since the start")
    assert "in the last seconds" not in sent.inner_text()
    with page.expect_request("**/api/v1/overview?history=true"):  # the first node stays away
        page.clock.fast_forward(12_000)
    page.unroute_all(behavior="ignoreErrors")


def test_a_hidden_tab_asks_nothing_and_catches_up_when_it_is_shown(broker, page):
    page.goto(SENSOR)
    expect(page.locator("#state")).to_have_text("live")
    page.evaluate(SET_HIDDEN, arg=True)
    page.evaluate(COUNT_REQUESTS)
    publish_all(broker.port, "cold/dairy", [b'{"temp": %d.125}' % number for number in range(30)])
    page.clock.run_for(120_000)
    assert page.evaluate("requests") == 0
    page.evaluate(SET_HIDDEN, arg=False)
    expect(page.locator("#values")).to_contain_text("29.125")
    expect(page.locator(".messages tr", has_text=".125}")).to_have_count(30)
    expect(page.locator("#outdated")).to_be_hidden()


def test_a_sensor_has_no_skipped_messages_because_its_tab_was_hidden(broker, page):
    page.goto(SENSOR)
    expect(page.locator("#state")).to_have_text("live")
    page.evaluate(SET_HIDDEN, arg=True)
    publish_all(broker.port, "cold/dairy", [b'{"temp": %d.5}' % number for number in range(450)])
    page.evaluate(SET_HIDDEN, arg=False)
    rows = page.locator(".messages tbody tr")
    expect(rows.first).to_contain_text("449.5")
    expect(rows.last).to_contain_text(" 50.5")  # the newest 400, without a hole below them
    expect(page.locator("#state")).to_have_text("live")


def test_a_tab_that_is_shown_again_warns_until_it_has_new_values(page):
    page.goto("/#/sensors")
    expect(page.locator(".sensors")).to_contain_text("4.25")
    page.evaluate(SET_HIDDEN, arg=True)
    page.clock.run_for(60_000)
    page.route("**/api/v1/sensors?*", lambda _: None)
    with page.expect_response("**/api/v1/overview"):
        page.evaluate(SET_HIDDEN, arg=False)
    page.clock.run_for(2000)
    assert page.locator("#outdated").is_visible()
    page.unroute_all(behavior="ignoreErrors")


def test_a_slow_chart_leaves_connections_for_the_values(page):
    held = []
    page.route("**/api/v1/series?*", lambda route: held.append(route))  # noqa: PLW0108
    page.goto(SENSOR + "?" + "&".join(f"topic=cold/{number}&field=temp" for number in range(6)))
    expect(page.locator("#state")).to_have_text("live")
    assert len(held) == 3
    page.unroute_all(behavior="ignoreErrors")


def test_the_page_reconnects_after_a_proxy_has_answered_404(page):
    page.route("**/api/v1/overview*", lambda route: route.fulfill(status=404, body="no backend"))
    page.goto("/#/")
    expect(page.locator("#outdated")).to_be_visible()
    page.unroute_all()
    expect(page.locator("#health")).to_have_text("taking messages")


@pytest.mark.sampled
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
