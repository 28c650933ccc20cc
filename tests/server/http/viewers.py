"""Browsers in several time zones, and what they read from a chart."""

import contextlib
import csv

from playwright.sync_api import expect

from tests.harness.timing import PATIENCE_S

# Collects the texts that the charts draw.
NOTE_TEXTS = """
  window.drawnTexts = new Set();
  const {fillText} = CanvasRenderingContext2D.prototype;
  CanvasRenderingContext2D.prototype.fillText = function (...given) {
    drawnTexts.add(given[0]);
    fillText.apply(this, given);
  };
"""


@contextlib.contextmanager
def viewer(browser, port, zone, locale, today=None):
    """Yield a page of a browser in a time zone. Its clock starts at `today`, if that is given."""
    with browser.new_context(timezone_id=zone, locale=locale, base_url=f"http://127.0.0.1:{port}") as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        if today is not None:
            context.clock.set_system_time(today)
        page, faults = context.new_page(), []
        page.on("pageerror", lambda error: faults.append(str(error)))
        yield page
    assert not faults


def drawn(page):
    expect(page.locator(".history")).to_have_attribute("aria-busy", "false")
    return page


def download_text(page, button):
    with page.expect_download() as download:
        drawn(page).get_by_role("button", name=button).click()
    return download.value.path().read_text("utf-8-sig")


def download_rows(page, button, separator=","):
    """Return the rows of a download, with its header."""
    return list(csv.reader(download_text(page, button).splitlines(), delimiter=separator))


def tip_at(page, share):
    """Return the tooltip at a share of the chart's width, with single spaces."""
    plot = drawn(page).locator("#plot .u-over")
    plot.hover(position={"x": share * plot.bounding_box()["width"], "y": 50})
    expect(page.locator("#plot .tip")).to_be_visible()
    return " ".join(page.locator("#plot .tip").inner_text().split())
