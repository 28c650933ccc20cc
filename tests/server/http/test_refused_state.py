"""When the state `refused` of the device list ends."""

import asyncio
import json

import pytest

from highway import Broker
from highway.alarms.silence.device_file import StoredDevices, read_devices, write_devices
from highway.broker.devices import Devices
from highway.broker.refusals import Refusal, RefusalKind
from highway.broker.upgrades import refusal_of
from highway.server.http.cluster import device_clients
from highway.server.http.routes import devices as device_list
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask, request
from tests.harness.raw_client import RawClient

ONLY_PLANT = {"auth": {"anonymous": True, "acl": [{"allow": ["publish", "subscribe"], "topic": "plant/#"}]}}


def api(broker, path, method="GET"):
    answer = request(broker.data_dir / "admin.sock", f"/api/v1/{path}", method=method)
    assert answer.status < 300, answer.body
    return answer


def states(broker):
    rows = api(broker, "devices").json()["devices"]
    return {row["topic"] or row["client"]: row["state"] for row in rows if row["refusal"]}


def visit(broker, client_id):
    """Log in and leave, without a session."""
    with RawClient.connected(broker.port, client_id) as client:
        client.send(packets.DISCONNECT)
        client.expect_closed()


def fail_to_log_in(broker, first_packet):
    with RawClient(broker.port) as client:
        client.send(first_packet)
        client.expect_closed()


@pytest.mark.slow
def test_a_login_ends_the_state_after_a_ban_and_the_refusal_stays_in_the_list(tmp_path):
    with Broker({}, data_dir=tmp_path) as broker:
        with RawClient.connected(broker.port, "press") as press:
            press.publish("plant/press", b"1")
            for name in ("press", "phone", "thief"):
                api(broker, f"bans?kind=client&name={name}", "POST")
            press.expect_closed()
        for name in ("phone", "thief"):
            fail_to_log_in(broker, packets.connect(name))
        assert states(broker) == {"plant/press": "refused", "phone": "refused", "thief": "refused"}
        for name in ("press", "phone"):
            api(broker, f"bans?kind=client&name={name}", "DELETE")
            visit(broker, name)
        assert states(broker) == {"plant/press": "ok", "phone": "ok", "thief": "refused"}
    with Broker({}, data_dir=tmp_path) as broker:
        assert states(broker) == {"plant/press": "ok", "phone": "ok", "thief": "refused"}
        api(broker, "bans?kind=client&name=phone", "POST")
        fail_to_log_in(broker, packets.connect("phone"))
        assert states(broker)["phone"] == "refused"


@pytest.mark.slow
def test_other_refusals_outlast_a_login_until_they_are_an_hour_old(monkeypatch):
    with Broker(ONLY_PLANT) as broker:
        for name in ("returns", "stays-away"):
            with RawClient.connected(broker.port, name) as client:
                client.subscribe(("secret", 1))
                client.send(packets.DISCONNECT)
                client.expect_closed()
        fail_to_log_in(broker, b"GET / HTTP/1.0\r\n\r\n")
        visit(broker, "returns")
        assert states(broker) == {"returns": "refused", "stays-away": "refused", "127.0.0.1": "refused"}
        monkeypatch.setattr(device_list, "_RECENT_REFUSAL_MS", -1000)
        assert states(broker) == {"returns": "ok", "stays-away": "refused", "127.0.0.1": "ok"}


def states_in_both_views(broker):
    """Return the states of the rows with a refusal, as `highway devices` and the dashboard show them."""
    views = [ask(broker, f"devices?own_refusals={are_own}")["devices"] for are_own in ("false", "true")]
    return [{row["topic"] or row["client"]: row["state"] for row in rows if row["refusal"]} for rows in views]


@pytest.mark.slow
def test_a_denial_ends_when_the_same_client_gets_a_message_accepted_on_that_topic(tmp_path):
    def allowing(topic):
        return {"anonymous": True, "acl": [{"allow": "publish", "topic": topic}]}

    with BrokerProcess(tmp_path, auth=allowing("plant/#")) as broker:
        for client_id in ("north", "stranger"):
            with broker.client(client_id) as client:
                client.publish("home/north", b"1")
    with BrokerProcess(tmp_path, auth=allowing("#")) as broker, broker.client("north") as north:
        north.publish("plant/north", b"2")
        assert states_in_both_views(broker)[0] == {"plant/north": "refused", "stranger": "refused"}
        north.publish("home/north", b"3")
        ended = {"home/north": "ok", "stranger": "refused"}
        assert states_in_both_views(broker) == [ended | {"plant/north": "ok"}, ended]
        assert ask(broker, "devices?topic=home/north")["devices"][0]["state"] == "ok"
        assert ask(broker, "sensors")["states"]["refused"] == 0


