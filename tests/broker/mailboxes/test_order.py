"""A device gets its commands and its other messages oldest first."""

import pytest

from highway.broker.mailboxes.subscribers import MailboxSubscribers
from tests.broker.mailboxes.mailbox_site import Site, got
from tests.harness import packets

MIXED = ["all:reset", "start", "all:slow", "all:stop", "open", "close", "all:end"]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def pump(site, qos=1, **options):
    device = site.wake("d1", **options)
    assert device.subscribe(("all", qos)) == [qos]
    return device


def send(site, texts, pause_s=0.002):
    for text in texts:
        site.send("all" if text.startswith("all:") else "cmd/d1/pump", text)
        site.advance(pause_s)


@pytest.mark.slow
@pytest.mark.parametrize("window", [1, 2, 100])
@pytest.mark.parametrize("restarts", [False, True])
def test_an_offline_session_gets_them_in_the_order_of_publishing(site, window, restarts):
    pump(site, persistent=True).drop()
    send(site, MIXED)
    if restarts:
        site.restart()
    assert got(site.wake("d1", persistent=True, receive_maximum=window)) == MIXED


@pytest.mark.slow
@pytest.mark.parametrize(("pause_s", "restarts"), [(0.002, False), (0.2, True)])
@pytest.mark.parametrize("lost", [2, 5, 7])
def test_what_went_into_a_dead_connection_keeps_its_place(site, lost, pause_s, restarts):
    device = pump(site, persistent=True)
    send(site, MIXED[:lost], pause_s)
    device.drop()
    send(site, MIXED[lost:], pause_s)
    if restarts:
        site.restart()
    assert got(site.wake("d1", persistent=True)) == MIXED


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("waiting", [0, 3])
def test_a_connected_device_that_is_behind_gets_them_in_order(site, qos, waiting):
    send(site, earlier := [str(number) for number in range(waiting)])
    device = pump(site, qos, receive_maximum=1)
    send(site, MIXED)
    assert got(device) == earlier + MIXED


def test_a_command_after_the_subscribe_follows_a_message_that_waits_for_retained_ones(site):
    site.send("all", "retained", retain=True)
    send(site, ["1", "2"])
    device = site.connect5("d1", receive_maximum=1)
    assert device.subscribe(("cmd/d1/#", 1), ("all", 1)) == [1, 1]
    site.advance(0.002)
    send(site, ["all:stop", "start"])
    assert got(device) == ["1", "2", "retained", "all:stop", "start"]


def test_a_resend_does_not_wait_for_a_command_that_needs_its_room(site):
    device = pump(site, persistent=True)
    send(site, ["start", "all:slow", "all:stop"])
    device.drop()
    assert sorted(got(site.wake("d1", persistent=True, receive_maximum=1))) == ["all:slow", "all:stop", "start"]


@pytest.mark.parametrize("is_retained", [False, True])
def test_messages_go_on_once_the_command_before_them_is_withdrawn(site, is_retained):
    site.connect("clock").send(packets.publish("all", b"12:00", retain=True) * is_retained)
    send(site, ["unanswered", "second"])
    device = pump(site, 0, receive_maximum=1)
    site.connect("clock").send(packets.publish("all", b"12:00") * (not is_retained))
    assert device.payloads() == [b"unanswered"]
    site.mailboxes.withdraw(list(site.mailboxes.table.commands.values()))
    site.settle()
    assert device.payloads() == [b"12:00"]


def test_only_the_connection_that_gets_a_command_waits_for_it(tmp_path):
    site = Site(tmp_path, "cmd/%u/#")
    older = site.wake("first", "cmd/d1/#", username="d1")
    assert older.subscribe(("all", 1)) == [1]
    site.wake("second", "cmd/d1/#", username="d1", receive_maximum=1)
    send(site, ["1", "2", "all:stop"])
    assert got(older) == ["all:stop"]


def test_the_sorting_after_a_reload_holds_up_only_devices_with_commands(site):
    device, archive = pump(site, 0, receive_maximum=1), site.wake("archive", "#")
    send(site, ["1", "2"])
    assert got(archive) == ["1", "2"]
    site.mailboxes.table.sort(site.mailboxes.address_of)  # its steps are not taken
    send(site, ["all:stop"])
    assert (got(archive), got(device)) == (["all:stop"], ["1"])
    site.mailboxes.reconfigure([])
    site.settle()
    assert got(device) == ["2", "all:stop"]


def test_a_replay_does_not_starve_a_command(site):
    site.send("history", *map(str, range(100)))
    device = site.wake("d1", receive_maximum=1)
    device.subscribe(("$replay/earliest/history", 1))
    send(site, ["stop"])
    assert got(device).index("stop") < 4


def test_a_command_with_qos_0_does_not_wait_for_the_packet_id_of_a_later_message(site):
    site.use(mailbox_qos=0)
    device = pump(site, 2, persistent=True)
    device.subscribe(("cmd/d1/#", 0))
    device.drop()
    send(site, ["start"])
    site.connect("sender").send(packets.publish("all", b"stop", qos=2, packet_id=1))
    device = site.unsettled(packets.connect("d1", clean=False))
    for _ in range(10):
        site.scheduler.run()
        if not site.waiting():
            break
        site.storage.settle()
    assert device.payloads() == [b"start"]


def test_commands_that_a_device_cannot_get_are_not_searched_for_each_message(site, monkeypatch):
    device = site.wake("d1", "cmd/d1/pump")
    device.subscribe(("all", 0))
    site.send("cmd/d1/other", "waits")
    searches, chosen_for = [], MailboxSubscribers.chosen_for
    monkeypatch.setattr(
        MailboxSubscribers, "chosen_for", lambda self, one: searches.append(one) or chosen_for(self, one)
    )
    send(site, ["all:1", "all:2"])
    assert (got(device), searches) == (["all:1", "all:2"], [])


def test_a_delayed_broadcast_follows_a_command_from_before_it_was_due(tmp_path):
    site = Site(tmp_path, delays={"other": 60_000})
    device = pump(site, persistent=True)
    send(site, ["all:stop", "start"], 10)
    device.drop()
    site.advance(60)
    assert got(site.wake("d1", persistent=True)) == ["start", "all:stop"]


def test_the_sorting_holds_up_no_client_that_has_left_its_mailbox(site):
    site.send("cmd/d2/x", "for another device")
    site.mailboxes.table.sort(site.mailboxes.address_of)  # its steps are not taken
    device = site.wake("d1")
    device.subscribe(("all", 1), ("cmd/d2/x", 1))
    device.unsubscribe("cmd/d1/#")
    site.send("cmd/d2/x", "withheld")
    site.send("all", "stop")
    assert got(device) == ["stop"]
