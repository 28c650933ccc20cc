"""Backlogs, pauses, bans, waiting messages and retained marks are true, in the API and in a headless Chromium."""

import re
import threading
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all
from tests.harness.staff import http_with_staff, token_of
from tests.harness.timing import PATIENCE_S
from tests.sinks.servers import WebServer

pytestmark = pytest.mark.slow

SINKS = ("press", "idle", "picky", "hanging")
MARKUP = "<img src=x onerror=window.hacked=1>"
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"
CUT = "boxes => boxes.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.textContent)"
LINES = """element => {
  const range = document.createRange();
  range.selectNodeContents(element);
  return range.getClientRects().length;
}"""


@pytest.fixture(scope="module")
def web():
    with WebServer() as server:
        server.may_answer = threading.Event()

        def answer(asked):
            if asked.path == "/hanging":
                server.may_answer.wait(PATIENCE_S)
            return 422 if asked.path == "/picky" else 200, {}

        server.answer = answer
        yield server
        server.may_answer.set()


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port, web):
    """The tests share it, so each has its own sinks, clients and topics."""
    directory = tmp_path_factory.mktemp("truth")
    logins = add_users(directory / "passwd", "fleet", "thief")
    listeners = {"local": {}, "devices": {"auth": {"password_file": "passwd"}}}
    sinks = {name: {"topics": [f"plant/{name}/#"], "http": {"url": f"{web.url}/{name}"}} for name in SINKS}
    topics = [{"topic": "plant/#", "log": "plant"}, {"topic": "#", "log": "rest"}]
    http = http_with_staff(directory, http_port)
    with SiteBroker(directory, listeners, topics=topics, sinks=sinks, http=http) as process:
        process.logins = logins
        yield process


@pytest.fixture
def visit(broker, show):
    def visit(address, **options):
        show("livez").evaluate("token => sessionStorage.setItem('highway-token', token)", token_of("omar"))
        return show(f"#/{address}", **options)

    return visit


def post(broker, path, **query):
    answer = request(broker.data / "admin.sock", f"/api/v1/{path}?{urlencode(query)}", method="POST")
    assert answer.status < 300, answer


def pause(broker, sink):
    post(broker, f"bridges/{sink}/pause")
    wait_until(lambda: ask(broker, f"bridges/{sink}")["state"] == "paused")


def card(page, title):
    return page.locator(".card", has=page.get_by_role("heading", name=title))


def go_offline(broker, client_id, topic_filter, user=None):
    with broker.dial("devices" if user else "local") as device:
        device.login(client_id, clean=False, **broker.logins.get(user, {}))
        device.subscribe((topic_filter, 1))
        device.disconnect()
    wait_until(lambda: not ask(broker, f"sessions/{client_id}")["online"])


# Bridges and sinks.


@pytest.fixture(scope="module")
def paused_sinks(broker):
    """One message waits for `press`, behind 500 others of its log, and none for `idle`."""
    pause(broker, "press")
    pause(broker, "idle")
    publish_all(broker.port, "plant/oven/1", [b"{}"] * 500)
    publish_all(broker.port, "plant/press/1", [b"{}"])
    wait_until(lambda: not any(one.get("lag_is_upper_bound") for one in ask(broker, "bridges")))


@pytest.mark.usefixtures("paused_sinks")
def test_the_api_the_command_and_the_metrics_count_only_a_sinks_own_messages(broker):
    press, idle = ask(broker, "bridges/press"), ask(broker, "bridges/idle")
    assert (press["lag_records"], [one["lag"] for one in press["logs"]]) == (1, [1])
    assert (idle["lag_records"], idle["lag_seconds"], idle["lag_bytes"]) == (0, 0, 0)
    assert re.search(rb"press +paused +\S+ +1 ", broker.run("sink", "list").out)
    assert re.search(rb'bridge_lag_records{bridge="press"} 1\b', request(broker.data / "admin.sock", "/metrics").body)


