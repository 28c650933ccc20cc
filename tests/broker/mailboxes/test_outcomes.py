"""Receipts, expiry, what operators see of a session's commands, and the work of one turn."""

from base64 import b64encode

import pytest

from highway.broker.mailboxes import outcomes
from highway.broker.mailboxes.command import Command, mark_of
from highway.broker.mailboxes.table import CommandTable
from highway.broker.message import Message
from highway.broker.operations.administration import session_summary
from highway.broker.operations.waiting import NothingToSkipError, skip_unacknowledged, waiting_detail
from highway.errors import DiskFullError
from tests.broker.mailboxes.mailbox_site import LIFE_S, Site, got
from tests.broker.model.stepped_broker import TickingClock


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def result_of(site, operation, *arguments):
    results = []
    site.broker.core.lookups.run("operator", lambda: operation(*arguments), results.append)
    site.settle()
    return results[0]


def test_a_receipt_names_its_command_by_id_correlation_data_and_payload(site):
    site.send("cmd/d1/vent", "open", correlation_data=b"\xff")
    published_ms = site.clock.now_ms()
    site.advance(2)
    (message,) = site.wake("d1").drain()
    assert site.receipts() == [
        {
            "status": "acknowledged",
            "id": dict(message.all("user_property"))["highway-command"],
            "topic": "cmd/d1/vent",
            "bytes": 4,
            "payload": "open",
            "correlation_data_base64": b64encode(b"\xff").decode(),
            "published_ms": published_ms,
            "client": "d1",
            "may_have_arrived": True,
            "time_ms": published_ms + 2000,
        }
    ]


def test_a_command_expires_by_the_shorter_limit_also_without_its_mailbox(site, caplog):
    site.send("cmd/d1/vent", "long")
    site.send("cmd/d1/vent", "short", message_expiry_interval=5)
    site.use(None)
    assert "no mailbox for 2 waiting commands" in caplog.text
    site.advance(6)
    assert [(one["payload"], one["status"], one["may_have_arrived"]) for one in site.receipts()] == [
        ("short", "expired", False)
    ]
    site.advance(LIFE_S)
    assert (site.waiting(), site.outcomes()[1:]) == ([], [("long", "expired")])


def test_outcomes_wait_for_a_full_disk_and_are_then_stored_once(site, monkeypatch):
    monkeypatch.setattr(outcomes, "AT_ONCE", 3)
    site.send("cmd/d1/vent", *(texts := [str(number) for number in range(10)]))
    site.send("cmd/d2/vent", *texts, message_expiry_interval=2)
    site.storage._committer.refuse(DiskFullError("full"))
    assert got(site.wake("d1")) == texts
    site.advance(3)
    site.storage._committer.resume()
    for _ in range(3):
        site.advance(1.1)
    assert site.outcomes() == [(text, status) for status in ("acknowledged", "expired") for text in texts]


def test_sorting_and_expiry_take_many_turns_and_keep_the_order(tmp_path, monkeypatch):
    monkeypatch.setattr(outcomes, "AT_ONCE", 10)
    site = Site(tmp_path, "cmd/%u/#", clock=TickingClock())
    site.send("cmd/d1/vent", *(texts := [str(number) for number in range(40)]))
    site.send("cmd/d2/vent", *texts)
    device, sender = site.wake("d1"), site.connect5("sender")
    site.change_entries("commands", mailbox=site.settings.mailboxes[0]._replace(is_user=False))
    assert site.mailboxes.table.is_sorting
    sender.feed(sender.codec.publish("cmd/d1/vent", b"meanwhile"))
    site.settle()
    assert got(device) == [*texts, "meanwhile"]

    site.clock.advance(LIFE_S)
    left = [len(site.waiting())]
    while left[-1]:
        site.scheduler.turn()
        left.append(len(site.waiting()))
    assert sorted(set(left)) == [0, 10, 20, 30, 40]


def test_a_late_command_of_another_node_gets_its_place_and_later_ones_follow_a_clock_that_is_ahead():
    table = CommandTable()
    list(table.sort(lambda _: "d1"))
    numbers = [table.next_number(now_ms) for now_ms in (1000, 2000, 9000)]
    for number in (numbers[0], numbers[2], numbers[1]):
        message = Message(b"cmd/d1", b"", 1, False, mark_of(number) + b"\2\0\0\0\x09")
        table.add(Command(number, message, may_have_arrived=True))
    assert [command.number for command in table.in_order(["d1"])] == numbers
    assert table.next_number(3000) > numbers[2]


def test_a_session_lists_its_waiting_commands_and_no_ended_ones(site):
    site.wake("d1", persistent=True).drop()
    site.send("cmd/d1/wrong", "wrong")
    site.mailboxes.withdraw(list(site.mailboxes.table.commands.values()))
    site.send("cmd/d1/vent", "open")
    session = site.broker.sessions["d1"]
    assert session_summary(session)["waiting_messages"] == 1
    assert [one["topic"] for one in result_of(site, waiting_detail, session)["waiting"]] == ["cmd/d1/vent"]
    site.wake("d1", persistent=True)
    assert session_summary(session)["waiting_messages"] == 1
    assert [one["sent"] for one in result_of(site, waiting_detail, session)["waiting"]] == [True]


def test_a_persistent_session_keeps_its_resends_and_is_stuck_until_the_command_is_withdrawn(site):
    site.send("cmd/d1/do", "restart")
    for connection in range(1, 6):
        device = site.wake("d1", persistent=True)
        assert device.payloads() == [b"restart"]
        assert isinstance(result_of(site, skip_unacknowledged, site.broker, "d1"), NothingToSkipError)
        device.drop()
        assert session_summary(site.broker.sessions["d1"])["is_stuck"] == (connection >= 3)
    (command,) = site.mailboxes.table.commands.values()
    stuck = result_of(site, waiting_detail, site.broker.sessions["d1"])["stuck"]
    assert stuck["remedies"].endswith(f"highway mailbox withdraw --id {command.id} -- cmd/d1/do")
    site.mailboxes.withdraw([command])
    assert not session_summary(site.broker.sessions["d1"])["is_stuck"]


def test_a_large_command_waits_for_its_puback_although_the_memory_quota_is_used_up(site):
    site.reload(max_held_bytes=1)
    firmware = "x" * 100_000
    site.send("cmd/valve/update", firmware)
    (lost,) = site.wake("valve", persistent=True).messages()
    assert (lost.qos, site.waiting()) == (1, [firmware])
    assert got(site.wake("valve", persistent=True)) == [firmware]
    assert site.waiting() == []
