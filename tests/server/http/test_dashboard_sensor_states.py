"""Sensors, Alarms and Gateways show what is true now, in the API and in a headless Chromium."""

import json
import re
import time

import pytest
from playwright.sync_api import expect

from highway.alarms.alarm import Alarm, encode_alarm
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask, request

from .centre import CONNECTED, STATES, report

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("broker")]

TEMP = {"temp": {"alarm": {"above": -15}}}
TOPICS = [
    {"topic": "cold/+", "log": "cold", "time_field": "ts", "fields": TEMP},
    {"topic": "dead/+", "log": "dead", "silent_after": "1s"},
    {"topic": "probe/+", "log": "probe", "fields": ["temp"]},
    {"topic": "held/+", "log": "held", "only_changes": True, "fields": ["temp"]},
    {"topic": STATES, "log": "gateways", "only_changes": True, "fields": {"connected": CONNECTED}},
    {"topic": "#", "log": "other"},
]
COLD = ["cold/warm", "cold/fine", "cold/late"]
ROWS = ".sensors a.topic"


def state_of(name):
    return STATES.replace("+", name)


def act(broker, method, path):
    return request(broker.data / "admin.sock", f"/api/v1/{path}", method=method)


def row_of(broker, topic):
    (row,) = ask(broker, f"sensors?search={topic}")["sensors"]
    return row


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("states"), topics=TOPICS, http={"port": http_port}) as process:
        with process.client("sensors") as sensors:
            sensors.publish("dead/box", b"1")
            sensors.publish("cold/warm", b'{"temp": 0}')
            sensors.publish("cold/fine", b'{"temp": -20}', retain=True)
            sensors.publish("cold/late", json.dumps({"ts": time.time() - 7200, "temp": -20}).encode())
            sensors.publish("plc", json.dumps({f"v{number}": number for number in range(30)}).encode())
            sensors.publish("room 1/air", b"1")
        with process.client("lost") as gateway:
            gateway.publish(state_of("lost"), b"0", retain=True)
            report(gateway, "lost", "reload", "The last reload failed; see: highway status")
        wait_until(lambda: ask(process, "alarms")["total"] == 4)
        yield process


@pytest.fixture
def questions(tab):
    """The texts of the page's dialogs, which are all accepted."""
    asked = []

    def accept(dialog):
        asked.append(dialog.message)
        dialog.accept(dialog.default_value)

    tab.on("dialog", accept)
    yield asked
    tab.remove_listener("dialog", accept)


# Counts and columns.


def test_the_api_selects_silent_sensors_as_having_an_alarm(broker):
    answer = ask(broker, "sensors?alarms=true&without_gateways=true")
    assert [row["topic"] for row in answer["sensors"]] == ["cold/warm", "dead/box"]
    assert (answer["states"]["silent"], answer["with_alarms"]) == (1, 1)


def test_only_with_alarms_keeps_a_silent_sensor(show):
    page = show("#/sensors?alarms=true")
    expect(page.locator(ROWS)).to_have_text(["cold/warm", "dead/box"])
    expect(page.locator(".counts button:not(.none)")).to_have_text(["2 all", "1 alarm", "1 silent"])


def test_age_shows_what_it_sorts_by_and_an_older_value_has_its_own(show):
    page = show("#/sensors?search=cold%2F&sort=last")
    late = page.locator("[data-topic='cold/late']")
    expect(late.locator("[data-field]")).to_contain_text("temp · 2.0 h ago")
    expect(late.locator(".age")).to_have_text(re.compile(r"^[\d.]+ (m?s|min) ago"))


def test_a_row_counts_the_values_that_it_leaves_out(broker, show):
    page = show("#/sensors?search=plc")
    expect(page.locator("[data-field]")).to_have_count(12)
    page.get_by_role("link", name="and 18 more").click()
    expect(page.get_by_role("button", name="Show all 30 values")).to_be_visible()
    assert [row_of(broker, topic)["more_values"] for topic in ("plc", "cold/fine")] == [18, 0]


