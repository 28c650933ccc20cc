"""A group gives out each QoS 2 message once, and pays only for the logs and members that have something to do."""

from dataclasses import replace

import pytest
from hypothesis import given, settings, strategies as st

from highway import broker
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.client_caches import ClientCaches
from highway.broker.delivery.groups.offline_members import OfflineMembers, Principal
from highway.broker.operations import administration
from highway.broker.settings import BrokerSettings
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import configure, wake
from tests.broker.steps import numbers_of
from tests.harness import packets
from tests.harness.depth import scaled
from tests.harness.line_counter import lines_run

SHARE = "$share/g/t/#"
ENTRIES = ((b"t/#", "t", Durability.BALANCED),)
SUBSCRIBE = frozenset([Permission.SUBSCRIBE])


@pytest.fixture(params=[{}, {"t": 10}], ids=["one log", "per topic"])
def harness(tmp_path, request):
    return BrokerHarness(tmp_path, ENTRIES, per_topic=request.param)


def join(harness, name, *, is_persistent=True, qos=2, **properties):
    member = wake(harness, name, **properties) if is_persistent else harness.connect5(name, **properties)
    assert member.subscribe((SHARE, qos)) == [qos]
    return member


def publish(harness, *numbers, qos=2, topic="t/1"):
    burst = [packets.publish(topic, b"%d" % number, qos=qos, packet_id=number + 1) for number in numbers]
    harness.connect("publisher").send(b"".join(burst)).drop()


# QoS 2.


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["kill", "restart"])
@pytest.mark.parametrize("completes", [False, True])
@pytest.mark.parametrize("joins_first", [False, True])
def test_what_a_clean_member_got_goes_to_no_other(harness, stop, completes, joins_first):
    if joins_first:
        join(harness, "stays").drop()
    helper = join(harness, "helper", is_persistent=False)
    harness.advance(2)
    publish(harness, 0, 1)
    assert (numbers_of(helper) if completes else helper.numbers()) == [0, 1]
    if not joins_first:
        join(harness, "stays")
    getattr(harness, stop)()
    publish(harness, 2)
    assert numbers_of(wake(harness, "stays")) == [2]


def test_only_the_qos_1_messages_of_a_clean_member_go_to_another_after_a_crash(harness):
    join(harness, "stays").drop()
    helper = join(harness, "helper", is_persistent=False)
    for number, qos in enumerate([1, 2, 1, 2]):
        publish(harness, number, qos=qos)
    assert helper.numbers() == [0, 1, 2, 3]
    harness.kill()
    assert numbers_of(wake(harness, "stays")) == [0, 2]


def test_a_session_that_stops_being_stored_keeps_its_message(harness):
    join(harness, "stays").drop()
    helper = join(harness, "helper")
    publish(harness, 0, qos=1)
    publish(harness, 1)
    helper.drop()
    assert harness.connect5("helper", clean_start=False).numbers() == [1, 0]  # the group has had the first one back
    harness.kill()
    assert numbers_of(wake(harness, "stays")) == [0]


def give_without_sync(harness):
    harness.connect("publisher").feed(packets.publish("t/1", b"0", qos=2, packet_id=1))
    for _ in range(10):
        if administration.session_summary(harness.broker.sessions["helper"])["inflight"]:
            return
        harness.storage.settle()
        harness.scheduler.turn()
    raise AssertionError("the member got no message")


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "kill", "restart"])
def test_a_message_that_was_never_written_to_a_clean_member_goes_to_another(harness, stop):
    join(harness, "stays").drop()
    helper = join(harness, "helper", is_persistent=False)
    give_without_sync(harness)
    assert not helper.link.written
    if stop != "restart":
        helper.drop()
    getattr(harness, stop)()
    assert numbers_of(wake(harness, "stays")) == [0]


def test_a_group_of_clean_members_does_not_wait_for_the_disk(harness):
    helper = join(harness, "helper", is_persistent=False)
    give_without_sync(harness)
    assert helper.link.written


# Idle logs.


def with_logs(directory, count):
    harness = BrokerHarness(directory / str(count), ENTRIES, per_topic={"t": count}, reconnect_rate=None)
    harness.connect("publisher").send(b"".join(packets.publish(f"t/{number}", b"0") for number in range(count)))
    return harness


def one_message(harness, member):
    publish(harness, 7)
    assert numbers_of(member) == [7]


def checkpoint(harness, member):
    one_message(harness, member)
    assert harness.broker.sessions.groups[SHARE.encode()].checkpoint() is not None


def only_member_returns(harness, member):
    member.drop()
    publish(harness, 7)
    assert numbers_of(wake(harness, "first")) == [7]


def another_comes_and_goes(harness, _):
    join(harness, "second").drop()
    wake(harness, "second").unsubscribe(SHARE)
    join(harness, "third", is_persistent=False).drop()


@pytest.mark.slow
@pytest.mark.interpreted("counts lines")
@pytest.mark.parametrize("options", [{}, {"user_property": [("replay-until", "@9999999999999")]}], ids=["", "until"])
@pytest.mark.parametrize("work", [one_message, checkpoint, only_member_returns, another_comes_and_goes])
def test_idle_logs_cost_nothing(tmp_path, work, options):
    def cost(count):
        harness = with_logs(tmp_path, count)
        member = wake(harness, "first")
        member.subscribe((SHARE, 2), **options)
        harness.advance(2)
        one_message(harness, member)
        return lines_run(lambda: work(harness, member))

    assert cost(300) < cost(5) + 200


