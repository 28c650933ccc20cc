"""A click in the dashboard does what the operator saw, and only once."""

from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.harness.staff import http_with_staff, token_of
from tests.server.http.sites import site, troubled_day

pytestmark = pytest.mark.slow

AIMED, OTHER = "700001", "700002"  # names that also serve as offsets
# Clicks at a button's place in the instant in which another action appears there, however busy the machine is.
CLICK_WHEN_DISPLACED = """(button) => {
  const { x, y, width, height } = button.getBoundingClientRect();
  const isInPlace = (other) => Math.abs(other.getBoundingClientRect().y - y) < height / 2;
  const isRival = (other) => other.textContent === button.textContent && other.dataset.action !== button.dataset.action;
  new MutationObserver((_, observer) => {
    if (![...document.querySelectorAll("button")].filter(isRival).some(isInPlace)) return;
    observer.disconnect();
    const hit = document.elementFromPoint(x + width / 2, y + height / 2);
    hit.dispatchEvent(new MouseEvent("click", { bubbles: true, detail: 1 }));
    document.body.dataset.displaced = "true";
  }).observe(document.body, { subtree: true, childList: true });
}"""
RELEASE_ROWS = "import('./dashboard/steady.js').then((steady) => steady.releaseRows())"  # saves the wait
TOPS = "(elements) => elements.map((element) => Math.round(element.getBoundingClientRect().top + scrollY))"
# Both measurements are in one turn, so that no refresh comes between them.
COLUMNS_AROUND_CLICK = """(button) => {
  const widths = () => [...document.querySelectorAll("th")].map((header) => header.getBoundingClientRect().width);
  const before = widths();
  button.dispatchEvent(new MouseEvent("click", { bubbles: true, detail: 1 }));
  return [before, widths()];
}"""


class Action(NamedTuple):
    label: str
    address: str
    route: str  # the source of the page's rows
    member: str | None  # the member of its answer that has the rows, unless the answer is a list
    fields: tuple = ()  # what a row needs to have the button


