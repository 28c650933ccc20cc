"""MQTT.js in Chromium: a large burst, and the chart page of docs/programs.md."""

import re

import pytest
from playwright.sync_api import sync_playwright

from tests.harness import packets
from tests.harness.access import SiteBroker, add_users
from tests.harness.broker_process import ROOT, free_port
from tests.harness.browser import CHROMIUM, launch_chromium
from tests.harness.certificates import Authority
from tests.harness.raw_client import PUBACK
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

MQTT_JS = ROOT / "tests/clients/node_modules/mqtt/dist/mqtt.min.js"
BURST_COUNT = 12_500  # of 4,000 bytes: 50 MB
# Returns the size of the largest WebSocket message, once the broker has acknowledged the last MQTT message.
BURST = """async ([url, password, count]) => {
  let largest = 0;
  const send = WebSocket.prototype.send;
  WebSocket.prototype.send = function (data) {
    largest = Math.max(largest, data.byteLength);
    send.call(this, data);
  };
  const client = await mqtt.connectAsync(url, { username: "office", password, reconnectPeriod: 0 }, false);
  const closed = new Promise((_, reject) => client.on("close", () => reject(new Error("closed by the broker"))));
  for (let number = 0; number < count; number++) client.publish("greenhouse/part", String(number).padEnd(4000));
  await Promise.race([closed, client.publishAsync("greenhouse/end", "", { qos: 1 })]);
  return largest;
}"""

pytestmark = pytest.mark.skipif(CHROMIUM is None or not MQTT_JS.exists(), reason="Chromium or MQTT.js is not installed")


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright, launch_chromium(playwright) as browser:
        yield browser


@pytest.fixture
def page(browser):
    with browser.new_page(ignore_https_errors=True) as page:
        page.set_default_timeout(PATIENCE_S * 1000)
        yield page


@pytest.fixture
def office(tmp_path):
    return add_users(tmp_path / "passwd", "office")["office"]


@pytest.fixture
def site(tmp_path, office):
    tls = {"certfile": str(Authority(tmp_path).server().both)}
    listeners = {"local": {}, "ws": {"websocket": "/mqtt"}, "wss": {"websocket": "/mqtt", "tls": tls}}
    rule = {"allow": ["publish", "subscribe", "replay"], "topic": "greenhouse/#", "user": office["username"]}
    topics = [{"topic": "greenhouse/#", "log": "greenhouse"}]
    with SiteBroker(tmp_path, listeners, topics=topics, auth={"password_file": "passwd", "acl": [rule]}) as broker:
        yield broker


def open_html(page, directory, html):
    (directory / "mqtt.min.js").symlink_to(MQTT_JS)
    (directory / "page.html").write_text(html)
    page.goto((directory / "page.html").as_uri())


@pytest.mark.weekly
@pytest.mark.parametrize("scheme", ["ws", "wss"])
def test_a_burst_of_50_mb_arrives_whole_and_in_order(site, page, office, tmp_path, scheme):
    open_html(page, tmp_path, '<script src="mqtt.min.js"></script>')
    url = f"{scheme}://127.0.0.1:{site.ports[scheme]}/mqtt"
    largest = page.evaluate(BURST, [url, office["password"].decode(), BURST_COUNT])
    assert largest > 40_000_000
    with site.client("reader", **office) as reader:
        reader.subscribe(("$replay/earliest/greenhouse/part", 0))
        assert [int(message.payload) for message in reader.messages(BURST_COUNT)] == list(range(BURST_COUNT))


def test_the_chart_page_has_no_repeat_and_no_hole_after_a_reconnect_and_a_reload(site, page, office, tmp_path):
    sent = []

    def publish(count):
        with site.client("sensor", **office) as sensor:
            sensor.publish("greenhouse/north", b"hello")
            for number in range(len(sent), len(sent) + count):
                topic = f"greenhouse/{number % 3}"
                sensor.send(packets.publish(topic, b'{"temp": %d}' % number, qos=1, packet_id=1, retain=True))
                sensor.expect(PUBACK)
                sent.append(number)

    def expect_all_points():
        page.wait_for_function("count => document.querySelectorAll('circle').length >= count", arg=len(sent))
        assert page.locator("circle").evaluate_all("dots => dots.map((dot) => -dot.getAttribute('cy'))") == sent

    (html,) = re.findall(r"(?s)```html\n(.*?)```", (ROOT / "docs/programs.md").read_text("utf-8"))
    page.on("dialog", lambda dialog: dialog.accept(office["password"].decode()))
    publish(10)
    port = site.ports["wss"]
    open_html(page, tmp_path, html.replace("broker.example:8084", f"127.0.0.1:{port}"))
    expect_all_points()
    publish(10)
    expect_all_points()
    # The page must not take a publisher's own properties for the broker's.
    with RawClient5.connected(site.ports["local"], "stamping-sensor", **office) as sensor:
        own = [("offset", "5000"), ("timestamp", "5")]
        sensor.publish("greenhouse/0", b'{"temp": %d}' % len(sent), user_property=own)
        sent.append(len(sent))
    expect_all_points()
    assert float(page.locator("circle").last.get_attribute("cx")) == pytest.approx(0, abs=120)
    # While the listener has another port, the page is certain to miss the live messages.
    for listener_port in (free_port(), port):
        site.kill()
        site.ports["wss"] = listener_port
        site.edit()
        site.start()
        publish(10)
    expect_all_points()
    page.reload()
    publish(10)
    expect_all_points()
