"""Silent and refused devices, and what an operator can do about them."""

import json
import time

import pytest

from highway import Broker
from highway.alarms.silence import watch as watching
from highway.storage import DISK, LogSettings
from highway.storage.settings import StorageSettings
from tests.harness import packets
from tests.harness.access import SiteBroker, add_users
from tests.harness.broker_process import SMALL_FILES, BrokerProcess, free_port, wait_until
from tests.harness.clock import ManualClock
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient
from tests.storage.harness import StorageHarness

pytestmark = pytest.mark.slow

TOPICS = [{"topic": "road/#", "log": "road", "silent_after": "1h"}, {"topic": "farm/#", "log": "farm"}]


def store_yesterday(data):
    """Store a message a minute on three topics, until 25 hours ago. Return the time of the last ones."""
    clock = ManualClock(int(time.time() - 25 * 3600) * 1000)
    storage = StorageHarness(DISK, StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20), clock, data)
    storage.open([LogSettings("road"), LogSettings("farm")])
    for _ in range(4):
        clock.advance(60)
        for topic in ("farm/1", "road/1", "road/2"):
            storage.store(topic[:4], b"1", topic=topic.encode())
    storage.close()
    return clock.now_ms()


def listed(data, *words):
    """Return the rows of `highway devices` by topic or client."""
    wait_until(lambda: request(data / "admin.sock", "/api/v1/devices").json()["complete"])
    ran = highway("devices", "--json", "--data-dir", data, *words)
    assert ran.code == 0, ran.err
    return {row["topic"] or row["client"]: row for row in map(json.loads, ran.out.splitlines())}


def test_a_silent_sensor_needs_attention_until_it_sends_or_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(watching, "CHECK_S", 0.01)
    monkeypatch.setattr(watching, "_BLOCK_OFFSETS", 1)
    monkeypatch.setattr("highway.server.http.routes.devices.MAX_ROWS", 2)
    last_ms, socket = store_yesterday(tmp_path), tmp_path / "admin.sock"
    broker = Broker({"topics": TOPICS, "storage": SMALL_FILES}, data_dir=tmp_path)
    with broker, RawClient.connected(broker.port, "probe") as probe:
        wait_until(lambda: b'silent_topics{log="road"} 2' in request(socket, "/metrics").body)
        assert {(row["last_ms"], row["interval_ms"]) for row in listed(tmp_path, "--silent").values()} == {
            (last_ms, 60_000)
        }
        probe.publish("road/1", b"2")
        wait_until(lambda: b'silent_topics{log="road"} 1' in request(socket, "/metrics").body)
        assert b"degraded: Topic road/2 is silent" in request(socket, "/readyz").body
        states = [(topic, row["state"], row["online"]) for topic, row in listed(tmp_path).items()]
        assert states == [("road/2", "silent", None), ("farm/1", "overdue", None), ("road/1", "ok", True)]
        for topic, wanted in (("road/2", ["silent"]), ("road/1", ["ok"]), ("road", [])):
            assert [
                row["state"] for row in request(socket, f"/api/v1/devices?topic={topic}").json()["devices"]
            ] == wanted
        assert highway("devices", "--forget", "+/2", "--data-dir", tmp_path).out == b"1 topic forgotten\n"
        assert b"silent" not in request(socket, "/readyz").body
    with broker:
        assert list(listed(tmp_path)) == ["farm/1", "road/1"]


def test_sensors_behind_a_gateway_have_the_time_at_the_gateway(tmp_path):
    last_ms = store_yesterday(tmp_path)
    with Broker({"topics": TOPICS}) as centre:
        bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": [{"from": "road/#"}], "start": "earliest"}
        with Broker({"topics": TOPICS, "storage": SMALL_FILES, "bridges": {"up": bridge}}, data_dir=tmp_path):
            wait_until(lambda: listed(centre.data_dir).get("road/2", {}).get("last_ms") == last_ms)
            row = listed(centre.data_dir)["road/2"]
    assert (row["state"], row["online"]) == ("silent", True)


