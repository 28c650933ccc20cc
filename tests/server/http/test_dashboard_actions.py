"""An action in the dashboard does what was confirmed, once, and reports what happened."""

import contextlib
import re
import signal
import socket

import pytest
from playwright.sync_api import expect

from highway.broker.sessions.inflight import STUCK_CONNECTIONS
from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.broker_process import free_port, wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

TOPICS = [
    {"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}},
    {"topic": "mail/#", "log": "mail", "expires_after": "1d", "mailbox": "mail/%c/#"},
    {"topic": "brief/#", "log": "brief", "retention": "1s"},
    {"topic": "#", "log": "other"},
]
SINKS = {"radio": {"topics": ["radio/events"], "unpack": {"to": "radio/station/{id}"}}}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    directory = tmp_path_factory.mktemp("actions")
    with SiteBroker(directory, topics=TOPICS, sinks=SINKS, http={"port": http_port}) as process:
        yield process


@pytest.fixture(autouse=True)
def questions(broker, tab):
    """The questions that the page has asked. Each is answered with OK."""
    asked = []

    def agree(dialog):
        asked.append(dialog.message)
        dialog.accept("soon")

    tab.on("dialog", agree)
    yield asked
    tab.remove_listener("dialog", agree)


def change(broker, method, path, body=None):
    answer = request(broker.data / "admin.sock", f"/api/v1/{path}", method=method, body=body)
    assert answer.status < 300, answer.body


def retain(broker, *topics, payload=b"1"):
    with broker.client("script") as script:
        for topic in topics:
            script.publish(topic, payload, retain=True)


def retained_topics(broker, prefix):
    return [message["topic"] for message in ask(broker, f"retained?topic={prefix}/%23")["messages"]]


def button(scope, name):
    return scope.get_by_role("button", name=name, exact=True)


def list_retained(page, topic_filter):
    page.locator("#retained input").fill(topic_filter)
    button(page, "List").press("Enter")
    return page.locator("#retained p")


def fill_publish(page, topic, payload="on", retain="no"):
    page.locator("#publish input").first.fill(topic)
    page.locator("#publish select").last.select_option(retain)
    page.locator("#publish input").last.fill(payload)


def press_after(page, name, target, meanwhile):
    """Press a button that `meanwhile` makes outdated, before the page can notice."""
    aimed = button(page, name).and_(page.locator(f"[aria-description*='{target}']"))
    expect(aimed).to_be_visible()
    page.route("**/api/v1/**", lambda route: route.request.method == "GET" or route.continue_())
    page.wait_for_event("request")  # a refresh is held up now
    meanwhile()
    aimed.press("Enter")
    return page.locator("#outcome").first


def stored_count(broker, topic):
    return len(request(broker.data / "admin.sock", f"/api/v1/logs/other/records?from=earliest&topic={topic}").lines())


@contextlib.contextmanager
def frozen(broker):
    broker.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        broker.process.send_signal(signal.SIGCONT)


def subscribe_and_leave(broker, name, topic_filter):
    with broker.client(name, clean=False) as device:
        device.subscribe((topic_filter, 1))
        device.disconnect()


def test_delete_spares_retained_messages_that_arrived_or_changed_after_the_listing(broker, show, questions):
    retain(broker, "old/listed", "old/replaced")
    page = show("#/topics")
    said = list_retained(page, "old/#")
    expect(said).to_have_text("2 retained messages.")
    retain(broker, "old/a", "old/b", "old/replaced")
    button(page, "Delete").press("Enter")
    expect(said).to_contain_text("Deleted")
    assert retained_topics(broker, "old") == ["old/a", "old/b", "old/replaced"]
    assert questions[0].startswith("Delete 2 retained messages?")
    expect(said).to_have_text("Deleted 1 retained message. 1 had been replaced or deleted since the list was made.")
    expect(page.locator(".retained tr")).to_have_count(3)


def test_delete_covers_the_whole_list_even_if_only_its_first_rows_are_shown(broker, show):
    retain(broker, *(f"many/{number:03}" for number in range(230)))
    page = show("#/topics")
    said = list_retained(page, "many/#")
    button(page.locator("#retained"), "Show more").press("Enter")
    expect(said).to_have_text("230 retained messages; these are the first 200.")
    retain(broker, "many/late")
    button(page, "Delete").press("Enter")
    expect(said).to_have_text("Deleted 230 retained messages.")
    assert retained_topics(broker, "many") == ["many/late"]


def test_the_brokers_statistics_are_listed_without_delete(broker, show):
    wait_until(lambda: retained_topics(broker, "$SYS"))
    page = show("#/topics")
    said = list_retained(page, "$SYS/#")
    expect(page.locator(".retained tr").first).to_be_visible()
    expect(button(page, "Delete")).to_be_hidden()
    expect(said).to_contain_text("can't be deleted")


def test_a_held_enter_publishes_one_message(broker, show):
    page = show("#/topics")
    fill_publish(page, "held")
    for _ in range(6):
        page.keyboard.down("Enter")
        expect(page.locator("#publish p")).to_have_text("Published on held.")
    page.keyboard.up("Enter")
    assert stored_count(broker, "held") == 1


def test_publish_is_pending_at_a_frozen_broker_and_sends_one_message(broker, show):
    page = show("#/topics")
    fill_publish(page, "frozen")
    with frozen(broker):
        page.keyboard.press("Enter")
        page.keyboard.press("Enter")
        expect(button(page, "Publish")).to_have_attribute("aria-disabled", "true")
        expect(page.locator("#publish p")).to_contain_text("aiting for the broker")
    expect(page.locator("#publish p")).to_have_text("Published on frozen.")
    expect(button(page, "Publish")).not_to_have_attribute("aria-disabled", "true")
    assert stored_count(broker, "frozen") == 1


def test_a_rows_button_is_pending_at_a_frozen_broker_and_asks_once(broker, show, questions):
    with broker.client("patient"):
        page = show("#/clients/patient")
        disconnect = button(page, "Disconnect")
        disconnect.focus()
        with frozen(broker):
            page.keyboard.press("Enter")
            page.keyboard.press("Enter")
            assert len(questions) == 1
            expect(disconnect).to_have_attribute("aria-disabled", "true")
        expect(page.locator("#outcome")).to_have_text("patient was disconnected.")


def test_publish_says_that_a_full_store_has_retained_nothing(broker, show):
    retain(broker, "full/first")
    page = show("#/topics")
    fill_publish(page, "full/second", retain="yes")
    with broker.limited(max_retained=1):
        page.keyboard.press("Enter")
        expect(page.locator("#publish p")).to_contain_text("Delivered on full/second, but nothing was retained")
    assert retained_topics(broker, "full") == ["full/first"]


def refuse(broker, client, **login):
    with broker.connect() as refused:
        refused.send(packets.connect(client, **login))
        refused.expect_closed()


@pytest.mark.parametrize(("kind", "name"), [("user", "o'thief"), ("client", "probe")])
def test_a_refusal_shows_the_ban_instead_of_offering_another(broker, show, kind, name):
    change(broker, "POST", f"bans?kind={kind}&name={name}&reason=stolen")
    refuse(broker, name, username=name)
    row = show(f"#/clients?tab=refusals&search={name}").locator("tbody tr")
    expect(row).to_contain_text(re.compile(rf"{kind}( id)? {name} has been banned since \d{{4}}-.*: stolen"))
    expect(button(row, "Ban")).to_have_count(0)


def test_ban_keeps_a_ban_that_another_operator_has_just_made(broker, show):
    bans = []

    def ban():
        change(broker, "POST", "bans?kind=client&name=rival&reason=first")
        bans.extend(ask(broker, "bans"))

    said = press_after(show("#/clients/rival"), "Ban", "rival", ban)
    expect(said).to_contain_text("banned")
    assert ask(broker, "bans") == bans
    expect(said).to_contain_text("Nothing was changed. The client id rival has been banned since")


def set_temperature(broker, name, temp):
    publish_all(broker.port, f"cold/{name}", [b'{"temp": %d}' % temp])
    wait_until(lambda: ask(broker, f"alarms?topic=cold/{name}")["total"] == (temp > -15))


def test_acknowledge_says_that_the_alarm_has_already_cleared(broker, show):
    set_temperature(broker, "fish", -2)
    said = press_after(show("#/alarms"), "Acknowledge", "cold/fish", lambda: set_temperature(broker, "fish", -30))
    expect(said).to_have_text("Nothing was acknowledged: the alarm of cold/fish has already cleared.")


def test_disconnect_says_that_the_client_had_already_left(broker, show):
    def leave():
        client.disconnect()
        wait_until(lambda: not ask(broker, "sessions/hasty")["online"])

    with broker.client("hasty", clean=False) as client:
        said = press_after(show("#/clients/hasty"), "Disconnect", "hasty", leave)
    expect(said).to_have_text("Nothing was done: the client was already offline.")


def test_retry_says_that_a_paused_sink_sends_nothing_yet(broker, show):
    publish_all(broker.port, "radio/events", [b"not a reading"])
    wait_until(lambda: ask(broker, "bridges/radio")["set_aside"])
    change(broker, "POST", "bridges/radio/pause")
    page = show("#/forwarding")
    button(page, "Retry").press("Enter")
    expect(page.locator("#outcome")).to_have_text(
        "radio is paused, so nothing is sent yet. Press Resume, and it retries 1 message."
    )
    again = broker.run("sink", "retry", "radio").out
    assert again == b"radio is paused; it sends 1 message again after `highway sink resume`\n"


def test_forget_names_the_open_alarm_in_its_question(broker, show, questions):
    set_temperature(broker, "meat", -2)
    page = show("#/log/cold/cold%2Fmeat")
    button(page, "Forget").press("Enter")
    expect(page.locator(".sensor #outcome")).to_contain_text("cold/meat was forgotten.")
    assert questions[0].endswith("cold/meat\n\nThis also closes its open alarm:\ntemp above -15")
    expect(page.locator(".sensor #outcome")).to_contain_text("this has ended 1 open alarm")


def test_skip_takes_back_a_message_for_an_offline_client_even_across_a_kill(broker, show, questions):
    subscribe_and_leave(broker, "gate", "orders/gate")
    publish_all(broker.port, "orders/gate", [b"open", b"wrong one", b"close"])
    page = show("#/clients/gate")
    expect(page.locator("li", has_text="orders/gate").filter(has_text=" B, ")).to_have_count(3)
    expect(button(page, "Skip")).to_have_count(3)
    button(page.locator("li", has_text="9 B"), "Skip").press("Enter")
    expect(page.locator("#outcome")).to_contain_text("Skipped 9 bytes on 'orders/gate'")
    assert "disconnected" not in questions[0]
    expect(button(page, "Skip")).to_have_count(2)
    expect(page.get_by_text("An operator skipped the message")).to_be_visible()
    broker.restart()
    with broker.client("gate", clean=False) as gate:
        assert [message.payload for message in gate.messages(2)] == [b"open", b"close"]


def test_a_message_that_cannot_be_skipped_has_the_reason(broker, show):
    with broker.client("fleeting") as device:
        device.auto_ack = False
        device.subscribe(("orders/fleeting", 1))
        publish_all(broker.port, "orders/fleeting", [b"open"])
        row = show("#/clients/fleeting").locator("li", has_text="4 B")
        expect(row).to_contain_text("can't be skipped: the session ends with its connection")


def test_a_mailboxes_command_is_called_a_command_and_can_be_withdrawn(broker, show):
    subscribe_and_leave(broker, "vent", "mail/vent/#")
    publish_all(broker.port, "mail/vent/set", [b"open"])
    page = show("#/clients/vent")
    row = page.locator("li", has_text="mail/vent/set")
    expect(row).to_contain_text("4 B, command")
    button(row, "Withdraw").press("Enter")
    expect(page.locator("#outcome")).to_have_text("The command is withdrawn.")
    assert ask(broker, "mailbox") == []


def test_a_stuck_command_can_be_withdrawn(broker, show):
    subscribe_and_leave(broker, "flap", "mail/flap/#")
    publish_all(broker.port, "mail/flap/set", [b"open"])
    for _ in range(STUCK_CONNECTIONS):
        with broker.client("flap", clean=False) as device:
            device.read_packet()
    page = show("#/clients/flap")
    stuck = page.locator(".card", has=page.get_by_role("heading", name="Stuck"))
    expect(stuck).to_contain_text("withdraw it")
    expect(stuck.get_by_role("button")).to_have_text(["Withdraw"])
    button(stuck, "Withdraw").press("Enter")
    expect(page.locator("#outcome")).to_contain_text("The command is withdrawn, but it was sent before")
    expect(stuck).to_have_count(0)
    assert ask(broker, "mailbox?client=flap") == []


def test_an_action_at_a_stopped_broker_may_not_have_happened_and_the_doubt_clears_later(broker, show):
    page = show("#/topics")
    fill_publish(page, "lost")
    broker.kill()
    try:
        page.keyboard.press("Enter")
        expect(page.locator("#publish p")).to_contain_text("this action may not have happened")
        expect(page.locator("main")).to_contain_text("not up to date: The broker doesn't answer.")
    finally:
        broker.start()
    expect(page.locator("#publish p")).to_have_text("")


def test_after_a_proxys_timeout_an_action_may_not_have_happened(show):
    page = show("#/clients/anybody")
    page.route("**/bans?*", lambda route: route.fulfill(status=504, body="Gateway Timeout"))
    button(page, "Ban").press("Enter")
    expect(page.locator("#outcome")).to_contain_text("this action may not have happened")


def test_a_proxys_warning_is_not_taken_for_the_brokers(show):
    page = show("#/topics")
    headers = {"Warning": '214 proxy "Transformation applied" "Sat, 25 Aug 2012 23:34:45 GMT"'}
    page.route("**/publish?*", lambda route: route.fulfill(response=route.fetch(), headers=headers))
    fill_publish(page, "proxied")
    page.keyboard.press("Enter")
    expect(page.locator("#publish p")).to_have_text("Published on proxied.")


def test_the_tree_lists_a_retained_message_that_has_outlasted_its_log(broker, show):
    retain(broker, "brief/mode", payload=b"auto")
    wait_until(lambda: not ask(broker, "series?topic=brief/mode&from=-1")["series"])
    broker.restart()  # so that the tree is built anew
    page = show("#/topics")
    page.locator("#search").fill("brief/mode")
    row = page.locator("[data-topic='brief/mode']")
    expect(row.locator(".value")).to_have_text("auto")
    expect(row.locator(".age")).to_have_text(re.compile(r"\d"))
    expect(button(row, "retained")).to_be_visible()


def test_a_sink_whose_target_never_answers_is_not_connected_everywhere(tmp_path, show):
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as target:
        hook = {"url": f"http://127.0.0.1:{target.getsockname()[1]}/"}
        sinks = {"hook": {"topics": ["a"], "http": hook, "timeout": "1s", "backoff": "10ms..10ms"}}
        with SiteBroker(tmp_path, sinks=sinks, http={"port": port}) as broker:
            publish_all(broker.port, "a", [b"1"])
            wait_until(lambda: ask(broker, "bridges/hook")["error"])
            expect(show("#/", port=port).locator("#attention")).to_contain_text("not connected")
            assert show("#/forwarding", port=port).locator("tbody .pill").inner_text() == "not connected"
            assert show("#/forwarding/hook", port=port).locator("main .head .pill").inner_text() == "not connected"
            assert broker.run("sink", "list").out.splitlines()[1].split()[:2] == [b"hook", b"waiting"]


def test_errors_have_no_clause_numbers(broker, show):
    page = show("#/topics")
    fill_publish(page, "a/#")
    page.keyboard.press("Enter")
    expect(page.locator("#publish p")).to_have_text("MQTT doesn't allow a wildcard in a topic name")
    expect(list_retained(page, "a/#/b")).to_have_text("MQTT doesn't allow a '#' that is not alone in the last level")
    assert "[MQTT-4.7.1-2]" in ask(broker, "retained?topic=a/%23/b")["detail"]


def test_a_failed_reload_has_no_clause_numbers(tmp_path, show):
    port = free_port()
    with SiteBroker(tmp_path, http={"port": port}) as broker:
        broker.write_config({"topics": [{"topic": "a/#/b"}], "http": {"port": port}})
        broker.process.send_signal(signal.SIGHUP)
        expect(show("#/", port=port).locator("li[data-kind=reload]")).to_contain_text("in the last level; write")


def test_errors_have_no_parameter_names(broker, show):
    set_temperature(broker, "eggs", -20)
    page = show("#/log/cold/cold%2Feggs")
    button(page, "Mute").press("Enter")
    expect(page.locator(".sensor #outcome")).to_have_text(re.compile(r"^'soon' is not a duration"))
    messages = {
        "logs/cold/records/x": "'x' is not a whole number",
        "logs/cold/records/999999": "log 'cold' has no offset 999999",
        "logs/cold/records?from=soon": "'soon' is refused: write earliest, latest,",
        "history?topic=a&field=a..b": "'a..b' is not a field",
    }
    for path, start in messages.items():
        script = "path => import('./dashboard/api.js').then((api) => api.request(path)).catch((error) => error.message)"
        assert page.evaluate(script, path).startswith(start)