def test_a_paused_sink_has_its_backlog_at_once_after_a_start(tmp_path, web):
    with BrokerProcess(tmp_path, sinks={"press": {"topics": ["press/#"], "http": {"url": web.url}}}) as broker:
        pause(broker, "press")
        publish_all(broker.port, "press/1", [b"{}"] * 3)
        broker.restart()
        assert ask(broker, "bridges/press")["lag_records"] == 3


@pytest.mark.usefixtures("paused_sinks")
def test_a_seek_is_refused_only_for_a_sinks_own_messages(broker):
    assert "1 unsent message" in broker.run("sink", "seek", "press", "--to", "501").err
    assert broker.run("sink", "seek", "idle", "--to", "500").code == 0


@pytest.mark.usefixtures("paused_sinks")
def test_the_backlog_of_a_paused_sink_has_only_its_own_messages(visit):
    page = visit("forwarding")
    expect(page.locator("tr", has_text="press").locator("[data-label=Backlog]")).to_have_text("1")
    page.get_by_role("link", name="press").click()
    expect(card(page, "Backlog by log").locator("li")).to_have_text(["plant1 message"])


def test_a_backlog_that_is_not_counted_yet_is_marked_as_a_bound(broker, tab, visit):
    bound = {"lag_is_upper_bound": True}
    ranges = [{"log": "plant", "lag": 400} | bound, {"log": "plant", "lag": 100}]
    sink = ask(broker, "bridges/press") | bound | {"lag_records": 502, "logs": ranges}
    tab.route("**/api/v1/bridges/press", lambda route: route.fulfill(json=sink))
    page = visit("forwarding/press")
    expect(page.locator(".facts div", has_text="Backlog")).to_contain_text("≤ 502")
    expect(card(page, "Backlog by log").locator(".when")).to_have_text(["≤ 500 messages", "2 messages"])


def test_dead_letters_have_that_name_and_count_in_their_log_once_they_are_retried(broker, visit):
    publish_all(broker.port, "plant/picky/1", [b"{}"] * 2)
    wait_until(lambda: ask(broker, "bridges/picky")["set_aside"] == 2)
    page = visit("")
    expect(page.locator("#attention li", has_text="picky")).to_have_text("SinkSink picky has 2 dead letters Show")
    pause(broker, "picky")
    page.locator("#attention li", has_text="picky").get_by_role("link").click()
    page.get_by_role("button", name="Retry").click()
    expect(card(page, "Backlog by log").locator("li")).to_have_text(["plant2 messages"])
    assert [one["lag"] for one in ask(broker, "bridges/picky")["logs"]] == [2]


def test_a_sink_whose_target_hangs_is_pausing_at_once_and_can_be_resumed(broker, web, visit):
    publish_all(broker.port, "plant/hanging/1", [b"{}"])
    wait_until(lambda: any(one.path == "/hanging" for one in web.requests))
    page = visit("forwarding/hanging")
    page.get_by_role("button", name="Pause").press("Enter")
    expect(page.locator(".details .pill")).to_have_text("pausing")
    assert ask(broker, "bridges/hanging")["state"] == "pausing"
    page.get_by_role("button", name="Resume").press("Enter")
    expect(page.locator(".details .pill")).to_have_text("connected")
    post(broker, "bridges/hanging/pause")
    web.may_answer.set()
    wait_until(lambda: ask(broker, "bridges/hanging")["state"] == "paused")
    assert ask(broker, "bridges/hanging")["acknowledged"] == 1