# A probe that sends text instead of its values.


@pytest.mark.parametrize("topic", ["probe/api", "held/api"])
def test_the_api_has_the_newest_message_while_it_is_unreadable(broker, topic):
    with broker.client("probe") as probe:
        for payload, unreadable in [
            (b'{"temp": 3}', None),
            (b"ERROR probe", "ERROR probe"),
            (b"", "ERROR probe"),
            (b'{"temp": 4', '{"temp": 4'),
            (b"\xff\xfe", "ff fe"),
            (b'{"battery": 3}', None),
        ]:
            probe.publish(topic, payload)
            for answer in row_of(broker, topic), ask(broker, f"values?topic={topic}"):
                assert (answer["unreadable"], answer["values"][0]["value"]) == (unreadable, 3)


def test_a_will_and_the_text_of_an_undescribed_topic_are_not_unreadable(broker):
    with broker.client("dying", will=("probe/will", b"offline", 1, False)) as probe:
        probe.publish("probe/will", b'{"temp": 3}')
        probe.publish("note", b"ERROR probe")
        end = ask(broker, "logs/probe")["log_end_offset"]
        probe.close()
    wait_until(lambda: ask(broker, "logs/probe")["log_end_offset"] > end)
    assert [row_of(broker, topic)["unreadable"] for topic in ("probe/will", "note")] == [None, None]


def test_a_probe_that_sends_an_error_text_is_not_green(broker, show):
    with broker.client("probe") as probe:
        probe.publish("probe/broken", b'{"temp": 3}')
        for topic in "probe/broken", "probe/born-broken":
            probe.publish(topic, b"ERROR probe")
    page = show("#/sensors?search=broken")
    expect(page.locator("[data-topic='probe/born-broken'] td > .pill")).to_have_class("pill")
    for card in "[data-topic='probe/broken']", ".sensor":
        expect(page.locator(f"{card} .warned")).to_have_text("unreadable message: ERROR probe")
        expect(page.locator(f"{card} .pill.warn:visible")).to_have_text("ok")
        expect(page.locator(f"{card} [data-field=temp]")).to_contain_text("last good")
        page.locator(card).get_by_text("probe/broken").first.click()


def test_a_long_unreadable_message_fits_a_phone(broker, show):
    with broker.client("probe") as probe:
        probe.publish("probe/long", b'{"temp": 3}')
        probe.publish("probe/long", b"x" * 300)
    page = show("#/log/probe/probe%2Flong", width=390)
    expect(page.locator(".sensor .warned")).to_contain_text("x...")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


# Gateways after a restart of the centre.


def connect(centre, name, *, clean=True):
    gateway = centre.client(name, clean=clean, keep_alive=0, will=(state_of(name), b"0", 1, True))
    gateway.publish(state_of(name), b"1", retain=True)
    return gateway


def connections(centre):
    return {one["gateway"]: (one["online"], one["since_ms"]) for one in ask(centre, "gateways")["gateways"]}


@pytest.mark.parametrize("stop", ["stop", "kill"])
def test_a_gateway_that_stays_away_is_offline_since_the_centre_stopped(tmp_path, stop):
    with BrokerProcess(tmp_path) as centre:
        began_ms = time.time() * 1000
        with connect(centre, "clean"), connect(centre, "kept", clean=False), connect(centre, "back"):
            getattr(centre, stop)()
        stopped_ms = time.time() * 1000
        centre.start()
        assert [online for online, _ in connections(centre).values()] == [False] * 3

        connect(centre, "back").close()
        wait_until(lambda: connections(centre)["back"][0] is False)
        centre.write_config({"limits": {"will_grace": "0s"}})
        centre.restart()
        wait_until(lambda: ask(centre, f"values?topic={state_of('clean')}")["values"][0]["value"] == 0)
        found = connections(centre)
        assert [online for online, _ in found.values()] == [False] * 3
        assert began_ms <= found["clean"][1] <= stopped_ms
        assert began_ms <= found["kept"][1] <= stopped_ms < found["back"][1]