def test_the_list_survives_a_stop_a_kill_and_damage(tmp_path):
    rules = [{"allow": "publish", "topic": "road/#"}, {"allow": "subscribe", "topic": "road/#"}]
    with BrokerProcess(tmp_path, topics=TOPICS, auth={"anonymous": True, "acl": rules}) as broker:
        with broker.client("probe", clean=False) as probe:
            probe.publish("road/1", b"1")
            probe.subscribe(("road/command", 1), ("secret", 1))
            probe.disconnect()
        with broker.client("office") as office:
            office.publish("road/command", b"reset")
            office.publish("farm/1", b"1")
        highway("ban", "client", "thief", "--data-dir", broker.data)
        for first in (packets.connect("thief"), b"GET / HTTP/1.0\r\n\r\n"):
            with RawClient(broker.port) as refused:
                refused.send(first)
                refused.expect_closed()
        before = listed(broker.data)
        assert {name: row["state"] for name, row in before.items()} == dict.fromkeys(
            ["road/1", "road/command", "thief", "127.0.0.1"], "refused"
        )
        assert (before["road/1"]["online"], before["road/1"]["waiting"]) == (False, 1)
        assert "'secret'" in before["road/1"]["refusal"]["reason"]
        assert "'farm/1'" in before["road/command"]["refusal"]["reason"]
        assert b"banned" in highway("devices", "THIEF", "--data-dir", broker.data).out
        broker.stop()
        with broker.start().client("late") as late:
            late.publish("road/2", b"1")
        after = listed(broker.restart().data)
        assert after.pop("road/2")["state"] == "ok"
        for key in ("last_ms", "client", "refusal"):
            assert {name: row[key] for name, row in after.items()} == {name: row[key] for name, row in before.items()}
        broker.stop()
        (broker.data / "DEVICES").write_bytes(b'{"format": 1, "en')
        assert set(listed(broker.start().data, "road")) == {"road/1", "road/2", "road/command"}


def test_a_full_list_keeps_the_watched_topics(monkeypatch):
    monkeypatch.setattr(watching, "CHECK_S", 0.01)
    monkeypatch.setattr("highway.broker.devices.MAX_TOPICS", 3)
    with Broker({"topics": TOPICS}) as broker, RawClient.connected(broker.port, "probe") as probe:
        for topic in ("road/1", "reply/1", "reply/2"):
            probe.publish(topic, b"1")
        assert list(listed(broker.data_dir)) == ["road/1", "reply/2"]


def test_a_client_that_fills_the_list_displaces_only_its_own_topics(monkeypatch):
    monkeypatch.setattr(watching, "CHECK_S", 0.01)
    monkeypatch.setattr("highway.broker.devices.MAX_TOPICS", 5)
    with Broker({"topics": TOPICS}) as broker:
        for client_id, topics in (("sensor", ["farm/1"]), ("rude", ["x/1", "x/2", "x/3", "x/4"])):
            with RawClient.connected(broker.port, client_id) as client:
                for topic in topics:
                    client.publish(topic, b"1")
        wait_until(lambda: sorted(listed(broker.data_dir)) == ["farm/1", "x/3", "x/4"])


def test_connects_and_disconnects_can_be_subscribed_to(broker):
    with broker.client("watcher") as watcher:
        watcher.subscribe(("$SYS/highway/connections/+", 0))
        broker.client("probe/#", username="road").disconnect()
        events = [(message.topic, json.loads(message.payload)) for message in watcher.messages(2)]
    assert [(topic.rpartition("/")[2], event["client"], event["user"]) for topic, event in events] == [
        ("connected", "probe/#", "road"),
        ("disconnected", "probe/#", "road"),
    ]


