"""After a restart, a device that is back under a new client id isn't declared dead, and hides no other device."""

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.publishing.left_wills import LeftWills
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.authenticator import EveryoneAuthenticator

WILL = ("state", b"offline", 1, True)
GRACE_S = 30
DISCONNECT = b"\xe0\0"


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),))


@pytest.fixture(params=["restart", "kill"])
def stop(request, harness):
    return getattr(harness, request.param)


def connect(harness, client_id, will=WILL, **options):
    client = harness.unsettled(packets.connect(client_id, will=will, **options))
    harness.settle()
    return client


def wills_after_grace(harness):
    harness.advance(GRACE_S + 1)
    return len(harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/#", 0))).payloads())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "dead"),
    [("a", "x", 0), ("a", "", 1), ("ab", "x", 1), ("ab", "xy", 0), ("ab", "a", 1), ("ab", "xa", 0), ("abc", "bx", 1)],
)
def test_each_connection_cancels_one_will(harness, stop, before, after, dead):
    for client_id in before:
        connect(harness, client_id)
    stop()
    for client_id in after:
        connect(harness, client_id)
    assert wills_after_grace(harness) == dead
    assert sorted(key[2:].decode() for key, _ in harness.storage.meta.items(b"w/")) == sorted(after)


@pytest.mark.slow
@pytest.mark.parametrize(
    "will",
    [None, ("other", b"offline", 1, True), ("state", b"gone", 1, True), (*WILL[:2], 0, True), (*WILL[:3], False)],
)
def test_a_different_will_cancels_nothing(harness, stop, will):
    connect(harness, "a")
    stop()
    connect(harness, "x", will)
    assert wills_after_grace(harness) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("identity", "dead"),
    [(Identity("hub", "hub"), 0), (Identity("guest", "guest"), 1), (Identity("hub"), 1), (Identity(), 1)],
)
def test_only_the_same_user_cancels_a_will(harness, stop, monkeypatch, identity, dead):
    users = {"a": Identity("hub", "hub"), "x": identity, "reader": Identity()}
    monkeypatch.setattr(EveryoneAuthenticator, "authenticate", lambda _, login, done: done(users[login.client_id]))
    connect(harness, "a")
    stop()
    connect(harness, "x")
    assert wills_after_grace(harness) == dead


def test_a_client_that_has_left_again_cancels_nothing(harness, stop):
    connect(harness, "a")
    stop()
    connect(harness, "x").send(DISCONNECT)
    connect(harness, "y").drop()
    assert wills_after_grace(harness) == 2  # those of a and y


@pytest.mark.slow
@pytest.mark.parametrize(("client_id", "clean"), [("a", True), ("x", True), ("x", False)])
def test_a_client_that_connects_twice_counts_once(harness, stop, client_id, clean):
    connect(harness, "a")
    connect(harness, "b")
    stop()
    connect(harness, client_id, clean=clean).send(DISCONNECT)
    connect(harness, client_id, clean=clean)
    assert wills_after_grace(harness) == 1


def test_a_twin_that_slept_through_the_restart_cancels_nothing(harness, stop):
    connect(harness, "sleeper", clean=False).send(DISCONNECT)
    connect(harness, "a")
    stop()
    connect(harness, "sleeper", clean=False)
    assert wills_after_grace(harness) == 1


def test_a_second_restart_within_the_grace_period_declares_nobody_dead(harness, stop):
    connect(harness, "a")
    stop()
    connect(harness, "x")
    harness.restart()
    connect(harness, "y")
    assert wills_after_grace(harness) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("is_left", "dead"), [(True, 0), (False, 1)])
def test_a_delayed_will_is_dropped_only_if_a_stop_has_left_it(harness, stop, is_left, dead):
    options = {"will": WILL, "will_properties": {"will_delay_interval": 10}}
    client = harness.connect5("a", **options)
    stop() if is_left else client.drop()
    harness.connect5("x", **options)
    assert wills_after_grace(harness) == dead


def test_a_successor_that_reconnects_replaces_no_second_will():
    left = LeftWills()
    left.add("a", b"signature")
    left.add("b", b"signature")
    left.connected("x", b"signature")
    assert left.take_successor(b"signature") == "x"
    left.remove("a")
    left.connected("x", b"signature")
    assert left.take_successor(b"signature") is None


# Runs that end before a will is due.


@pytest.mark.slow
@pytest.mark.parametrize(("returning", "dead"), [("ab", 0), ("a", 1)])
def test_short_runs_leave_one_will_for_each_device(harness, stop, returning, dead):
    for run in range(6):
        for device in returning if run else "ab":
            connect(harness, f"{device}{run}")
        harness.advance(10)
        stop()
        assert len(list(harness.storage.meta.items(b"w/"))) == 2
    for device in returning:
        connect(harness, device)
    assert wills_after_grace(harness) == dead


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "dead"),
    [("successor leaves", 1), ("successor dies", 2), ("client returns", 2), ("both leave", 0)],
)
def test_a_stop_loses_no_will_that_a_successor_has_not_replaced(harness, stop, event, dead):
    connect(harness, "a")
    stop()
    successor = connect(harness, "x")
    if event == "client returns":
        connect(harness, "a")
    elif event == "successor dies":
        successor.drop()
    else:
        if event == "both leave":
            connect(harness, "a").send(DISCONNECT)
        successor.send(DISCONNECT)
    stop()
    assert wills_after_grace(harness) == dead


DELAYED = {"will": WILL, "will_properties": {"will_delay_interval": 100}}


def run_for(harness, seconds):
    """Let the broker run, and return the number of wills that it has ever published."""
    for _ in range(seconds):
        harness.advance(1)
    return len(harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/#", 0))).payloads())


@pytest.mark.slow
@pytest.mark.parametrize("run_s", [10, 39])
def test_a_will_delay_adds_up_over_short_runs(harness, stop, run_s):
    harness.connect5("a", **DELAYED)
    for ran_s in range(run_s, 201, run_s):
        harness.clock.advance(3600)
        stop()
        published = run_for(harness, run_s)
        assert ran_s >= 100 or not published
    assert published == 1


@pytest.mark.slow
@pytest.mark.parametrize("client_ids", ["aaaa", "abcd"])
def test_a_device_that_returns_late_in_each_run_gets_its_whole_delay_again(harness, stop, client_ids):
    for client_id in client_ids:
        stop()
        run_for(harness, 90)
        harness.connect5(client_id, **DELAYED)
    assert run_for(harness, 200) == 0