ACTIONS = [
    Action("Acknowledge", "alarms", "alarms", "alarms"),
    Action("Mute", "alarms", "alarms", "alarms"),
    Action("End mute", "alarms", "alarms/mutes", None, (("until_ms", 2**41),)),
    Action("Acknowledge", "sensors", "sensors", "sensors"),
    Action("Mute", "sensors", "sensors", "sensors"),
    Action("Forget", "sensors", "sensors", "sensors", (("state", "silent"),)),
    Action("Dismiss", "sensors", "sensors", "sensors", (("state", "refused"),)),
    Action("Disconnect", "clients", "clients", "clients", (("online", True),)),
    Action("Dismiss", "clients?tab=refusals", "refusals", "refusals"),
    Action("Ban", "clients?tab=refusals", "refusals", "refusals", (("banned", []),)),
    Action("Lift ban", "clients?tab=bans", "bans", None),
    Action("Skip", "clients/valve-3", "sessions/valve-3", "waiting"),
    Action("Skip", "groups/workers", "groups/workers", "next"),
    Action("Disconnect", "groups/workers", "groups/workers", "clients", (("online", True), ("unacknowledged", 0))),
    Action("Pause", "forwarding?sort=backlog", "bridges", None),
    Action("Resume", "forwarding?sort=backlog", "bridges", None, (("state", "paused"),)),
    Action("Retry", "forwarding?sort=backlog", "bridges", None, (("set_aside", 1),)),
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    directory = tmp_path_factory.mktemp("clicks")
    with site(directory, http_with_staff(directory, http_port), is_troubled=True) as process, troubled_day(process):
        yield process


@pytest.fixture
def visit(show, broker):
    """Like `show`, but logged in at `broker`."""
    show("livez").evaluate("token => sessionStorage.setItem('highway-token', token)", token_of("token"))
    return show


@pytest.fixture
def agreeing(tab):
    def agree(dialog):
        dialog.accept("1h")

    tab.on("dialog", agree)
    yield
    tab.remove_listener("dialog", agree)


def serve_two_rows(tab, action, answer, later=(OTHER, AIMED)):
    """Serve two copies of a real row, and the `later` ones after a change. Return the growing list of changes."""
    changes = []
    real_rows = answer[action.member] if action.member else answer
    template = next(iter(real_rows), {}) | dict(action.fields)

    def row(name):
        names = dict.fromkeys(("topic", "client", "bridge", "name", "offset", "text"), name)
        return template | names | {"ban": {"kind": "client", "name": name}}

    def serve(route):
        path = urlsplit(route.request.url).path.removeprefix("/api/v1/")
        if route.request.method != "GET":
            changes.append(AIMED if AIMED in route.request.url else OTHER if OTHER in route.request.url else path)
            route.fulfill(json={"text": "it", "waiting": 1})
        elif path == action.route:
            rows = [row(name) for name in (later if changes else (AIMED, OTHER))]
            route.fulfill(json=answer | {action.member: rows} if action.member else rows)
        elif path == "rights":
            route.fulfill(json={"lacks": None})
        else:
            route.fallback()

    tab.route("**/api/v1/**", serve)
    return changes


@pytest.mark.sampled
@pytest.mark.usefixtures("agreeing")
@pytest.mark.parametrize("action", ACTIONS, ids=lambda action: f"{action.label} at {action.address}")
def test_neither_a_double_click_nor_a_reordering_hits_another_row(action, broker, tab, visit):
    changes = serve_two_rows(tab, action, ask(broker, action.route))
    page = visit(f"#/{action.address}")
    buttons = page.get_by_role("button", name=action.label, exact=True)
    aimed, other = (buttons.and_(page.locator(f"[aria-description*='{name}']")) for name in (AIMED, OTHER))
    aimed.hover()
    aimed.evaluate(CLICK_WHEN_DISPLACED)
    with page.expect_response(lambda response: response.request.method != "GET"):
        aimed.dblclick()
    page.evaluate(RELEASE_ROWS)
    expect(page.locator("body")).to_have_attribute("data-displaced", "true")

    other.hover()  # waits until the button takes clicks again
    other.dispatch_event("click", {"detail": 2})
    with page.expect_response(lambda response: response.request.method != "GET"):
        aimed.press("Enter")
    assert changes == [AIMED, AIMED]
    with page.expect_response(lambda response: response.request.method != "GET"):
        other.click()
    assert changes == [AIMED, AIMED, OTHER]


@pytest.mark.sampled
@pytest.mark.usefixtures("agreeing")
@pytest.mark.parametrize("action", ACTIONS, ids=lambda action: f"{action.label} at {action.address}")
def test_a_click_that_removes_a_row_leaves_the_next_button_in_place(action, broker, tab, visit):
    changes = serve_two_rows(tab, action, ask(broker, action.route), later=[OTHER])
    page = visit(f"#/{action.address}", width=390)
    buttons = page.get_by_role("button", name=action.label, exact=True)
    aimed, other = (buttons.and_(page.locator(f"[aria-description*='{name}']")) for name in (AIMED, OTHER))
    other.hover()
    aimed.hover()
    place = other.bounding_box()
    aimed.click()
    expect(aimed).to_be_hidden()
    expect(page.locator("#outcome")).to_be_in_viewport(ratio=0.99)
    assert other.bounding_box() == place
    with page.expect_response(lambda response: response.request.method != "GET"):
        other.dispatch_event("click", {"detail": 1})  # `click` would wait for a suspended button
    assert changes == [AIMED, OTHER]
    page.evaluate(RELEASE_ROWS)
    expect(page.locator("[inert]")).to_have_count(0)


@pytest.mark.usefixtures("agreeing")
def test_neither_a_double_click_nor_a_new_publisher_makes_a_sensors_page_ban_another_device(broker, tab, visit):
    action = Action("Ban", "log/cold/cold%2Ffish", "devices", "devices")
    changes = serve_two_rows(tab, action, ask(broker, "devices?topic=cold/fish"))
    page = visit(f"#/{action.address}")
    ban = page.get_by_role("button", name="Ban", exact=True)
    ban.hover()
    ban.evaluate(CLICK_WHEN_DISPLACED)
    with page.expect_response(lambda response: response.request.method != "GET"):
        ban.dblclick()
    expect(page.locator("body")).to_have_attribute("data-displaced", "true")
    assert changes == [AIMED]
    with page.expect_response(lambda response: response.request.method != "GET"):
        ban.click()
    assert changes == [AIMED, OTHER]


@pytest.mark.sampled
@pytest.mark.usefixtures("agreeing")
@pytest.mark.parametrize("address", ["alarms", "sensors", "clients", "clients?tab=refusals", "forwarding?sort=backlog"])
def test_a_click_keeps_the_widths_of_the_columns(address, broker, tab, visit):
    action = next(action for action in ACTIONS if action.address == address)
    serve_two_rows(tab, action, ask(broker, action.route), later=[OTHER])
    buttons = visit(f"#/{address}").get_by_role("button", name=action.label, exact=True)
    aimed = buttons.and_(tab.locator(f"[aria-description*='{AIMED}']"))
    aimed.hover()
    before, after = aimed.evaluate(COLUMNS_AROUND_CLICK)
    expect(aimed).to_be_hidden()
    assert any(before)
    assert after == pytest.approx(before, abs=1)


@pytest.mark.sampled
@pytest.mark.usefixtures("agreeing")
@pytest.mark.parametrize("width", [390, 1366])
@pytest.mark.parametrize("address", ["alarms", "sensors"])
def test_an_operator_works_down_the_alarms_and_the_page_catches_up_afterwards(tmp_path, show, address, width):
    port = free_port()
    topics = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}}]
    with BrokerProcess(tmp_path, topics=topics, http={"port": port}) as broker, broker.client("gateway") as gateway:
        for number in range(8):
            gateway.publish(f"cold/freezer-{number}", b'{"temp": -2}')
        page = show(f"#/{address}", port=port, width=width)
        expect(page.get_by_role("button", name="Acknowledge")).to_have_count(8)
        rows = page.locator("tbody tr")
        tops = rows.evaluate_all(TOPS)
        for row in rows.all()[:3]:
            for label, result in ("Acknowledge", "acknowledged"), ("Mute", "muted"):
                row.get_by_role("button", name=label).dispatch_event("click", {"detail": 1})
                expect(row).to_contain_text(result)
                expect(page.locator("#outcome")).to_be_in_viewport(ratio=0.99)
                assert rows.evaluate_all(TOPS) == tops
        gateway.publish("cold/vaccine", b'{"temp": -2}')
        expect(rows).to_have_count(9)
        expect(page.locator("#mutes .line")).to_have_count(3)


