"""What a client can expect when it resumes its session: all that it missed, in order, or a notice about what is gone."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.token_bucket import Rate
from highway.broker.operations import administration
from tests.broker.harness import DELETED_BY_RETENTION, BrokerHarness
from tests.broker.model.trace import repeat
from tests.broker.resuming import (
    EARLIEST,
    ENTRIES,
    RETENTION_S,
    WITH_OFFSET,
    allow_all_but,
    configure,
    expire_all,
    gaps,
    numbers,
    publish,
    subscribe_and_sleep,
    wake,
    with_each_stop,
)
from tests.harness import packets

PUBACK, PUBREL, PUBCOMP = 0x40, 0x62, 0x70


@pytest.fixture
def harness(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES, per_topic={"own": 10})
    harness.logs = [replace(log, retention_ms=RETENTION_S * 1000) for log in harness.logs]
    harness.restart()
    return harness


# Order.


@pytest.mark.sampled
@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("filters", [["#"], ["dev/cmd", "dev/set", "own/1"]], ids=["wildcard", "exact"])
@pytest.mark.parametrize(("window", "qos"), [(100, 1), (1, 1), (3, 2), (100, 0)])
def test_missed_messages_of_several_logs_come_in_the_order_of_publishing(harness, stop, filters, window, qos):
    subscribe_and_sleep(harness, *filters, qos=qos)
    for number, topic in enumerate(["dev/set", "dev/cmd", "own/1", "dev/cmd"] * 3):
        publish(harness, topic, number, qos=2)
    getattr(harness, stop)()
    assert numbers(wake(harness, receive_maximum=window).drain()) == list(range(12))


def test_thousands_of_missed_messages_keep_their_order_across_logs(harness):
    subscribe_and_sleep(harness, "dev/#")
    office = harness.connect("office")
    for turn, topic in enumerate(["dev/set", "dev/cmd"] * 3):
        office.send(b"".join(packets.publish(topic, b"%d" % (turn * 500 + number)) for number in range(500)))
        harness.advance(0.002)
    assert numbers(wake(harness).drain()) == list(range(3000))


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("waits_for_connack", [True, False])
def test_a_set_point_never_steps_back_after_a_repeated_subscribe(harness, stop, waits_for_connack):
    configure(harness, max_inflight=1)
    subscribe_and_sleep(harness, "dev/#", version=4)
    publish(harness, "dev/set", 1, 2, 3, 4, 5, retain=True)
    getattr(harness, stop)()
    device = harness.unsettled(packets.connect("device", clean=False))
    if waits_for_connack:
        harness.settle()
    got = device.send(packets.subscribe(1, ("dev/#", 1))).drain()
    assert numbers(got) == [1, 2, 3, 4, 5, 5]
    assert [message.retain for message in got] == [False] * 5 + [True]


def test_unacknowledged_messages_come_first_then_missed_ones_then_retained_ones(harness):
    for number in range(20):
        publish(harness, f"dev/config/{number}", 9, retain=True)
    subscribe_and_sleep(harness, "dev/#")
    publish(harness, "dev/set", 0)
    wake(harness).drop()
    publish(harness, "dev/cmd", 1, 2, 3)
    device = wake(harness, receive_maximum=1)
    device.subscribe(("dev/#", 1))
    assert numbers(device.drain()) == [0, 1, 2, 3] + [9] * 20


def read_while_busy(harness, device, topic):
    """Return what a client gets that acknowledges messages only as fast as new ones arrive."""
    got = []
    for _ in range(8):
        publish(harness, topic, *[0] * 5)
        window = device.messages()
        device.send(b"".join(packets.ack(PUBACK, message.packet_id) for message in window))
        got += numbers(window)
    return got


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["dev/#", "$share/g/dev/#"])
@pytest.mark.parametrize(("busy", "quiet"), [("dev/cmd", "dev/set"), ("dev/set", "dev/cmd")])
def test_a_busy_log_starves_no_other(harness, topic_filter, busy, quiet):
    subscribe_and_sleep(harness, topic_filter)
    publish(harness, busy, *[0] * 20)
    publish(harness, quiet, 1)
    assert 1 in read_while_busy(harness, wake(harness, receive_maximum=5), busy)


@pytest.mark.slow
def test_a_client_that_never_catches_up_still_gets_retained_messages(harness):
    subscribe_and_sleep(harness, "dev/cmd")
    publish(harness, "dev/set", 1, retain=True)
    publish(harness, "dev/cmd", *[0] * 20)
    device = wake(harness, receive_maximum=5)
    device.subscribe(("dev/set", 1))
    assert 1 in read_while_busy(harness, device, "dev/cmd")


def test_the_change_from_catching_up_to_live_is_logged(harness, caplog):
    subscribe_and_sleep(harness, "dev/cmd")
    publish(harness, "dev/cmd", 0, 1, 2)
    caplog.set_level("DEBUG")
    device = wake(harness, receive_maximum=1)
    assert not [line for line in caplog.messages if "live" in line]
    device.drain()
    assert [record.levelname for record in caplog.records if "live" in record.message] == ["DEBUG"]


# Subscribing again.


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize(
    ("before", "after"),
    [([], []), ([EARLIEST], []), ([], [WITH_OFFSET]), ([WITH_OFFSET], []), ([EARLIEST], [WITH_OFFSET])],
    ids=str,
)
def test_a_replaced_subscription_keeps_its_missed_messages(harness, stop, before, after):
    """5.0 [MQTT-3.8.4-4]"""
    subscribe_and_sleep(harness, "dev/cmd", user_property=before)
    publish(harness, "dev/cmd", *range(10))
    device = wake(harness, receive_maximum=3)
    assert device.subscribe(("dev/cmd", 1), user_property=after) == [1]
    getattr(harness, stop)()
    got = wake(harness).drain()
    assert numbers(got) == list(range(10))
    assert (("offset", "9") in got[-1].all("user_property")) == (WITH_OFFSET in after)


def test_a_subscription_that_drops_its_options_repeats_nothing_for_the_others(harness):
    subscribe_and_sleep(harness, "b")
    publish(harness, "a", 0, 1, 2, 3)
    publish(harness, "b", 9)
    device = wake(harness, receive_maximum=1)
    assert numbers(device.drain()) == [9]
    device.subscribe(("a", 1), user_property=EARLIEST)
    device.subscribe(("a", 1))
    assert numbers(device.drain()) == [0, 1, 2, 3]


def test_unacknowledged_messages_survive_a_corrected_access_rule_and_a_crash(harness):
    device = wake(harness, receive_maximum=2)
    device.subscribe(("dev/cmd", 1))
    publish(harness, "dev/cmd", 0, 1)
    allow_all_but(harness, b"dev/cmd")
    publish(harness, "dev/cmd", 2, 3)
    configure(harness, acl=None)
    harness.kill()
    assert numbers(wake(harness).drain()) == [0, 1, 2, 3]


# Open QoS 2 exchanges.


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("topic_filter", ["dev/cmd", "$share/g/dev/cmd"])
@pytest.mark.parametrize("obstacle", ["deleted", "too large"])
def test_an_open_qos_2_exchange_is_completed_if_its_message_cannot_be_resent(harness, stop, topic_filter, obstacle):
    device = wake(harness)
    device.subscribe((topic_filter, 2))
    publish(harness, "dev/cmd", "x" * 300, qos=2)
    packet_id = device.message().packet_id
    device.drop()
    if obstacle == "deleted":
        expire_all(harness)
    getattr(harness, stop)()
    for _ in range(2):  # the first PUBREL is lost too
        device = wake(harness, maximum_packet_size=200 if obstacle == "too large" else 1000)
        assert [(ack.first_byte, ack.packet_id) for ack in device.acks()] == [(PUBREL, packet_id)]
    device.send(packets.ack(PUBCOMP, packet_id))
    assert wake(harness).take() == []


# Notices.


@pytest.mark.sampled
@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("topic_filter", ["dev/cmd", "$share/g/dev/cmd"])
@pytest.mark.parametrize("is_next_waiting", [True, False])
def test_a_gap_notice_comes_until_it_is_acknowledged(harness, stop, version, topic_filter, is_next_waiting):
    subscribe_and_sleep(harness, topic_filter, *["$gap/#"] * (version == 4), version=version)
    publish(harness, "dev/cmd", 0)
    expire_all(harness)
    if is_next_waiting:
        publish(harness, "dev/cmd", 1)
    wake(harness, version=version)  # it reads nothing
    harness.advance(1.1)
    harness.advance(1.1)
    getattr(harness, stop)()
    if not is_next_waiting:
        publish(harness, "dev/cmd", 1)
    got = wake(harness, version=version).drain()
    assert (set(numbers(got)), gaps(got)) == ({1}, {(0, 0)})
    harness.restart()
    publish(harness, "dev/cmd", 2)
    got = wake(harness, version=version).drain()
    assert (numbers(got), gaps(got)) == ([2], set())


@pytest.mark.sampled
@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("topic_filter", ["own/1", "own/+", "$share/g/own/+"])
@pytest.mark.parametrize("periods", [2, 10], ids=["emptied", "removed"])
def test_a_log_that_came_and_went_while_the_client_slept_is_reported(harness, stop, topic_filter, periods):
    subscribe_and_sleep(harness, topic_filter, "$gap/#")
    publish(harness, "own/1", 0, 1)
    expire_all(harness, periods)
    getattr(harness, stop)()
    assert gaps(wake(harness).drain()) == {(0, 1)}
    shown = administration.session_detail(administration.session_of(harness.broker, "device"))
    assert shown["missed"] == [{"log": "own/own/1", "from": 0, "to": 1, **DELETED_BY_RETENTION}]


def test_notices_need_no_access_rule(harness):
    configure(harness, acl=(AclRule(True, frozenset(Permission), b"dev/#"),))
    device = wake(harness)
    assert device.subscribe(("dev/cmd", 1), ("$gap/#", 1), ("$end/+", 1), ("$SYS/#", 1)) == [1, 1, 1, 0x87]
    device.drop()
    publish(harness, "dev/cmd", 0)
    expire_all(harness)
    wake(harness).drop()  # so the notice is one that is resent
    device = wake(harness)
    assert gaps(device.drain()) == {(0, 0)}
    publish(harness, "dev/set", 0)
    device.subscribe(("dev/set", 1), user_property=[EARLIEST, ("replay-until", "1")])
    assert [message.topic for message in device.drain()] == ["dev/set", "$end/settings"]


# Groups.


@pytest.mark.slow
@with_each_stop
def test_a_group_keeps_what_only_an_offline_member_may_read(harness, stop):
    allow_all_but(harness, b"jobs/pay", "trainee")
    for name in ("clerk", "trainee"):
        subscribe_and_sleep(harness, "$share/g/jobs/#", name=name)
    trainee = wake(harness, "trainee")
    publish(harness, "jobs/pay", 0, 1, 2)
    publish(harness, "jobs/new", 3)
    assert numbers(trainee.drain()) == [3], "the others don't wait for the absent member"
    harness.advance(1.1)
    harness.advance(1.1)
    getattr(harness, stop)()
    wake(harness, "trainee").drain()
    assert numbers(wake(harness, "clerk").drain()) == [0, 1, 2]


def test_a_group_starts_at_replay_from_and_later_members_do_not_move_it(harness):
    publish(harness, "dev/cmd", 0, 1, 2)
    for name, expected in (("first", [0, 1, 2]), ("second", [])):
        member = wake(harness, name)
        assert member.subscribe(("$share/g/dev/cmd", 1), user_property=EARLIEST) == [1]
        assert numbers(member.drain()) == expected


def test_replay_from_needs_permission_to_replay_also_in_a_group(harness):
    allow_all_but(harness, b"#", permission=Permission.REPLAY)
    assert wake(harness).subscribe(("$share/g/dev/cmd", 1), user_property=EARLIEST) == [0x87]


@pytest.mark.slow
@with_each_stop
def test_a_member_of_a_group_gets_offsets(harness, stop):
    subscribe_and_sleep(harness, "$share/g/dev/cmd", user_property=WITH_OFFSET)
    publish(harness, "dev/cmd", 0, 1)
    getattr(harness, stop)()
    assert [dict(message.all("user_property")).get("offset") for message in wake(harness).drain()] == ["0", "1"]


def test_a_group_ends_at_replay_until(harness):
    publish(harness, "dev/cmd", 0, 1, 2, 3)
    member = wake(harness)
    assert member.subscribe(("$share/g/dev/cmd", 1), user_property=[EARLIEST, ("replay-until", "2")]) == [1]
    assert numbers(member.drain()) == [0, 1]


def test_a_group_keeps_to_replay_rate(harness):
    publish(harness, "dev/cmd", *range(40))
    member = wake(harness)
    assert member.subscribe(("$share/g/dev/cmd", 0), user_property=[EARLIEST, ("replay-rate", "10/s")]) == [0]
    for _ in range(20):
        harness.advance(0.1)
    assert 18 <= len(member.messages()) <= 22


# Options and limits.


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("topic", ["dev/cmd", "own/1"])
@pytest.mark.parametrize("is_online", [True, False])
def test_a_replay_may_end_in_the_future(harness, stop, topic, is_online):
    subscribe_and_sleep(harness, "$end/#")
    subscribe_and_sleep(harness, topic, user_property=("replay-until", f"@{harness.clock.now_ms() + 10_000}"))
    getattr(harness, stop)()
    device = wake(harness) if is_online else None
    publish(harness, topic, 0)
    harness.advance(11)
    publish(harness, topic, 1)
    got = (device or wake(harness)).drain()
    assert numbers(got) == [0]
    assert got[-1].topic.startswith("$end/")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("connection", "topic_filter", "qos", "options"),
    [
        ({"topic_alias_maximum": 10}, "dev/cmd", 1, []),
        ({}, "dev/cmd", 2, []),
        ({}, "dev/cmd", 1, [WITH_OFFSET]),
        ({}, "$log/latest/+/dev/cmd", 1, []),
        ({}, "$share/g/dev/cmd", 2, []),
    ],
    ids=["aliases", "QoS 2", "offsets", "$log", "group"],
)
def test_the_limit_for_catching_up_does_not_slow_live_messages(harness, connection, topic_filter, qos, options):
    configure(harness, catchup_bytes=Rate(2048, 1))
    device = wake(harness, **connection)
    device.subscribe((topic_filter, qos), user_property=options)
    publish(harness, "dev/cmd", *["x" * 1000] * 30, qos=2)
    assert len(device.drain()) == 30


@pytest.mark.slow
@with_each_stop
def test_the_limit_for_catching_up_applies_to_missed_messages(harness, stop):
    configure(harness, catchup_bytes=Rate(2048, 1))
    subscribe_and_sleep(harness, "dev/cmd")
    publish(harness, "dev/cmd", *["x" * 1000] * 30)
    getattr(harness, stop)()
    device = wake(harness)
    at_once = len(device.drain())
    for _ in range(40):
        harness.advance(0.5)
    assert at_once < 10
    assert at_once + len(device.drain()) == 30


@pytest.mark.parametrize("request_filter", ["$fetch/0/dev/cmd", "$range/dev/cmd"])
def test_a_reply_that_is_larger_than_the_client_accepts_is_refused(harness, request_filter):
    """5.0 [MQTT-3.1.2-24]"""
    publish(harness, "dev/cmd", "x" * 5000)
    device = wake(harness, maximum_packet_size=80)
    (code,) = device.subscribe((request_filter, 0))
    assert device.messages() == []
    assert code >= 0x80


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("setup", [{"cache_bytes": 0}, {"ticks": True}, {"cache_bytes": 0, "ticks": True}], ids=str)
@pytest.mark.parametrize("stop", ["restart", "crash"])
def test_a_reader_of_several_logs_gets_on_without_a_cache_and_with_short_turns(setup, stop):
    repeat(
        {**setup, "max_inflight": 10, "MAX_READS": 1},
        ("begin", "archive", 5),
        ("subscribe", "archive", "fleet/#", 1),
        ("drop", "archive"),
        ("publish", ["fleet/2/cmd", "fleet/1/temp", "fleet/0/set"], 1, 35),
        ("settle",),
        (stop,),
        ("connect", "archive"),
        ("settle",),
        ("balance",),
    )