@pytest.mark.interpreted("counts lines")
@pytest.mark.slow
def test_an_acknowledgement_costs_the_same_however_many_logs_wait(tmp_path):
    def cost(count):
        harness = with_logs(tmp_path, count)
        member = join(harness, "first", qos=1, receive_maximum=1)
        for number in range(count):
            publish(harness, number, qos=1, topic=f"t/{number}")
        lines = lines_run(lambda: member.send(packets.ack(0x40, member.message().packet_id)))
        assert sorted(numbers_of(member)) == list(range(1, count))
        return lines

    assert cost(300) < cost(5) + 200


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "kill", "restart"])
def test_a_log_that_was_idle_when_the_last_member_left_keeps_its_messages(harness, stop):
    member = join(harness, "first")
    one_message(harness, member)
    member.drop()
    publish(harness, 0, 1)
    harness.advance(2)
    publish(harness, 2)
    getattr(harness, stop)()
    assert numbers_of(wake(harness, "first")) == [0, 1, 2]


# Offline members.


def rule(allow, topic_filter, client=None):
    return AclRule(allow, SUBSCRIBE, topic_filter.encode(), client=client)


def with_absent(directory, count, own_filter):
    """Return a broker whose group has offline members, each with a rule and a message in flight, and one online."""
    harness = BrokerHarness(directory / str(count), ENTRIES, reconnect_rate=None)
    own = [rule(True, own_filter.format(number), f"m{number}") for number in range(count)]
    everything = AclRule(True, frozenset(Permission), b"#")
    configure(harness, acl=(rule(False, "t/+/secret"), *own, rule(True, "t/%c/own"), everything))
    for number in range(count):
        absent = join(harness, f"m{number}")
        publish(harness, 0)
        absent.drop()
    return harness, join(harness, "online")


@pytest.mark.interpreted("counts lines")
@pytest.mark.slow
@pytest.mark.parametrize("own_filter", ["t/m{}/#", "t/#"])
def test_offline_members_and_their_rules_cost_nothing(tmp_path, own_filter):
    def cost(count):
        harness, member = with_absent(tmp_path, count, own_filter)
        publish(harness, 0, topic="t/first/secret")
        harness.advance(2)

        def work():
            for number in range(3):
                publish(harness, 0, topic=f"t/m{number}/secret")
            checkpoint(harness, member)
            wake(harness, "m0").drop()
            publish(harness, 0, topic="t/last/secret")

        # Not the storage's lines: the resend to m0 decodes one batch of the log, which is fuller in the longer log.
        lines = lines_run(work, below=broker.__path__[0])
        assert harness.broker.core.counters.skipped["denied"] == 5
        return lines

    assert cost(300) < cost(5) + 500


def test_a_message_waits_for_the_one_of_many_offline_members_that_may_get_it(tmp_path):
    harness, _ = with_absent(tmp_path, 5, "t/m{}/#")
    publish(harness, 1, topic="t/m3/secret")
    configure(harness, acl=(rule(True, "t/m3/secret", "m3"), *harness.settings.acl))
    publish(harness, 2, topic="t/m3/secret")
    assert numbers_of(wake(harness, "m2")) == [0]
    assert numbers_of(wake(harness, "m3")) == [0, 2]


RULES = st.builds(
    AclRule,
    st.booleans(),
    st.frozensets(st.sampled_from([Permission.SUBSCRIBE, Permission.REPLAY]), min_size=1),
    st.sampled_from([b"#", b"a/#", b"a/b", b"+/b", b"%c/#", b"a/%u", b"%u/%c"]),
    user=st.sampled_from([None, None, "a"]),
    client=st.sampled_from([None, None, "a", "b"]),
    listener=st.sampled_from([None, None, "lan"]),
    anonymous=st.sampled_from([None, None, True, False]),
)
READINGS = st.builds(
    Principal,
    st.sampled_from([None, "a", "b"]),
    st.sampled_from(["a", "b", "c", "a/b"]),
    st.sampled_from([Permission.SUBSCRIBE, Permission.REPLAY]),
    st.sampled_from([None, {}]),
)


@pytest.mark.slow
@settings(max_examples=scaled(300), deadline=None)
@given(st.lists(RULES, max_size=6), st.lists(READINGS, max_size=5), st.integers(0, 5))
def test_the_index_answers_as_if_each_member_was_asked(rules, readings, returning):
    broker_settings, absent = replace(BrokerSettings(), acl=tuple(rules)), OfflineMembers(ClientCaches())
    for number, reading in enumerate(readings):
        absent.add(number, reading)
    for left in (readings, readings[returning:]):
        for topic in (b"a/a", b"a/b", b"b/a", b"b/b", b"c/b"):
            expected = any(broker_settings.may_allow(*reading[:3], topic, reading.claims) for reading in left)
            assert absent.may_get(broker_settings, topic) == expected
        for number in range(returning):
            absent.discard(number)
