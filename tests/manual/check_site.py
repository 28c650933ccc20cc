"""Open the site that `make manual` has built in Chromium, from its folder: `make check-manual`."""

from urllib.parse import urlencode

import pytest
from playwright.sync_api import sync_playwright

from tests.harness.browser import CHROMIUM, launch_chromium
from tests.harness.guides import ROOT
from tests.harness.timing import PATIENCE_S

SITE = (ROOT / "build" / "manual").as_uri()


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed (Debian: chromium-headless-shell)")
    with sync_playwright() as playwright, launch_chromium(playwright) as launched:
        yield launched


@pytest.fixture
def tab(browser):
    """A tab without a network, in which no script or request may fail."""
    faults = []
    with browser.new_page(offline=True) as page:
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("requestfailed", lambda request: faults.append(request.url))
        yield page
    assert faults == []


def search(tab, query):
    """Return the pages that a search finds, the best first."""
    tab.goto(f"{SITE}/search.html?{urlencode({'q': query})}")
    tab.get_by_role("heading", name="Search Results").wait_for()
    links = tab.locator("ul.search a").evaluate_all("links => links.map(link => link.getAttribute('href'))")
    return [link.partition(".html")[0] for link in links]


@pytest.mark.parametrize(
    ("query", "page"),
    [
        ("full disk", "troubleshooting"),
        ("missed messages", "replay"),
        ("data plan", "metered-links"),
        ("worker", "workers"),
        ("backup", "operations"),
        ("certificate expired", "access"),
        ("deep sleep", "sleeping-sensors"),
        ("ssl", "access"),
        ("how long are messages kept", "concepts"),
        ("postgres", "sinks"),
        ("run time per shift", "dashboard"),
        ("audit log", "http-access"),
        ("production checklist", "security"),
        ("fault word", "devices"),
        ("calibrate a probe", "site-changes"),
        ("sessions reset", "command-reference"),
        ("segment_bytes", "configuration"),
    ],
)
def test_the_right_page_is_among_the_first_three_results(tab, query, page):
    assert f"docs/{page}" in search(tab, query)[:3]


def test_the_edge_cases_of_a_package_are_found(tab):
    assert "highway/server/README" in search(tab, "lone CONNECT")[:3]


def test_the_design_notes_of_a_package_are_not_searched(tab):
    assert "TopicSection" in (ROOT / "highway/broker/README.md").read_text("utf-8")
    assert search(tab, "TopicSection") == []


def test_the_packages_follow_the_guides_and_the_pages_of_tests_are_not_searched(tab):
    folders = [page.partition("/")[0] for page in search(tab, "journal")]
    assert "highway" not in folders[:5]
    assert "highway" in folders
    assert "tests" not in folders


@pytest.mark.parametrize("page", ["index", "docs/configuration", "docs/command-reference", "docs/workers"])
def test_a_page_fits_a_laptop_and_a_phone(tab, page):
    tab.goto(f"{SITE}/{page}.html")
    for width in (1366, 390):
        tab.set_viewport_size({"width": width, "height": 800})
        assert tab.evaluate("document.documentElement.scrollWidth") <= width
