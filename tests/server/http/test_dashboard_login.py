"""Log out, and staying logged in across a restart of the browser."""

import contextlib

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.staff import http_with_staff, token_of
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    directory = tmp_path_factory.mktemp("login")
    with BrokerProcess(directory, http=http_with_staff(directory, http_port)) as process:
        yield process


@pytest.fixture
def start(broker, tab, http_port):
    """Start a browser, and return its first tab. `after` is a tab of the browser that is restarted."""
    with contextlib.ExitStack() as stack:

        def start(after=None):
            stored = after and after.context.storage_state()  # what a browser keeps on its disk
            options = {"base_url": f"http://127.0.0.1:{http_port}", "storage_state": stored}
            context = stack.enter_context(tab.context.browser.new_context(**options))
            context.set_default_timeout(PATIENCE_S * 1000)
            return new_tab(context)

        yield start


def new_tab(context):
    page = context.new_page()
    page.goto("/#/alarms")
    return page


def log_in(page, name, *, stays=False):
    if stays:
        page.get_by_label("Stay logged in").check()
    page.get_by_label("requires a token").fill(token_of(name))
    page.keyboard.press("Enter")
    expect_logged_in(page)


def expect_logged_in(page):
    expect(page.get_by_text("No alarm is open.")).to_be_visible()


def expect_logged_out(page):
    expect(page.get_by_label("requires a token")).to_be_visible()
    expect(page.locator("#token-problem")).to_be_empty()
    expect(page.get_by_role("button", name="Log out")).to_have_count(0)


@pytest.mark.parametrize("name", ["token", "read_token"])
def test_a_shared_token_can_log_out(start, name):
    page = start()
    log_in(page, name)
    page.get_by_role("button", name="Log out").click()
    expect_logged_out(page)


def test_a_login_outlasts_a_restart_of_the_browser_only_on_request(start):
    page = start()
    log_in(page, "wall")
    page = start(after=page)
    expect_logged_out(page)
    log_in(page, "wall", stays=True)
    page = start(after=page)
    expect_logged_in(page)
    expect(page.locator("#caller span")).to_have_text("wall")


def test_log_out_ends_a_kept_login_in_every_tab_and_after_a_restart(start):
    first = start()
    log_in(first, "token", stays=True)
    second = new_tab(first.context)
    expect_logged_in(second)
    first.evaluate("Object.defineProperty(document, 'hidden', {value: true})")  # a hidden tab doesn't poll
    second.get_by_role("button", name="Log out").click()
    expect_logged_out(second)
    expect_logged_out(first)
    assert first.context.storage_state()["origins"] == []


def test_a_tab_with_its_own_login_keeps_it_and_does_not_fall_back_to_the_kept_one(start):
    own = start()
    log_in(own, "nina")
    wall = new_tab(own.context)
    log_in(wall, "wall", stays=True)
    own.reload()
    expect(own.locator("#caller span")).to_have_text("nina")
    own.get_by_role("button", name="Log out").click()
    expect_logged_out(own)
    expect_logged_out(wall)


@pytest.mark.parametrize("stays", [True, False])
def test_a_token_is_not_sent_to_another_broker_behind_the_same_proxy(start, stays):
    page = start()
    log_in(page, "token", stays=stays)
    page.route("**/other/**", lambda route: route.continue_(url=route.request.url.replace("/other/", "/")))
    page.goto("/other/#/alarms")
    expect_logged_out(page)
    page.goto("/#/alarms")
    expect_logged_in(page)
