"""Stored connection events of a real broker: their reasons, and who gets them."""

import json

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.connection_events import ENTRY, ONLINE, expect_reasons, reasons_of, stored_events
from tests.harness.http import ask, request
from tests.harness.web_socket import WebSocket
from tests.sinks.servers import WebServer

LISTENERS = {"local": {}, "web": {"websocket": "/mqtt"}}
OF_PUMP = "$highway/connections/pump"


def log_in(broker, listener, client_id, **settings):
    client = broker.dial(listener)
    if listener == "web":
        client.socket = WebSocket(client.socket)
    client.login(client_id, **settings)
    return client


def reasons_in(messages):
    return reasons_of(json.loads(message.payload) for message in messages)


@pytest.mark.parametrize("listener", LISTENERS)
def test_each_end_of_a_connection_has_its_reason(tmp_path, listener):
    with SiteBroker(tmp_path, LISTENERS, topics=[ENTRY]) as broker:
        silent = log_in(broker, listener, "silent", keep_alive=1)
        log_in(broker, listener, "polite").disconnect()
        log_in(broker, listener, "cut").reset()
        log_in(broker, listener, "broken").send(b"\xff\x00")
        log_in(broker, listener, "kicked")
        request(broker.data / "admin.sock", "/api/v1/disconnect?client=kicked", method="POST")
        log_in(broker, listener, "banned")
        assert broker.run("ban", "client", "banned").code == 0
        silent.expect_closed()
        log_in(broker, listener, "pump")
        log_in(broker, listener, "pump")
        assert broker.stop() == 0
        log_in(broker.start(), listener, "pump")
        expect_reasons(broker, "pump", ONLINE, "takeover", ONLINE, "shutdown", ONLINE)
        broker.restart()

        *_, online, crash = expect_reasons(broker, "pump", ONLINE, "takeover", ONLINE, "shutdown", ONLINE, "crash")
        assert (crash["peer"], crash["time_ms"] > online["time_ms"]) == (online["peer"], True)
        ends = [event for event in stored_events(broker) if event["client"] != "pump" and not event["online"]]
        assert {event["client"]: (event["reason"], event.get("detail")) for event in ends} == {
            "silent": ("keepalive", None),
            "polite": ("disconnect", None),
            "cut": ("lost", None),
            "broken": ("closed", "packet type 15 is reserved"),
            "kicked": ("closed", "administrative action"),
            "banned": ("closed", "the client id is banned"),
        }


def test_a_session_a_group_a_replay_and_a_sink_get_the_events_but_the_device_list_does_not(tmp_path):
    groups = {"workers": {"topic": OF_PUMP}}
    with WebServer() as web:
        sinks = {"app": {"topics": ["$highway/connections/#"], "http": {"url": web.url}}}
        with SiteBroker(tmp_path, topics=[ENTRY], groups=groups, sinks=sinks) as broker:
            backend = broker.client("backend", clean=False)
            backend.subscribe((OF_PUMP, 1))
            backend.disconnect()
            with broker.client("pump") as pump:
                pump.publish("plant/pump", b"1")
                pump.disconnect()
            expect_reasons(broker, "pump", ONLINE, "disconnect")

            for restart in (lambda: None), broker.restart, lambda: (broker.stop(), broker.start()):
                wait_until(lambda: b"plant/pump" in broker.run("devices").out)
                restart()
                assert b"$highway" not in broker.run("devices").out
            assert "$highway" not in json.dumps(ask(broker, "sensors"))

            assert reasons_in(broker.client("backend", clean=False).messages(2)) == [ONLINE, "disconnect"]
            for topic_filter in f"$share/workers/{OF_PUMP}", f"$replay/earliest/{OF_PUMP}":
                with broker.client("") as reader:
                    reader.subscribe((topic_filter, 1))
                    assert reasons_in(reader.messages(2)) == [ONLINE, "disconnect"]

            def posted():
                return [row for post in list(web.taken) for row in json.loads(post.body)]

            wait_until(lambda: len({row["offset"] for row in posted()}) == len(stored_events(broker)) >= 9)
            assert {row["topic"] for row in posted()} >= {OF_PUMP, "$highway/connections/backend"}


def test_compaction_keeps_the_newest_event_of_each_client(tmp_path):
    with SiteBroker(tmp_path, topics=[ENTRY | {"cleanup": "compact"}]) as broker:
        for client_id in "a/b", "a", "a/b":
            broker.client(client_id).disconnect()
        broker.client("a")
        expect_reasons(broker, "a", ONLINE, "disconnect", ONLINE)
        broker.stop()
        assert broker.run("log", "compact", "connections", "--apply").code == 0
        events = stored_events(broker.start())
        assert [(event["client"], event["reason"]) for event in events] == [("a/b", "disconnect"), ("a", "shutdown")]