@pytest.mark.usefixtures("agreeing")
def test_the_focus_stays_in_the_table_and_never_passes_to_another_action(tmp_path, show):
    port = free_port()
    topics = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}}]
    topics.append({"topic": "yard/+", "log": "yard", "silent_after": "1s"})
    with BrokerProcess(tmp_path, topics=topics, http={"port": port}) as broker:
        for topic in ("cold/fish", "cold/meat", "yard/gate", "yard/pump"):
            publish_all(broker.port, topic, [b'{"temp": -2}'])
        wait_until(lambda: ask(broker, "alarms")["total"] == 4)
        page = show("#/alarms", port=port)
        fish, gate, pump = (page.locator("tbody tr", has_text=name) for name in ("fish", "yard/gate", "yard/pump"))
        fish.get_by_role("button", name="Acknowledge").press("Enter")
        expect(fish.locator(".actions")).to_be_focused()
        show("#/sensors?search=yard", port=port, width=390)
        gate.get_by_role("button", name="Forget").press("Enter")
        expect(pump).to_be_focused()
        pump.get_by_role("button", name="Forget").press("Enter")
        expect(page.locator(":focus > .empty")).to_be_visible()


@pytest.mark.usefixtures("agreeing")
def test_a_topic_keeps_its_spaces(tmp_path, show):
    port = free_port()
    with BrokerProcess(tmp_path, http={"port": port}) as broker, broker.client("script") as script:
        for topic, payload in ("setpoint", b"65"), ("setpoint ", b"60"), (" ", b"55"):
            script.publish(topic, payload, retain=True)
        expect(show("#/topics", port=port).locator(".tree li")).to_have_count(3)
        for topic, payload in ("setpoint ", "60"), (" ", "55"):
            page = show("#/topics", port=port)
            row = page.locator(f"[data-topic='{topic}']")
            row.get_by_role("link").click()
            expect(page.locator("#payload")).to_have_text(payload)
            page.go_back()
            row.get_by_role("button", name="retained").click()
            expect(page.locator(".retained td").first).to_have_text(f'"{topic}"')
            page.get_by_role("button", name="Delete").dblclick()
            expect(page.locator("#retained p")).to_have_text("Deleted 1 retained message.")
        page.locator("#publish input").first.fill("setpoint ")
        page.locator("#publish select").last.select_option("yes")
        page.get_by_role("button", name="Publish").click()
        expect(page.locator("#publish p")).to_have_text('Published on "setpoint ".')
        assert [one["topic"] for one in ask(broker, "retained?topic=%23")["messages"]] == ["setpoint"]
