"""Who gets a command, in which order, and when it counts as received."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.mailboxes.addresses import Address
from highway.broker.mailboxes.withheld import Withheld
from highway.foundations.stored_keys import COMMAND_DELIVERIES
from tests.broker.mailboxes.mailbox_site import Site, got
from tests.harness import packets, packets5

PUBLISH, PUBACK, SUBACK = 3, 4, 9
EVERYTHING = AclRule(allow=True, permissions=frozenset(Permission), topic_filter=b"#")


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize("count", [1, 200])
def test_commands_follow_the_suback_and_precede_retained_messages_and_the_puback_of_a_reading(site, count):
    site.send("cmd/d1/mode", "retained", retain=True)
    site.send("cmd/d1/vent", *map(str, range(count)))
    reading = packets.publish("readings/d1", b"21", qos=1, packet_id=1)
    _, *written = site.connect("d1").send(packets.subscribe(1, ("cmd/d1/#", 1)) + reading).take()
    assert [first >> 4 for first, _ in written[: count + 1]] == [SUBACK, *[PUBLISH] * count]
    payloads = [packets.parse_publish(*packet).payload for packet in written if packet[0] >> 4 == PUBLISH]
    assert payloads == [*(b"%d" % number for number in range(count)), b"retained"]
    assert PUBACK in [first >> 4 for first, _ in written]


def test_a_retained_message_with_qos_0_waits_for_commands_that_wait_for_the_window(site):
    site.connect("p").send(packets.publish("cmd/d1/mode", b"retained", retain=True))
    site.send("cmd/d1/vent", "1", "2", "3")
    assert got(site.wake("d1", receive_maximum=1)) == ["1", "2", "3", "retained"]


@pytest.mark.parametrize("has_retained", [False, True])
def test_the_backlog_from_before_the_mailbox_comes_first(site, has_retained):
    site.use(None)
    site.wake("d1", persistent=True).drop()
    site.send("cmd/d1/vent", *(older := [str(number) for number in range(100)]))
    site.use("cmd/%c/#")
    site.send("cmd/d1/vent", "command")
    site.send("cmd/d1/mode", *["retained"] * has_retained, retain=True)
    found = got(site.wake("d1", persistent=True, receive_maximum=3))
    assert [text for text in found if text != "retained"] == [*older, "command"]
    assert found[-1] == ("retained" if has_retained else "command")


def test_a_wildcard_gets_the_record_and_another_name_gets_nothing(site, caplog):
    watchers = [site.wake(f"watcher{number}", "cmd/#") for number in range(5)]
    strangers = [site.wake(f"stranger{number}", "cmd/d1/#") for number in range(5)]
    device = site.wake("d2", "cmd/#")
    assert "only the client id 'd1' has this mailbox" in caplog.text
    site.send("cmd/d1/vent", *(texts := [str(number) for number in range(50)]))
    site.send("cmd/d2/vent", "own")
    assert [got(one) for one in (*watchers, *strangers)] == [[*texts, "own"]] * 5 + [[]] * 5
    assert sorted(got(device)) == sorted([*texts, "own"])
    assert site.waiting() == texts


def test_a_stranger_is_listed_only_until_a_client_has_had_the_name(site, caplog):
    site.connect("known").drop()
    for name in ("known", "d1"):
        site.send(f"cmd/{name}/vent", "open")
        site.wake(f"asks-for-{name}", f"+/{name}/#")
    assert list(site.mailboxes.withheld_subscribers) == [Withheld(Address(is_user=False, name=b"d1"), "asks-for-d1", 1)]
    assert "'d1'" in caplog.text
    assert "'known'" not in caplog.text
    site.connect("d1")
    assert list(site.mailboxes.withheld_subscribers) == []


def test_a_user_name_counts_only_if_it_was_checked_where_names_are(tmp_path):
    site = Site(tmp_path, "cmd/%u/#", checks_names=True)
    site.send("cmd/anna/vent", "open")
    device = site.wake("any", "cmd/anna/#", username="anna")
    assert got(device) == []
    site.reload(checks_names=False)
    assert got(device) == ["open"]


def test_the_last_connection_to_subscribe_gets_what_an_older_one_has_in_flight(tmp_path):
    site = Site(tmp_path, "cmd/%u/#")
    older = site.wake("random-1", "cmd/anna/#", username="anna")
    site.send("cmd/anna/vent", "1")
    newer = site.wake("random-2", "cmd/anna/#", username="anna")
    site.send("cmd/anna/vent", "2")
    assert newer.payloads() == [b"1", b"2"]
    newer.unsubscribe("cmd/anna/#")
    assert got(older) == ["1", "2"]


def test_a_denied_topic_waits_and_holds_up_no_other(site):
    site.use(mailbox_qos=0)
    site.reload(acl=(AclRule(False, frozenset({Permission.SUBSCRIBE}), b"cmd/d1/fw"), EVERYTHING))
    site.send("cmd/d1/fw", "update")
    site.send("cmd/d1/vent", "open")
    device = site.wake("d1", qos=0)
    assert got(device) == ["open"]
    site.reload(acl=None)
    assert (got(device), site.waiting()) == (["update"], ["update"]), "the device may have gone to sleep since"


def test_a_live_command_with_qos_0_ends_only_once_the_device_is_heard(site):
    site.use(mailbox_qos=0)
    sleeper, lamp = site.wake("sleeper", qos=0), site.wake("lamp", qos=0)
    site.send("cmd/sleeper/vent", "open")
    site.send("cmd/lamp/power", "toggle")
    lamp.send(packets.PINGREQ)
    site.advance(1.1)
    sleeper.drop()
    assert site.outcomes() == [("toggle", "sent")]
    assert (got(site.wake("sleeper", qos=0)), site.waiting()) == (["open"], [])


def test_a_command_that_restarts_a_clean_session_is_given_up_after_three_connections(site):
    site.send("cmd/d1/do", "restart", "open")
    assert [site.wake("d1").payloads()[0] for _ in range(2)] == [b"restart"] * 2
    site.restart()
    assert [site.wake("d1").payloads()[0] for _ in range(2)] == [b"restart", b"open"]
    assert site.outcomes() == [("restart", "unacknowledged")]
    assert not list(site.storage.meta.items(COMMAND_DELIVERIES))


def test_a_withdrawn_command_does_not_return_with_the_session_that_had_it_in_flight(site):
    device = site.wake("d1", persistent=True)
    site.send("cmd/d1/vent", "wrong")
    device.subscribe(("other", 1))  # this stores what is in flight
    (withdrawn,) = site.mailboxes.withdraw(list(site.mailboxes.table.commands.values()))
    site.settle()
    site.kill()
    assert (withdrawn.may_have_arrived, got(site.wake("d1", persistent=True))) == (True, [])


@pytest.mark.parametrize("how", ["reload", "start"])
def test_a_withdrawn_command_does_not_arrive_once_the_mailbox_is_removed(site, how):
    site.wake("d1", persistent=True).drop()
    site.send("cmd/d1/vent", "wrong")
    site.mailboxes.withdraw(list(site.mailboxes.table.commands.values()))
    site.settle()
    if how == "reload":
        site.use(None)
    else:
        entries = tuple(replace(entry, mailbox=None) for entry in site.settings.entries)
        site.settings = replace(site.settings, entries=entries)
        site.restart()
    site.send("cmd/d1/vent", "ordinary")
    assert got(site.wake("d1", persistent=True)) == ["ordinary"]


def test_an_error_code_and_a_maximum_packet_size_refuse_a_command(site):
    site.send("cmd/d1/vent", "x" * 200, "bad", "good")
    device = site.wake("d1", maximum_packet_size=150)
    bad, good = device.messages()
    device.send(packets5.ack(0x40, bad.packet_id, 0x99) + packets5.ack(0x40, good.packet_id))
    assert site.outcomes() == [("x" * 200, "refused"), ("bad", "refused"), ("good", "acknowledged")]


@pytest.mark.parametrize("persistent", [False, True])
def test_a_command_for_qos_0_firmware_waits_until_it_is_acknowledged_but_not_for_ever(site, persistent):
    site.send("cmd/d1/do", "restart", "open")
    for _ in range(3):
        device = site.wake("d1", qos=0, persistent=persistent)
        assert [(message.payload, message.qos) for message in device.messages()] == [(b"restart", 1), (b"open", 1)]
        device.drop()
    assert got(site.wake("d1", qos=0, persistent=persistent)) == ["open"]
    assert site.outcomes() == [("restart", "unacknowledged"), ("open", "acknowledged")]


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize(("wakes", "is_given_up"), [(12, False), (13, True)])
def test_ten_connections_that_end_with_disconnect_do_not_count(site, persistent, wakes, is_given_up):
    site.send("cmd/d1/do", "sleep", "open")
    for _ in range(wakes):
        device = site.wake("d1", qos=0, persistent=persistent)
        assert device.payloads() == [b"sleep", b"open"]
        device.send(packets.DISCONNECT)
    assert got(site.wake("d1", qos=0, persistent=persistent)) == ["sleep", "open"][is_given_up:]
    assert site.outcomes()[0] == ("sleep", "unacknowledged" if is_given_up else "acknowledged")


def test_a_restart_turns_no_excused_connection_into_a_counted_one(site):
    site.send("cmd/d1/do", "open")
    for _ in range(2):
        site.wake("d1").drop()
    site.wake("d1").send(packets.DISCONNECT)
    site.restart()
    assert got(site.wake("d1")) == ["open"]


def test_a_mailbox_raises_the_qos_of_no_other_message(site):
    device, watcher = site.wake("d1", qos=0), site.wake("watcher", "cmd/#", qos=0)
    site.send("cmd/d1/mode", "eco", retain=True)
    site.send("cmd/d1/vent", "open")
    assert [[message.qos for message in one.messages()] for one in (device, watcher)] == [[0, 1], [0, 0]]


def test_dead_connections_do_not_use_up_a_command(tmp_path):
    site = Site(tmp_path, "cmd/%u/#")
    dead = [site.wake(f"random-{number}", "cmd/anna/#", username="anna") for number in range(5)]
    site.send("cmd/anna/vent", "open")
    for connection in reversed(dead):
        assert connection.payloads() == [b"open"]
        connection.drop()
    assert got(site.wake("random-5", "cmd/anna/#", username="anna")) == ["open"]