def test_only_the_full_token_publishes_and_deletes_retained_messages(tmp_path):
    port, tokens = free_port(), {"token": "f" * 24, "read_token": "r" * 24}
    for name, token in tokens.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(token)

    def status(token, method, path):
        headers = {"Authorization": f"Bearer {tokens[token]}"}
        return request(port, f"/api/v1/{path}", method=method, headers=headers, body=b"\xffon").status

    def retained(*words):
        return highway("retained", *words, "--json", "--data-dir", broker.data)

    with BrokerProcess(tmp_path, http={"port": port, **{name: {"file": name} for name in tokens}}) as broker:
        for topic in ("b/1", "a/2", "a/1"):
            assert status("token", "POST", f"publish?topic={topic}&retain=true") == 204
        assert status("read_token", "GET", "retained") == status("read_token", "GET", "devices") == 200
        for change in (
            "POST publish?topic=c",
            "POST bans?kind=user&name=a",
            "DELETE retained?topic=b/1",
            "DELETE devices?topic=a",
        ):
            assert status("read_token", *change.split()) == 403
        assert "2 retained messages" in retained("rm", "a/+").err
        assert [json.loads(line)["topic"] for line in retained("list").out.splitlines()] == ["a/1", "a/2", "b/1"]
        assert json.loads(retained("rm", "a/+", "--apply").out) == {"deleted": 2}
        with broker.restart().client("reader") as reader:
            reader.subscribe(("#", 0))
            assert reader.message().payload == b"\xffon"
        assert json.loads(retained("list").out)["topic"] == "b/1"


@pytest.mark.parametrize(
    ("line", "size", "status"),
    [
        ("POST publish?topic=a/%23", 1, 400),
        ("POST publish?topic=a&retain=1", 1, 400),
        ("POST publish?topic=$SYS/broker/uptime", 1, 403),
        ("POST publish?topic=a", 1 << 20, 413),
        ("DELETE retained", 0, 400),
        ("DELETE devices", 0, 400),
        ("GET devices?state=dead", 0, 400),
    ],
)
def test_wrong_requests_are_refused(get, line, size, status):
    method, path = line.split()
    assert get(f"/api/v1/{path}", method=method, body=bytes(size)).status == status


def test_a_reload_applies_silent_after(tmp_path):
    broker = BrokerProcess(tmp_path, topics=[{"topic": "road/#", "log": "road"}])
    store_yesterday(broker.data)
    with broker:
        assert listed(broker.data)["road/1"]["state"] == "overdue"
        broker.write_config({"topics": TOPICS})
        assert b"silent_after" in highway("reload", "--data-dir", broker.data).out
        assert listed(broker.data)["road/1"]["state"] == "silent"


def test_deleting_a_retained_message_is_no_sign_of_life(tmp_path):
    last_ms = store_yesterday(tmp_path)
    broker = Broker({"topics": TOPICS, "storage": SMALL_FILES}, data_dir=tmp_path)
    with broker, RawClient.connected(broker.port, "cleaner") as cleaner:
        for _ in range(2):  # the second time, the topic is known
            cleaner.publish("road/1", b"", retain=True)
        assert listed(tmp_path)["road/1"]["last_ms"] == last_ms
    (tmp_path / "DEVICES").unlink()
    with broker:
        assert listed(tmp_path)["road/1"]["last_ms"] == last_ms


def test_a_refused_device_is_found_by_its_user_and_its_address(tmp_path):
    (tmp_path / "passwords").touch(0o600)
    with Broker({"auth": {"password_file": str(tmp_path / "passwords")}}) as broker, RawClient(broker.port) as refused:
        refused.send(packets.connect("x7", username="road", password=b"wrong"))
        refused.expect_closed()
        assert list(listed(broker.data_dir, "Road")) == list(listed(broker.data_dir, "127.0.0.1")) == ["x7"]


def test_retained_messages_can_be_deleted_whatever_has_become_of_their_topics(tmp_path):
    topics = [{"topic": "plant/#"}, {"topic": "late/#", "delay": "1h"}, {"topic": "old/#"}]
    stranded = ["plant/" + "x" * 500, "old/z"]
    with SiteBroker(tmp_path, topics=[topics[0], {"topic": "late/#"}, topics[2]], unmatched="reject") as broker:
        device = broker.client("device")
        for topic in ("plant/y", "late/a", *stranded, *(f"{topic}/own" for topic in stranded)):
            device.publish(topic, b"1", retain=True)
        broker.stop()
        broker.edit(topics=topics[:2], limits={"max_topic_bytes": "200B"})
        device = broker.start().client("device")
        for topic in stranded:
            device.publish(f"{topic}/own", b"", retain=True)
        assert json.loads(broker.run("retained", "rm", "#", "--apply", "--json").out) == {"deleted": 4}
        assert json.loads(broker.run("retained", "rm", "$SYS/#", "--apply", "--json").out) == {"deleted": 0}
        assert request(broker.data / "admin.sock", "/api/v1/publish?topic=old/z", method="POST").status == 403
        broker.wait_for_line("publish denied: no topic entry matches topic=old/z")
        assert broker.run("retained", "list", "--json").out == b""
        assert broker.restart().run("retained", "list", "--json").out == b""