def test_gateways_shows_no_connection_from_before_the_start(tmp_path, show):
    port = free_port()
    with BrokerProcess(tmp_path, http={"port": port}) as centre:
        with connect(centre, "gone"), connect(centre, "tier") as tier:
            tier.publish(state_of("below"), b"1", retain=True)  # its connection is to another broker
            centre.restart()
        pills = show("#/gateways?sort=gateway", port=port).locator("td[data-label=Connection] .pill")
        expect(pills).to_have_text(["connected", "offline", "offline"])
        with connect(centre, "tier"):
            pills.page.reload()
            expect(pills).to_have_text(["connected", "offline", "connected"])


# Mutes.


def test_nothing_says_muted_once_the_mute_has_expired(broker, show, tab):
    page = show("#/log/cold/cold%2Ffine")
    page.once("dialog", lambda dialog: dialog.accept("1ms"))
    page.get_by_role("button", name="Mute").click()
    expect(page.locator(".sensor #outcome")).to_contain_text("You muted cold/fine until")
    expect(page.locator(".sensor")).not_to_contain_text("is muted")

    expired = [{"topic": "cold/warm", "since_ms": 1, "until_ms": 2}, {"topic": "x", "since_ms": 1, "until_ms": 2**42}]
    tab.route("**/api/v1/alarms/mutes", lambda route: route.fulfill(json=expired))  # an answer that has become old
    expect(show("#/sensors").locator("#mutes .mono")).to_have_text(["x"])


def test_gateways_lists_only_the_mutes_that_concern_gateways(broker, show):
    filters = ["%23", state_of("%2B"), "cold/%23", "lost/%23", "lost/cold/%2B"]
    for topic_filter in filters:
        act(broker, "POST", f"alarms/mutes?topic={topic_filter}&for=1h")
    try:
        mutes = show("#/gateways").locator("#mutes .mono")
        expect(mutes).to_have_count(3)
        assert sorted(mutes.all_inner_texts()) == ["#", STATES, "lost/#"]
    finally:
        for topic_filter in filters:
            act(broker, "DELETE", f"alarms/mutes?topic={topic_filter}")


# Forget, and the alarms of a gateway.


def forward(broker, sensor, field, state):
    """Publish an alarm as its gateway does, both at first and after a reconnect."""
    topic = f"site7/$highway/alarms/{sensor}"
    with broker.client("site7") as gateway:
        gateway.publish(topic, encode_alarm(Alarm(topic.encode(), field, state, 1000, 1000)))


def alarms_of(broker, sensor, path="alarms"):
    return ask(broker, f"{path}?topic=site7/{sensor}")["alarms"]


def test_a_forgotten_alarm_is_past_until_it_returns_with_its_acknowledgement(broker):
    forward(broker, "hot", "temp", "above")
    act(broker, "POST", "alarms/ack?topic=site7/hot")
    (before,) = alarms_of(broker, "hot")
    forgotten_ms = int(time.time() * 1000)
    warning = highway("devices", "--forget", "site7/hot", "--data-dir", broker.data).err
    (past,) = alarms_of(broker, "hot", "alarms/past")
    assert past["acknowledged_ms"] == before["acknowledged_ms"] <= forgotten_ms <= past["until_ms"]
    assert not ask(broker, f"alarms/past?topic=site7/hot&from=@{past['until_ms'] + 1}")["alarms"]
    assert "1 will return at the gateway's next connect" in warning

    act(broker, "POST", "alarms/ack?topic=nothing")  # deletes the acknowledgements of cleared alarms
    forward(broker, "hot", "temp", "above")
    assert (alarms_of(broker, "hot"), alarms_of(broker, "hot", "alarms/past")) == ([before], [])
    forward(broker, "hot", "temp", "ok")
    assert (len(alarms_of(broker, "hot")), len(alarms_of(broker, "hot", "alarms/past"))) == (0, 1)


