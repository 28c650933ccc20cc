"""The waiting commands on a sensor's page, in a headless Chromium."""

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask
from tests.harness.staff import ask_as, http_with_staff, token_of

pytestmark = pytest.mark.slow

TOPICS = [
    {"topic": "commands/#", "log": "commands", "expires_after": "7d", "mailbox": "commands/%c/#"},
    {"topic": "levels/+", "log": "levels"},
]
MARKUP = "<b>open</b>"


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    folder = tmp_path_factory.mktemp("commands")
    with BrokerProcess(folder, topics=TOPICS, http=http_with_staff(folder, http_port)) as running:
        for name in "tank", "well", "pond":
            with running.client(name) as sensor:
                sensor.publish(f"levels/{name}", b"1")
                sensor.ping()
        for name, payload in ("tank", MARKUP.encode()), ("tank", b"\xff\0"), ("well", b"stop"):
            assert ask_as("omar", http_port, f"POST publish?topic=commands/{name}/valve", payload).status == 204
        yield running


@pytest.fixture
def visit(broker, tab, show):
    def visit(name, address):
        tab.set_extra_http_headers({"Authorization": f"Bearer {token_of(name)}"})
        page = show(address, width=390)
        expect(page.locator("#caller")).to_have_text(name)
        return page

    yield visit
    tab.set_extra_http_headers({})


def test_an_admin_withdraws_one_command_after_a_confirmation(broker, visit):
    page = visit("omar", "#/log/levels/levels%2Ftank")
    card = page.locator("#waiting-commands")
    expect(card.locator("li")).to_contain_text([MARKUP, "2 B"])
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.once("dialog", lambda dialog: dialog.dismiss())
    card.get_by_role("button", name="Withdraw").last.press("Enter")
    page.once("dialog", lambda dialog: dialog.accept())
    card.get_by_role("button", name="Withdraw").first.press("Enter")
    expect(card.get_by_role("status")).to_have_text("The command is withdrawn.")
    expect(card.locator("li")).to_have_count(1)
    assert [command["bytes"] for command in ask(broker, "mailbox")] == [2, 4]


@pytest.mark.parametrize("address", ["levels/levels%2Fwell", "commands/commands%2Fwell%2Fvalve"])
def test_a_viewer_sees_the_commands_without_a_button(visit, address):
    card = visit("wall", f"#/log/{address}").locator("#waiting-commands")
    expect(card.locator("li")).to_contain_text(["stop"])
    expect(card.get_by_role("button")).to_have_count(0)


def test_a_sensor_without_commands_has_no_card(visit):
    card = visit("omar", "#/log/levels/levels%2Fpond").locator("#waiting-commands")
    expect(card).to_have_text("Waiting commands: 0")
    expect(card).to_be_hidden()
