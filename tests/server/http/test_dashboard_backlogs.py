"""What a log keeps beyond its default limits, and for whom, in a headless Chromium."""

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import free_port
from tests.harness.raw_client import RawClient
from tests.server.consent.renaming import leave_backlog, new_site, objection, to_web  # noqa: F401  a fixture
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.server.health.full_other import send_images, shrink_other
from tests.sinks.conftest import web  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=window.hacked=1>"


def test_the_overview_marks_a_backlog_and_the_page_of_the_log_names_its_reader(site, show, http_port):  # noqa: F811
    shrink_other(site)
    site.start(http={"port": http_port})
    with RawClient.connected(site.running.port, MARKUP, clean=False) as door:
        door.subscribe(("door/#", 1))
    send_images(site, "camera/1")
    page = show()
    expect(page.locator("tr[data-log=other] td[data-label=Retention] small")).to_contain_text("KiB backlog")
    expect(page.locator("tr[data-log=meter] td[data-label=Retention]")).to_have_text("1h")
    page.click("tr[data-log=other] a")
    fact = page.locator(".facts div", has_text="Kept beyond retention").locator("dd")
    expect(fact).to_contain_text("KiB), offsets 0 to ")
    expect(fact).to_contain_text(f", for session {MARKUP}")
    site.command("sessions", "drop", MARKUP)
    expect(fact).to_have_count(0)


def test_the_backlog_of_a_sink_on_hold_is_not_called_retained_messages(new_site, web, show):  # noqa: F811
    port = free_port()
    broker = new_site(sinks={"old": to_web(web)}, http={"port": port})
    leave_backlog(broker)
    objection(broker, "start", sinks={"new": to_web(web)})
    page = show("#/forwarding/new", port)
    expect(page.locator(".facts div", has_text="Backlog").locator("dd")).to_contain_text("4")
    assert "in no log" not in page.inner_text("body")