def test_the_overview_names_the_pages_buttons_instead_of_commands(broker, tab, visit):
    wording = {
        "If it can't take this message, run: highway sessions skip -- 'a b'": "message, skip it on the client's page.",
        "If it can't take this command, run: highway mailbox withdraw --id 1 -- a": "withdraw it on the client's page.",
        "If its members can't take this message, run: highway groups skip g --log a": "skip it on the group's page.",
        "Raise the limit, or delete retained messages; see: highway retained list": "or delete retained messages",
        "It has lost the session; to clear this, run: highway bridge retry up": "press Retry under Forwarding.",
        "It skipped 2; `highway groups show` lists the offsets. To fetch the latest, run: highway tail a": "to them.",
    }
    overview = ask(broker, "overview?history=true")
    overview["state"]["attention"] = [{"level": "warning", "kind": "stuck", "text": text} for text in wording]
    tab.route("**/api/v1/overview*", lambda route: route.fulfill(json=overview))
    lines = visit("").locator("#attention li")
    expect(lines).to_have_text([re.compile(f"{re.escape(ending)}$") for ending in wording.values()])


# Clients.


def test_with_logins_one_device_of_a_shared_user_is_banned_and_listed_as_banned(broker, visit):
    for client_id in ("pump-1", "pump-2"):
        go_offline(broker, client_id, "$share/pumps/jobs", "fleet")
    page = visit("clients/pump-1")
    expect(page.get_by_role("button", name="Ban user")).to_be_visible()
    page.once("dialog", lambda dialog: dialog.accept("stolen"))
    page.get_by_role("button", name="Ban client id").click()
    expect(page.locator(".details .head .pill")).to_have_text("banned")
    expect(visit("groups/pumps").locator(".lines .pill")).to_have_text(["banned", "offline"])
    expect(visit("clients?search=pump-&sort=client").locator("tbody .pill")).to_have_text(["banned", "offline"])
    with broker.dial("devices") as other:
        assert return_code(other, "pump-2", **broker.logins["fleet"]) == 0


def test_a_sensors_page_bans_its_client_id_and_spares_the_user(broker, visit):
    with broker.dial("devices") as device:
        device.login("tank-1", **broker.logins["fleet"])
        device.publish("tank/1", b"1")
    page = visit("log/rest/tank%2F1", width=390)
    expect(page.get_by_role("button", name="Ban user")).to_be_in_viewport(ratio=1)
    page.once("dialog", lambda dialog: dialog.accept("stolen"))
    page.get_by_role("button", name="Ban client id").press("Enter")
    expect(page.locator("#sensor-alarms")).to_contain_text("The client id tank-1 has been banned")
    expect(page.locator(".sensor .bans")).to_have_count(0)
    for client_id, is_accepted in ("tank-1", False), ("tank-2", True):
        with broker.dial("devices") as device:
            assert (return_code(device, client_id, **broker.logins["fleet"]) == 0) == is_accepted


def test_the_api_offers_the_ban_of_a_users_device_unless_the_broker_chose_its_id(broker):
    for topic, client_id in ("probe/named", "probe-1"), ("probe/unnamed", ""):
        with broker.dial("devices") as device:
            device.login(client_id, **broker.logins["fleet"])
            device.publish(topic, b"1")
    offers = {row["topic"]: row["client_ban"] for row in ask(broker, "devices?search=probe/")["devices"]}
    assert offers == {"probe/named": {"kind": "client", "name": "probe-1"}, "probe/unnamed": None}


def test_the_api_and_the_commands_name_the_ban_of_a_sessions_user(broker):
    go_offline(broker, "meter-7", "nothing", "thief")
    assert "banned" not in ask(broker, "sessions/meter-7")
    post(broker, "bans", kind="user", name="thief", reason="left")
    rows = [
        ask(broker, "sessions/meter-7"),
        *ask(broker, "sessions?search=meter-7"),
        *ask(broker, "clients?search=meter-7")["clients"],
    ]
    assert [[ban["name"] for ban in row["banned"]] for row in rows] == [["thief"]] * 3
    assert re.search(rb"meter-7 +BANNED", broker.run("sessions", "list").out)
    assert re.search(rb"banned +user thief: left", broker.run("sessions", "show", "meter-7").out)


