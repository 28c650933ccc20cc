"""Nothing on the dashboard is cut off, broken across lines, or wider than the screen."""

import json

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask

DEEP = "/".join([*(f"level{number}" for number in range(28)), "rms"])
METER = {"energy": 123456789.25, "power": -12345.67, "volts": 230.1, "sim": 8949012345678901234, "mode": "x" * 300}
TOPICS = [{"topic": "#", "log": "all", "durability": "SAFE"}]
# The texts of the elements that have more than one line.
BROKEN = """elements => elements.filter((element) => {
  const range = document.createRange();
  range.selectNodeContents(element);
  return range.getClientRects().length > 1;
}).map((element) => element.textContent)"""
CUT = "boxes => boxes.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.textContent)"
PAGE_WIDTH = "document.documentElement.scrollWidth"


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("layout"), topics=TOPICS, http={"port": http_port}) as process:
        with process.client("sensor") as sensor:
            sensor.publish(DEEP, b"0.25", retain=True)
            sensor.publish("cleared", b"")
            sensor.publish("meter/main", json.dumps(METER).encode(), retain=True)
        yield process


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("broker")]


@pytest.mark.parametrize("width", [390, 320])
def test_the_age_of_an_empty_message_stays_within_a_phone(show, width):
    page = show("#/topics", width=width)
    page.fill("#search", "cleared")
    expect(page.locator(".tree .name a")).to_have_text(["cleared"])
    assert page.locator(".tree .row, .tree .age").evaluate_all(CUT) == []
    assert page.evaluate(PAGE_WIDTH) <= width


def test_a_deep_tree_fits_a_phone(broker, show):
    wait_until(lambda: ask(broker, "tree")["complete"])
    page = show("#/topics", width=390)
    top = page.get_by_role("button", name="Topics below level0", exact=True)
    # A small tree opens only its first levels by itself. A click opens all that have one entry.
    for is_open in "true", "false":
        expect(top).to_have_attribute("aria-expanded", is_open)
        top.click()
    last = page.get_by_role("link", name="rms")
    expect(last).to_be_attached()
    assert page.evaluate(PAGE_WIDTH) <= 390
    assert page.locator(".tree .row, .tree .name, .tree .age").evaluate_all(CUT) == []
    assert last.evaluate_all(BROKEN) == []


@pytest.mark.parametrize("width", [390, 320])
def test_a_tile_breaks_no_number(show, width):
    page = show("#/log/all/meter%2Fmain", width=width)
    numbers = page.locator("#values .reading:not(.words) b")
    expect(numbers).to_have_count(4)
    assert numbers.evaluate_all(BROKEN) == []
    assert page.locator("#values button").evaluate_all(CUT) == []
    assert page.evaluate(PAGE_WIDTH) <= width


@pytest.mark.sampled
@pytest.mark.parametrize("width", [1280, 1100, 390])
def test_no_tile_of_the_overview_is_cut_off(broker, show, width):
    with broker.client("sensor") as sensor:
        sensor.publish(DEEP, b"0.25")  # the tile shows the syncs of the last minute
    page = show("#/", width=width)
    expect(page.locator("#sync")).to_contain_text("for 99% of syncs")
    assert page.locator(".tile > *").evaluate_all(CUT) == []