@pytest.mark.parametrize("topic", ["a/b", 'it\'s/"b"', "gewächs\\haus/温度\u00a0", "a: topic 'b'"])
@pytest.mark.parametrize(
    ("what", "kind"),
    [
        ("publish denied by the access rules (user 'south')", RefusalKind.DENIAL),
        ("closed: no topic entry matches", RefusalKind.DENIAL),
        ("publish refused: not authorized", RefusalKind.DENIAL),
        ("publish dropped: the plugins or auth.backend gave no answer", RefusalKind.OTHER),
        ("publish refused: quota exceeded", RefusalKind.OTHER),
    ],
)
def test_the_sentence_that_an_earlier_release_stored_gives_the_kind_and_the_topic(what, kind, topic):
    assert refusal_of([1, f"{what}: topic {topic!r}", "", False])[-3:] == (kind, topic, "")


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        ("connection refused: wrong password", RefusalKind.LOGIN),
        ("closed: user 'south' is banned", RefusalKind.LOGIN),
        ("subscription to 'home' refused: no right to subscribe 'home'", RefusalKind.SUBSCRIPTION),
        ("publish refused: too large: topic '$bridge'", RefusalKind.OTHER),
    ],
)
def test_other_sentences_of_an_earlier_release_concern_no_single_topic(reason, kind):
    assert refusal_of([1, reason, "", False])[-3:] == (kind, "", "south" if "banned" in reason else "")


@pytest.mark.parametrize("kind", RefusalKind)
def test_only_a_denial_ends_with_a_newer_message_whatever_its_wording(kind):
    devices, topic, has_ended = Devices(), "a/b", kind is RefusalKind.DENIAL
    refusal = Refusal(2000, "publish denied: topic 'c'", "", kind=kind, topic=topic)
    for time_ms in (1000, 2000):
        devices.note_dated(topic.encode(), "north", time_ms)
        assert not devices.has_denial_ended("north", refusal)
    devices.note_dated(topic.encode(), "north", 2001)
    assert devices.has_denial_ended("north", refusal) == has_ended


@pytest.mark.slow
def test_a_topic_without_an_entry_is_a_denial_although_it_closes_the_connection(tmp_path):
    with Broker({"unmatched": "reject", "topics": [{"topic": "plant/#"}]}, data_dir=tmp_path) as broker:
        with RawClient.connected(broker.port, "north") as north:
            north.send(packets.publish("home/north", b"1", qos=1, packet_id=1))
            north.expect_closed()
        assert states(broker) == {"north": "refused"}
    with Broker({}, data_dir=tmp_path) as broker, RawClient.connected(broker.port, "north") as north:
        north.publish("home/north", b"2")
        assert states(broker) == {"home/north": "ok"}


@pytest.mark.slow
def test_a_search_for_a_user_finds_the_refusals_of_clients_whose_id_the_broker_chose():
    def reasons(user):
        return sorted(row["refusal"]["reason"] for row in api(broker, f"devices?search={user}").json()["devices"])

    with Broker(ONLY_PLANT) as broker:
        for client_id, user in ("", "south"), ("north", "north"):
            with RawClient.connected(broker.port, client_id, username=user) as client:
                client.publish("home", b"1")
        with RawClient.connected(broker.port, "", username="south") as client:
            client.subscribe(("home", 1))
        denied, unsubscribed = reasons("south")
        assert denied == "publish denied by the access rules (user 'south'): topic 'home'"
        assert unsubscribed.startswith("subscription to 'home' refused")
        assert reasons("north") == ["publish denied by the access rules: topic 'home'"]


def test_a_login_counts_for_the_id_that_its_user_name_replaces():
    devices = Devices()
    devices.note_refusal(
        "sent", Refusal(0, "connection refused: wrong password", "192.0.2.1:1", kind=RefusalKind.LOGIN)
    )
    devices.note_login("user", "sent", "192.0.2.1:2")
    assert devices.refusals["sent"].has_logged_in


def test_a_refused_login_without_a_client_id_outlasts_the_logins_of_others_at_its_address():
    devices = Devices()
    devices.note_refusal("", Refusal(0, "connection refused: wrong password", "192.0.2.1:1", kind=RefusalKind.LOGIN))
    devices.note_login("neighbour", "neighbour", "192.0.2.1:2")
    assert not devices.refusals["192.0.2.1"].has_logged_in
    devices.note_login("assigned", "", "192.0.2.1:3")
    assert devices.refusals["192.0.2.1"].has_logged_in


def test_a_refusal_keeps_its_kind_on_the_way_to_another_node_and_in_the_file(harness, tmp_path):
    refusals = harness.broker.core.devices.refusals
    refusals["a"] = Refusal(1, "why", "where", True, RefusalKind.DENIAL, "a/b")
    sent = json.dumps(asyncio.run(device_clients.refusals(harness.broker, None)))
    assert refusal_of(json.loads(sent)["a"]).kind is RefusalKind.DENIAL
    write_devices(path := tmp_path / "list", StoredDevices(refusals=refusals))
    assert json.loads(path.read_text().splitlines()[-1])["refusals"] == [["a", 1, "why", "where"]]
    assert read_devices(path).refusals == refusals
