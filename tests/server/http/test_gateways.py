"""A central broker's lists of gateways, sensors, past alarms and users, in the API and in a headless Chromium."""

import pytest
from playwright.sync_api import expect

from highway.alarms.alarm import Alarm
from highway.sinks.notify.sentences import sentence_of
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.staff import token_of

from .centre import FULL_DISK, centre

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with centre(tmp_path_factory.mktemp("centre"), http_port) as running:
        yield running


@pytest.fixture
def as_viewer(broker, tab):
    tab.set_extra_http_headers({"Authorization": f"Bearer {token_of('wall')}"})
    yield
    tab.set_extra_http_headers({})


def test_gateways_are_listed_with_their_connection_and_urgent_problems_first(broker):
    answer = ask(broker, "gateways")
    rows = [(one["gateway"], one["online"], [topic["topic"] for topic in one["topics"]]) for one in answer["gateways"]]
    assert rows == [
        ("west", True, ["west/$SYS/health"]),
        ("lost", False, ["$SYS/broker/connection/lost/state"]),
        ("north", True, ["ops/n/$SYS/health"]),
        ("fine", True, []),
    ]
    assert (answer["total"], answer["with_alarms"]) == (4, 3)
    for query, names in ("search=OPS/", ["north"]), ("sort=gateway&skip=1&limit=2", ["lost", "north"]):
        assert [one["gateway"] for one in ask(broker, f"gateways?{query}")["gateways"]] == names


def test_sensors_with_unacknowledged_urgent_alarms_come_first(broker):
    def topics(query):
        return [one["topic"] for one in ask(broker, f"sensors?{query}")["sensors"]]

    assert topics("without_gateways=true") == ["vault/b", "well/a", "cold/a", "vault/a", "cold/past"]
    assert topics("limit=3") == ["vault/b", "west/$SYS/health", "well/a"]
    assert topics("reverse=true") == topics("")[::-1]


def test_a_failing_bridge_is_named_so_but_keeps_its_field(broker):
    (alarm,) = ask(broker, "alarms?search=failing")["alarms"]
    assert (alarm["field"], alarm["problem"]) == ("bridge: Bridge up", "failing: Bridge up")
    assert b"failing: Bridge up" in highway("alarms", "--data-dir", broker.data).out
    all_clear = Alarm(b"ops/n/$highway/alarms/$SYS/health", alarm["field"], "ok", 1, 1)
    assert 'the problem "failing: Bridge up" is over' in sentence_of(all_clear)


def test_the_sensors_page_leads_to_the_gateway_with_a_full_disk(show, as_viewer):
    page = show("#/sensors", width=390)
    expect(page.locator(".sensors a.topic")).to_have_count(5)
    expect(page.locator(".attention .error")).to_have_text("Urgent3 gateways have a problemwest, lost, north")
    page.get_by_role("link", name="3 gateways have a problem").click()
    expect(page.locator("td[data-label=Connection] .pill")).to_have_text(["connected", "offline", *["connected"] * 2])
    expect(page.locator(".gateways .alarmed").first).to_contain_text(f"{FULL_DISK} · urgent")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_the_overview_begins_with_the_urgent_alarms(show, as_viewer):
    page = show("#/", width=800)
    expect(page.locator("#attention > :first-child .named")).to_have_text(
        ["west, lost, north", "vault/b, cold/a, vault/a", "well/a"]
    )
    assert page.evaluate("document.documentElement.scrollWidth") <= 800


def test_the_alarms_fit_a_tablet_and_a_past_one_names_its_person(broker, show, as_viewer):
    page = show("#/alarms", width=800)
    expect(page.locator("tbody tr")).to_have_count(8)
    assert page.evaluate("document.documentElement.scrollWidth") <= 800
    page.get_by_role("link", name="ops/n/$SYS/health").click()
    expect(page.locator("[data-gateway=north]")).to_be_visible()
    expect(show("#/alarms?tab=past").locator("td[data-label='Acknowledged by']")).to_have_text(["nina"])
    assert b"acknowledged by nina" in highway("alarms", "list", "cold/past", "--data-dir", broker.data).out


def test_the_users_tab_finds_who_owns_a_pump(show, as_viewer):
    page = show("#/clients?tab=users", width=390)
    names = page.locator("td[data-label=User]")
    expect(names).to_have_text(["acme", "bulk", "new"])
    expect(page.locator("tbody")).to_contain_text("<i>pump-2")
    page.fill("#search", "PUMP-39")
    expect(page.locator("mark")).to_have_text(["pump-39"])  # beyond the values that a row shows at first
    page.fill("#search", "pump-1")
    expect(names).to_have_text(["acme", "bulk"])
    page.get_by_label("Exact value").check()
    expect(names).to_have_text(["acme"])
    expect(page.locator("tbody button")).to_have_count(0)
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
