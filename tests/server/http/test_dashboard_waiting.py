"""What waits for a device: the link in the Sensors list, and the card on the sensor's page, in a headless Chromium."""

import pytest
from playwright.sync_api import expect

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.harness.staff import http_with_staff, token_of

pytestmark = pytest.mark.slow

TOPICS = [
    {"topic": "mail/#", "log": "mail", "expires_after": "1d", "mailbox": "mail/%c/#"},
    {"topic": "t/+/mail/#", "log": "tenant-mail", "expires_after": "1d", "mailbox": "t/+/mail/%c/#"},
    {"topic": "brief/#", "log": "brief", "retention": "1s"},
    {"topic": "#", "log": "other"},
]
MARKUP = "<img src=x onerror=window.hacked=1>"


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    listeners = {"local": {}, **{name: {"topic_prefix": f"t/{name}/"} for name in ("acme", "bolt")}}
    directory = tmp_path_factory.mktemp("waiting")
    with SiteBroker(directory, listeners, topics=TOPICS, http=http_with_staff(directory, http_port)) as process:
        yield process


@pytest.fixture
def show(show, broker):
    """Open pages with the token."""
    show("livez").evaluate("token => sessionStorage.setItem('highway-token', token)", token_of("token"))
    return show


def sleep(broker, name, *filters, clean=False, listener="local"):
    """Let a device subscribe, publish a reading, and disconnect."""
    device = broker.dial(listener)
    device.login(name, clean=clean)
    if filters:
        device.subscribe(*((one, 1) for one in filters))
    device.publish(f"level/{name}", b"1")
    device.disconnect()


def card_of(show, name):
    return show(f"#/log/other/level%2F{name}").locator("#session")


def test_the_link_leads_to_the_oldest_six_messages_which_leave_once_they_are_acknowledged(broker, show):
    sleep(broker, "pump", "jobs/pump")
    payloads = [MARKUP.encode(), b"\xff\0", bytes(2000), *(b"job %d" % number for number in range(5))]
    publish_all(broker.port, "jobs/pump", payloads)
    page, fetched = show("#/sensors?search=level/pump"), []
    page.route("**/records/*", lambda route: (fetched.append(route.request.url), route.continue_()))
    page.get_by_role("link", name="8 waiting").click()
    card = page.locator("#session")
    expect(card.locator("li .mono")).to_have_text([MARKUP, "2 B", "2,000 B", "job 0", "job 1", "job 2"])
    expect(card.locator(".note")).to_have_text("8 waiting The oldest 6:")
    assert page.evaluate("window.hacked") is None

    with broker.connect() as pump:
        pump.auto_ack = False
        pump.login("pump", clean=False)
        expect(card.locator("li", has_text="sent, not acknowledged")).to_have_count(6)
    assert len(fetched) == len(set(fetched)) == 5
    with broker.client("pump", clean=False) as pump:
        pump.messages(len(payloads))
        expect(card.locator(".note")).to_have_text("Nothing waits.")
    expect(card.locator("li")).to_have_count(0)


def test_commands_appear_only_in_their_own_card_and_a_withdrawn_one_in_none(broker, show):
    sleep(broker, "vent", "mail/vent/#", "all/vent")
    for topic, payload in ("mail/vent/a", b"open"), ("mail/vent/b", b"heat"), ("all/vent", b"set the clock"):
        publish_all(broker.port, topic, [payload])
    assert broker.run("mailbox", "withdraw", "mail/vent/b", "--apply").code == 0
    card = card_of(show, "vent")
    expect(card.locator("li .mono")).to_have_text(["set the clock"])
    expect(card.locator(".note")).to_have_text("1 waiting")
    expect(card.page.locator("#waiting-commands li")).to_contain_text(["open"])
    assert ask(broker, "devices?topic=level/vent")["devices"][0]["waiting"] == 2


def test_an_offline_device_with_a_clean_session_has_a_link_to_its_commands(broker, show):
    sleep(broker, "valve", "mail/valve/#", clean=True)
    publish_all(broker.port, "mail/valve/set", [b"open", b"close"])
    page = show("#/sensors?search=level/valve", width=390)
    with page.expect_response("**/sessions/valve*"):
        page.get_by_role("link", name="2 waiting").click()
    expect(page.locator("#waiting-commands li")).to_contain_text(["open", "close"])
    expect(page.locator("#session")).to_be_hidden()
    assert page.locator("#waiting-commands").bounding_box()["y"] < page.locator(".history").bounding_box()["y"]


def test_below_a_topic_prefix_each_tenants_device_has_only_its_own_messages(broker, show):
    sleep(broker, "door", "jobs", listener="acme")
    sleep(broker, "door", clean=True, listener="bolt")
    publish_all(broker.port, "t/acme/jobs", [b"acme's job"])
    publish_all(broker.port, "t/bolt/mail/door/set", [b"lock", b"unlock", b"ring"])
    page = show("#/sensors?search=level/door")
    expect(page.locator(".waits")).to_have_text(["1 waiting", "3 waiting"])
    expect(page.locator(".trend")).to_have_text(["(value) 1"] * 2)
    page.get_by_role("link", name="1 waiting").click()
    expect(page.locator("#session li")).to_contain_text(["acme's job"])


def test_a_message_that_retention_has_deleted_is_not_listed(broker, show):
    sleep(broker, "tank", "brief/tank")
    publish_all(broker.port, "brief/tank", [b"fill"])
    wait_until(lambda: not ask(broker, "series?topic=brief/tank&from=-1")["series"])
    card = card_of(show, "tank")
    expect(card.locator(".note")).to_contain_text("Nothing waits.")
    expect(card.locator("li")).to_have_count(0)
    with broker.client("tank", clean=False):
        card.get_by_role("link", name="This client has missed messages.").click()
    expect(card.page.locator("h1")).to_have_text("tank")