def test_the_api_has_the_time_and_the_payload_of_sent_and_unsent_messages(broker):
    with broker.connect() as device:
        device.auto_ack = False
        device.login("door", clean=False)
        device.subscribe(("cmd/door", 1))
        publish_all(broker.port, "cmd/door", [b"\xff"])
        device.message()
    wait_until(lambda: not ask(broker, "sessions/door")["online"])
    publish_all(broker.port, "cmd/door", [("x" + "ü" * 300).encode(), *[b"open"] * 98], window=1)
    sent, long, *others = ask(broker, "sessions/door?limit=5000")["waiting"]
    assert (sent["sent"], sent["payload_base64"], long["payload"], len(others)) == (True, "/w==", "x" + "ü" * 249, 98)
    for row in (sent, long):
        assert row["time_ms"] == ask(broker, f"logs/rest/records/{row['offset']}")["timestamp"]
    assert len(ask(broker, "sessions/door")["waiting"]) == 10


def test_an_offline_clients_messages_show_time_and_payload_and_the_fifteenth_is_skipped(broker, visit):
    go_offline(broker, "valve", "cmd/valve")
    payloads = [MARKUP.encode(), b"long " * 200, *(b"job %d" % number for number in range(3, 17))]
    publish_all(broker.port, "cmd/valve", payloads)
    page = visit("clients/valve", width=390)
    lines = card(page, "aiting messages").locator("li")
    expect(lines.first).to_have_text(re.compile(f"^{TIME}cmd/valve{re.escape(MARKUP)}"))
    expect(lines).to_have_count(10)
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.get_by_role("button", name="Show more").click()
    page.once("dialog", lambda dialog: dialog.accept())
    lines.filter(has_text="job 15").get_by_role("button", name="Skip").press("Enter")
    expect(lines).to_have_count(15)
    expect(page.get_by_role("button", name="Show more")).to_have_count(0)
    with broker.client("valve", clean=False) as valve:
        assert [one.payload for one in valve.messages(15)] == [one for one in payloads if one != b"job 15"]


def test_a_groups_next_messages_show_time_and_payload(broker, visit):
    go_offline(broker, "printer", "$share/printers/print")
    publish_all(broker.port, "print", [b"label 1"])
    expect(card(visit("groups/printers"), "Next messages").locator("li")).to_have_text(
        [re.compile(f"^{TIME}printlabel 1")]
    )


# Topics.


def test_the_tree_tells_a_retained_value_from_a_newer_one(broker, visit):
    def row():
        return ask(broker, "tree?search=mode/hall")["rows"][0]

    wait_until(lambda: ask(broker, "tree")["complete"])
    with broker.client("panel") as panel:
        panel.publish("mode/hall", b"auto", retain=True)
        assert (row()["retained"], "retained_message" in row()) == (True, False)
        page = visit("topics?search=mode/hall")
        expect(page.locator(".tree .mark")).to_have_text("retained")
        panel.publish("mode/hall", b"manual")
    assert (row()["latest"]["payload"], row()["retained_message"]["payload"]) == ("manual", "auto")
    expect(page.locator(".tree .value, .tree .mark")).to_have_text(["older value retained", "manual"])


def test_the_tree_shows_a_publish_and_a_deletion_without_waiting_for_its_next_refresh(visit):
    page = visit("topics?search=lamp")
    expect(page.get_by_text("No topic matches")).to_be_visible()
    page.evaluate("() => { const set = setTimeout; window.setTimeout = (act, ms) => ms < 500 && set(act, ms); }")
    with page.expect_response("**/api/v1/tree*"):  # the last refresh that is scheduled
        page.fill("#search", "lamp/")
    page.get_by_label("Topic", exact=True).fill("lamp/1")
    page.get_by_label("Payload").fill("on")
    page.get_by_label("Retain").select_option("yes")
    page.get_by_role("button", name="Publish").press("Enter")
    expect(page.locator(".tree .value")).to_have_text("on")
    page.locator(".tree .mark").press("Enter")
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Delete").press("Enter")
    expect(page.locator(".tree .mark")).to_be_hidden()


