"""`mount_point` becomes `topic_prefix`, and its sessions get the client ids with the prefix."""

from pathlib import Path

import pytest

from highway.config import Source
from highway.importing.mosquitto.conf_file import ConfFile
from highway.importing.mosquitto.database import Database, Queued, StoredMessage, StoredSession, StoredSubscription
from highway.importing.mosquitto.installation import import_mosquitto
from highway.importing.mosquitto.lines import Report
from highway.importing.mosquitto.translation import admits_everyone, translate
from tests.harness import packets
from tests.harness.broker_process import free_port
from tests.harness.raw_client import PUBREC, RawClient
from tests.importing.installation import Installation, needs_broker

SITE = """allow_anonymous true
listener 1883 127.0.0.1
listener 1884 127.0.0.1
mount_point t/a/
listener 1885 127.0.0.1
mount_point t/b/
"""
ONLY_MOUNTED = "allow_anonymous true\nlistener 1884 127.0.0.1\nmount_point t/a/\n"


@pytest.fixture(autouse=True)
def _in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def session(client_id, port, *filters):
    return StoredSession(client_id, port=port, subscriptions={name.encode(): StoredSubscription(1) for name in filters})


def moved(*sessions):
    """Return the sessions by their new ids, and the notes."""
    Path("m.conf").write_text(SITE)
    database, report = Database({one.client_id: one for one in sessions}), Report()
    assert translate(ConfFile(Path("m.conf"), report), database).owners.keys() == database.sessions.keys()
    assert all(name == one.client_id for name, one in database.sessions.items())
    return database.sessions, "\n".join(report.notes)


@pytest.mark.parametrize(
    ("stored", "ids"),
    [
        (session("s", 1883, "t/a/x"), ["s"]),
        (session("s", 1884, "t/a/x"), ["t/a/#s"]),
        (session("s", 1885), ["t/b/#s"]),
        (session("s", 0, "t/b/x", "t/b/#"), ["s", "t/b/#s"]),
        (session("s", 0, "t/b/x", "other"), ["s"]),
        (session("s", 0), ["s"]),
        (session("reader-t/a/#s", 1883), ["reader-t/a/#s"]),
        (session("t/a/#s", 1883), []),
    ],
)
def test_a_session_gets_each_id_with_which_its_client_may_return(stored, ids):
    sessions, notes = moved(stored)
    assert list(sessions) == ids
    assert ("under every client id that fits" in notes) == (len(ids) > 1)
    assert ("left out: the session" in notes) == (not ids)


def test_a_session_that_has_changed_its_listener_keeps_nothing_of_the_other_tenant():
    stored = session("s", 1884, "t/a/x", "t/b/x")
    for number, topic in enumerate([b"t/b/x", b"t/a/x"], start=1):
        stored.queue.append(Queued(StoredMessage(number, topic, b"", 1, False, b"", 0, ""), number, 1))
    sessions, notes = moved(stored)
    assert list(sessions["t/a/#s"].subscriptions) == [b"t/a/x"]
    assert [item.message.topic for item in sessions["t/a/#s"].queue] == [b"t/a/x"]
    assert "left out: the subscription of 't/a/#s' to 't/b/x'" in notes


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("conf", "acl"),
    [
        (SITE, None),
        (ONLY_MOUNTED, None),
        ("per_listener_settings true\n" + SITE.replace("mount_point", "allow_anonymous true\nmount_point"), None),
        ("acl_file acl\n" + SITE, "topic read t/#\npattern write devices/%c/#\n"),
        ("acl_file acl\n" + ONLY_MOUNTED, "topic t/a/#\ntopic up\n"),
    ],
    ids=["beside a plain listener", "alone", "per listener", "only readers", "a rule outside"],
)
def test_the_imported_configuration_has_the_prefix_and_no_false_warning(conf, acl):
    Path("m.conf").write_text(conf)
    Path("acl").write_text(acl or "")
    report = Report()
    import_mosquitto(Path("m.conf"), Path("new"), report)
    settings = Source(Path("new/highway.yaml"), environ={}).load()
    assert settings.broker.topic_prefixes["port-1884"] == "t/a/"
    assert [warning for warning in settings.warnings if "no client could connect" not in warning] == []
    assert any("mount_point: Response Topics now get the prefix" in note for note in report.notes)


def test_a_mount_point_restricts_clients():
    for lines, is_open in ("", True), ("mount_point a/", False):
        Path("m.conf").write_text(f"allow_anonymous true\nlistener 1883\n{lines}")
        assert admits_everyone(Path("m.conf")) == is_open


@needs_broker
@pytest.mark.slow
@pytest.mark.parametrize("restarts", [0, 1])
def test_a_mounted_device_gets_its_waiting_command_even_if_mosquitto_forgot_its_listener(tmp_path, restarts):
    mounted = free_port()
    site = Installation(tmp_path, f"allow_anonymous true\nlistener {mounted} 127.0.0.1\nmount_point t/a/")
    with site.mosquitto():
        office = RawClient.connected(site.port, "office", clean=False)  # mosquitto now listens on all ports
        office.subscribe(("t/+/up", 1))
        office.disconnect()
        device = RawClient.connected(mounted, "device", clean=False)
        device.subscribe(("down", 1))
        device.send(packets.publish("up", b"unreleased", qos=2, packet_id=9))
        device.expect(PUBREC)
        device.disconnect()
        RawClient.connected(site.port, "backend").publish("t/a/down", b"calibrate")
    for _ in range(restarts):
        with site.mosquitto():
            RawClient.connected(site.port, "probe").disconnect()
    assert site.run_import().sessions >= 2
    with site.highway():
        device = RawClient.connected(mounted, "device", clean=False)
        command = device.message()
        assert (device.session_present, command.topic, command.payload) == (True, "down", b"calibrate")
        device.publish("up", b"end")
        office = RawClient.connected(site.port, "office", clean=False)
        assert [(one.topic, one.payload) for one in office.messages(2)] == [
            ("t/a/up", b"unreleased"),
            ("t/a/up", b"end"),
        ]
