"""Deletions keep to what an operator has confirmed, and answers and commands say what really happened."""

import json
import os
import subprocess
import sys

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

TOPICS = [
    {"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}},
    {"topic": "mail/#", "log": "mail", "expires_after": "1d", "mailbox": "mail/%c/#"},
    {"topic": "late/#", "log": "late", "delay": "2s"},
    {"topic": "#", "log": "other"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with SiteBroker(tmp_path_factory.mktemp("outcomes"), topics=TOPICS) as process:
        yield process


def send(broker, method, path, body=None):
    return request(broker.data / "admin.sock", f"/api/v1/{path}", method=method, body=body)


def retain(broker, topic, payload=b"1"):
    return send(broker, "POST", f"publish?topic={topic}&retain=true", payload)


def listed(broker, prefix):
    return ask(broker, f"retained?topic={prefix}/%23")["messages"]


def confirm_after(broker, meanwhile, *words):
    """Run a command at a terminal, and agree once `meanwhile` has happened. Return its question and its output."""
    keyboard, terminal = os.openpty()
    line = [sys.executable, "-m", "highway", *words, "--data-dir", broker.data]
    with subprocess.Popen(line, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as command:
        try:
            question = command.stderr.read1()
            meanwhile()
            os.write(keyboard, b"y\n")
            output, _ = command.communicate(timeout=PATIENCE_S)
        finally:
            os.close(keyboard)
            os.close(terminal)
    return question.decode().partition(" [")[0], output.decode().strip()


def test_retained_rm_deletes_only_what_its_question_has_counted(broker):
    retain(broker, "old/first")
    said = confirm_after(broker, lambda: retain(broker, "old/second"), "retained", "rm", "old/#")
    assert said == ("Delete 1 retained message?", "1 retained message deleted")
    assert [message["topic"] for message in listed(broker, "old")] == ["old/second"]


def test_mailbox_withdraw_takes_only_what_its_question_has_counted(broker):
    publish_all(broker.port, "mail/vent/set", [b"wrong"])
    said = confirm_after(
        broker, lambda: publish_all(broker.port, "mail/vent/set", [b"right"]), "mailbox", "withdraw", "mail/#"
    )
    assert said == ("Withdraw 1 command?", "1 command withdrawn")
    assert [command["payload"] for command in ask(broker, "mailbox")] == ["right"]


def test_retained_rm_does_not_count_the_brokers_statistics(broker):
    wait_until(lambda: listed(broker, "$SYS"))
    assert "--apply deletes 0 retained messages" in broker.run("retained", "rm", "$SYS/#").err


@pytest.mark.parametrize("body", [None, b"{}", b"[1]", b"["])
def test_a_deletion_without_its_list_deletes_nothing(broker, body):
    retain(broker, "kept/one")
    assert send(broker, "DELETE", "retained?topic=kept/%23&listed=true", body).status == 400
    assert len(listed(broker, "kept")) == 1


def test_a_listed_message_stays_if_its_successor_waits_for_a_delay(broker):
    assert "Warning" not in retain(broker, "late/mode", b"old").headers
    wait_until(lambda: listed(broker, "late"))
    ids = json.dumps([message["id"] for message in listed(broker, "late")]).encode()
    retain(broker, "late/mode", b"new")
    assert send(broker, "DELETE", "retained?topic=late/%23&listed=true", ids).json() == {"deleted": 0}
    wait_until(lambda: [message["payload"] for message in listed(broker, "late")] == ["new"])


def test_publish_warns_only_if_nothing_is_retained(broker):
    assert "Warning" not in retain(broker, "full/first").headers
    with broker.limited(max_retained=1):
        assert "Warning" not in retain(broker, "full/first", b"2").headers
        assert "Warning" not in retain(broker, "full/none", b"").headers
        assert "Warning" not in send(broker, "POST", "publish?topic=full/plain", b"1").headers
        for topic in "full/second", "late/second":
            assert "nothing was retained" in retain(broker, topic).headers["Warning"]


def test_a_repeated_ban_keeps_its_date_and_needs_a_new_reason_to_lose_the_old_one(broker):
    send(broker, "POST", "bans?kind=user&name=thief&reason=stolen")
    (first,) = ask(broker, "bans")
    assert broker.run("ban", "user", "thief").out.startswith(b"user thief: already banned since 2")
    assert ask(broker, "bans") == [first]
    assert broker.run("ban", "user", "thief", "--reason", "sold").out.endswith(b"the new reason replaces 'stolen'\n")
    assert ask(broker, "bans") == [first | {"reason": "sold"}]


def test_a_devices_row_has_the_bans_that_stop_it(broker):
    with broker.client("pump") as pump:
        pump.publish("plant/pump", b"1")
    assert "banned" not in ask(broker, "devices?topic=plant/pump")["devices"][0]
    send(broker, "POST", "bans?kind=client&name=pump&reason=noisy")
    assert [ban["reason"] for ban in ask(broker, "devices?topic=plant/pump")["devices"][0]["banned"]] == ["noisy"]


def test_forgetting_a_device_reports_the_alarms_that_it_ends(broker):
    publish_all(broker.port, "cold/fish", [b'{"temp": -2}'])
    publish_all(broker.port, "cold/meat", [b'{"temp": -20}'])
    wait_until(lambda: ask(broker, "alarms")["total"])
    assert broker.run("devices", "--forget", "cold/meat").err == ""
    assert broker.run("devices", "--forget", "cold/fish").err == "warning: this has ended 1 open alarm\n"
    assert ask(broker, "alarms")["total"] == 0