def test_a_long_payload_leaves_the_time_of_a_retained_message_on_one_line(broker, visit):
    with broker.client("panel") as panel:
        panel.publish("layout/hall", b"x" * 600, retain=True)
    page = visit("topics?search=layout/hall")
    page.locator(".tree .mark").click()
    assert page.locator(".retained [data-label=Stored]").evaluate(LINES) == 1
    assert page.locator(".retained td").first.evaluate(LINES) == 1


# Layout and navigation.


@pytest.mark.parametrize("width", [1280, 390])
def test_an_offset_after_a_restore_has_all_its_digits(broker, tab, visit, width):
    def restored(route):
        route.fulfill(body=route.fetch().text().replace('"offset": ', '"offset": 9876543210'))

    publish_all(broker.port, f"road/{width}", [b"1"])
    tab.route("**/records?*", restored)
    page = visit(f"log/rest/road%2F{width}", width=width)
    expect(page.locator("td.offset")).to_contain_text("9876543210")
    assert page.locator("td.offset").evaluate_all(CUT) == []


@pytest.mark.parametrize("width", [1280, 390])
def test_log_out_stays_on_the_screen_with_large_text(visit, width):
    page = visit("forwarding", width=width)
    button = page.get_by_role("button", name="Log out")
    expect(button).to_be_visible()
    page.locator(".bar, .bar *").evaluate_all("all => all.forEach((one) => { one.style.fontSize = '28px'; })")
    expect(button).to_be_in_viewport(ratio=1)
    assert page.locator(".bar, #caller").evaluate_all(CUT) == []


def returns_to(page, link):
    """Follow a link that is far down, go back, and expect the same place."""
    link.scroll_into_view_if_needed()
    top = page.evaluate("scrollY")
    link.click()
    expect(page.locator(".facts").first).to_be_attached()
    page.go_back()
    expect(link).to_be_in_viewport()
    assert 0 < top == page.evaluate("scrollY")


def test_back_returns_to_the_place_in_a_table_and_a_link_to_its_top(broker, visit):
    for number in range(40):
        with broker.client(f"node-{number}", clean=False) as node:
            node.disconnect()
    page = visit("clients?search=node-&sort=client")
    returns_to(page, page.get_by_role("link", name="node-39"))
    page.evaluate("location.hash = '#/clients?sort=client'")
    expect(page.locator("#search")).to_have_value("")
    expect(page.locator("tbody tr").nth(40)).to_be_attached()
    assert page.evaluate("scrollY") == 0


def test_back_returns_to_the_open_branch_of_the_tree(broker, visit):
    with broker.client("gateway") as gateway:
        for number in range(110):
            gateway.publish(f"yard/{number}", b"1", qos=0)
        gateway.publish("zone/1", b"1")
    page = visit("topics")
    page.get_by_role("button", name="Topics below yard").click()
    page.locator(".tree").get_by_role("button", name="Show more").click()
    returns_to(page, page.get_by_role("link", name="105", exact=True))


@pytest.mark.usefixtures("broker")
def test_log_out_ends_the_own_login_of_every_tab_even_of_one_that_misses_it(tab, http_port):
    def logged_in(name):
        page = context.new_page()
        page.goto("/#/forwarding")
        page.get_by_label("requires a token").fill(token_of(name))
        page.keyboard.press("Enter")
        expect(page.locator("#caller span")).to_have_text(name)
        return page

    with tab.context.browser.new_context(base_url=f"http://127.0.0.1:{http_port}") as context:
        first, second, away = logged_in("nina"), logged_in("omar"), logged_in("omar")
        away.goto("/livez")
        first.get_by_role("button", name="Log out").click()
        expect(second.get_by_label("requires a token")).to_be_visible()
        logged_in("wall")
        away.goto("/#/forwarding")
        expect(away.get_by_label("requires a token")).to_be_visible()
        assert [page.evaluate("sessionStorage.length") for page in (first, second, away)] == [0, 0, 0]