def test_a_forgotten_silence_stays_closed_until_the_sensor_has_sent_again(broker):
    forward(broker, "retired", "", "silent")
    assert alarms_of(broker, "retired")
    act(broker, "DELETE", "devices?topic=site7/retired")
    forward(broker, "retired", "", "silent")
    assert (len(alarms_of(broker, "retired")), len(alarms_of(broker, "retired", "alarms/past"))) == (0, 1)
    with broker.client("site7") as gateway:
        topic = b"site7/$highway/alarms/retired"
        gateway.publish(topic.decode(), encode_alarm(Alarm(topic, "", "silent", 3000, 2000)))
    assert [alarm["since_ms"] for alarm in alarms_of(broker, "retired")] == [2000]
    act(broker, "DELETE", "devices?topic=site7/retired")


def test_forget_says_that_the_gateway_keeps_its_alarm(broker, show, questions):
    forward(broker, "cellar", "temp", "above")
    assert alarms_of(broker, "cellar")
    page = show("#/log/other/site7%2Fcellar")
    page.get_by_role("button", name="Forget").click()
    expect(page.locator(".sensor #outcome")).to_contain_text("will return at the gateway's next connect")
    assert "forget it at the gateway too" in questions[0]
    expect(show("#/alarms?tab=past&search=cellar").locator("td[data-label=Sensor]")).to_have_text(["site7/cellar"])


# What people type.


@pytest.mark.parametrize("search", ["cold/+", "cold%2F+", "cold/%2B"])
def test_a_plus_in_a_bookmark_is_the_wildcard(show, search):
    page = show(f"#/sensors?search={search}&trend=1h")
    expect(page.locator(ROWS)).to_have_text(COLD)
    expect(page.locator("#search")).to_have_value("cold/+")


def test_a_plus_within_a_level_is_still_a_space(show):
    expect(show("#/sensors?search=room+1/+").locator(ROWS)).to_have_text(["room 1/air"])


def test_a_plus_in_the_search_of_the_api_is_the_wildcard(broker):
    for path in "sensors", "devices":
        assert {row["topic"] for row in ask(broker, f"{path}?search=cold/+")[path]} == set(COLD)
    assert ask(broker, "alarms?search=+/warm")["total"] == 1


def test_a_topic_that_is_pasted_with_spaces_is_found(show):
    pasted = " cold/fine\t"
    page = show("#/topics")
    page.locator("#retained input").fill(pasted)
    page.get_by_role("button", name="List").click()
    expect(page.locator(".retained td").first).to_have_text("cold/fine")

    page = show("#/log/cold/cold%2Fwarm")
    page.fill("#topic", pasted)
    page.get_by_role("button", name="Replay").click()
    expect(page.locator(".messages tbody")).to_contain_text("cold/fine")
    page.fill("#plot-topic", pasted)
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("topic=cold/fine&"))


def test_quotation_marks_keep_the_spaces_of_a_typed_topic(broker, show):
    with broker.client("script") as script:
        script.publish("cold/fine ", b"1", retain=True)
    page = show("#/topics")
    page.locator("#retained input").fill('"cold/fine "')
    page.get_by_role("button", name="List").click()
    expect(page.locator(".retained td").first).to_have_text('"cold/fine "')
    act(broker, "DELETE", "devices?topic=cold/fine%20")


# Words.


@pytest.mark.parametrize("address", ["gateways", "alarms?search=lost"])
def test_the_alarms_of_a_gateway_are_in_the_words_of_the_page(show, address):
    table = show(f"#/{address}").locator("tbody")
    expect(table).to_contain_text("gateway offline")
    expect(table).to_contain_text("The last reload failed")
    expect(table).not_to_contain_text(re.compile("equals|false|highway status"))