def test_each_row_names_the_ban_that_stops_its_device(tmp_path):
    users = add_users(tmp_path / "passwd", "sensor", "other")

    def bans():
        return {topic: row["ban"] and tuple(row["ban"].values()) for topic, row in listed(broker.data).items()}

    with SiteBroker(tmp_path, auth={"anonymous": True, "password_file": "passwd"}) as broker:
        for topic, client_id, login in (
            ("a", "", users["sensor"]),
            ("b", "id", users["sensor"]),
            ("c", "own", {}),
            ("d", "", {}),
        ):
            device = broker.client(client_id, **login)
            device.publish(topic, b"1")
            if topic == "d":
                assert bans()["d"] == ("address", "127.0.0.1")
            device.disconnect()
        broker.client("id", clean=False, **users["other"]).disconnect()
        broker.stop()
        broker.start()
        assert bans() == {"a": ("user", "sensor"), "b": ("user", "sensor"), "c": ("client", "own"), "d": None}


def test_an_open_alarm_shows_in_status_devices_and_metrics_until_it_is_forgotten(tmp_path):
    topics = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"unit": "°C", "alarm": {"above": -15}}}}]
    broker, socket = Broker({"topics": topics, "storage": SMALL_FILES}, data_dir=tmp_path), tmp_path / "admin.sock"
    with broker, RawClient.connected(broker.port, "probe") as probe:
        assert b'value_alarms{field="temp",log="cold"} 0' in request(socket, "/metrics").body
        probe.publish("cold/1", b'{"temp": -20}')
        probe.publish("cold/2", b'{"temp": -8.5}')
        wait_until(lambda: b'value_alarms{field="temp",log="cold"} 1' in request(socket, "/metrics").body)
    with broker:
        rows = listed(tmp_path)
        assert [(topic, row["state"]) for topic, row in rows.items()] == [("cold/2", "alarm"), ("cold/1", "ok")]
        (alarm,) = rows["cold/2"]["alarms"]
        assert alarm.pop("since") == pytest.approx(rows["cold/2"]["last_ms"], abs=1000)
        assert alarm.pop("urgent") is False
        assert alarm.pop("acknowledged_ms") is None
        assert alarm.pop("condition").startswith(alarm["state"])
        assert not alarm.pop("no_data")
        assert alarm == {"field": "temp", "state": "above", "value": -8.5, "limit": -15, "unit": "°C"}
        assert rows["cold/1"]["alarms"] == []
        for command in ("status", "devices"):
            assert "temp above -15 °C" in highway(command, "--data-dir", tmp_path).out.decode()
        assert highway("devices", "--forget", "cold/2", "--data-dir", tmp_path).code == 0
        assert request(socket, "/api/v1/status").json()["attention"] == []


def test_a_topic_with_only_a_will_has_a_row_for_its_alarm(tmp_path):
    link = {"path": "value", "type": "text", "alarm": {"equals": "offline"}}
    with BrokerProcess(tmp_path, topics=[{"topic": "pump/+", "fields": {"link": link}}]) as broker:
        socket = broker.data / "admin.sock"
        broker.client("pump", will=("pump/7", b"offline", 1, False)).close()
        wait_until(lambda: request(socket, "/api/v1/devices?topic=pump/7").json()["devices"])
        (row,) = request(socket, "/api/v1/sensors").json()["sensors"]
        assert (row["topic"], row["state"], row["values"][0]["text"]) == ("pump/7", "alarm", "offline")
        assert request(socket, "/api/v1/devices?topic=pump/7", method="DELETE").json() == {"deleted": 1}
        assert request(socket, "/api/v1/sensors").json()["sensors"] == []
    checked = highway("config", "check", broker.config)
    assert checked.code == 0
    assert "pump/+ has alarms but no silent_after" in checked.err
