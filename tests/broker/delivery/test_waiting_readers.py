"""A reader that waits for its permissions, a notice, a timer or a stopped log loses nothing, and holds up no other."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import Permission
from highway.broker.sessions.session import Session
from highway.errors import StorageError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import (
    EARLIEST,
    ENTRIES,
    RETENTION_S,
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


@pytest.fixture
def harness(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"news", "news", Durability.FAST), *ENTRIES), per_topic={"own": 10})
    harness.logs = [replace(log, retention_ms=RETENTION_S * 1000) for log in harness.logs]
    harness.restart()
    return harness


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("repetitions", [1, 2])
def test_history_needs_permission_to_replay_also_after_a_subscribe_without_options(harness, stop, repetitions):
    allow_all_but(harness, b"plant/secret", permission=Permission.REPLAY)
    publish(harness, "plant/open", 1, 2, qos=2)
    publish(harness, "plant/secret", 3, qos=2)
    device = wake(harness, receive_maximum=1)
    device.subscribe(("plant/#", 2), user_property=[EARLIEST])
    publish(harness, "plant/secret", 4, qos=2)
    for _ in range(repetitions):
        device.subscribe(("plant/#", 2))
    getattr(harness, stop)()
    assert numbers(wake(harness).drain()) == [1, 2, 4]


@pytest.mark.slow
@with_each_stop
def test_a_paused_subscription_is_told_that_its_log_was_removed(harness, stop):
    device = wake(harness)
    device.subscribe(("own/a", 1), ("$gap/#", 1))
    allow_all_but(harness, b"own/a")
    publish(harness, "own/a", 1, 2)
    device.drop()
    expire_all(harness, 20)
    assert "own/own/a" not in harness.storage.logs
    getattr(harness, stop)()
    device = wake(harness)
    assert device.drain() == []
    publish(harness, "own/a", 3)
    configure(harness, acl=None)
    notice, message = device.drain()
    assert (notice.topic, gaps([notice]), message.payload) == ("$gap/own/own/a", {(0, 1)}, b"3")


@pytest.mark.slow
@pytest.mark.parametrize("turns", range(5))
def test_a_group_goes_on_if_a_live_message_takes_the_notice_that_it_waited_for(harness, turns):
    worker, office = harness.connect5("worker", receive_maximum=1), harness.connect("office")
    worker.subscribe(("$share/g/dev/cmd", 1), ("news", 0), ("$gap/#", 0))
    publish(harness, "dev/cmd", 1, 2)
    expire_all(harness)
    publish(harness, "dev/cmd", 3)
    worker.feed(worker.codec.ack(0x40, worker.message().packet_id))
    for _ in range(turns):
        harness.scheduler.turn()
    office.send(packets.publish("news", b"4"))
    assert sorted(numbers(worker.drain())) == [3, 4]


def test_a_slow_replay_with_an_end_in_the_future_piles_up_no_timers(harness):
    publish(harness, "plant", *range(60), qos=0)
    device = wake(harness)
    device.subscribe(
        ("plant", 0),
        user_property=[EARLIEST, ("replay-rate", "10/s"), ("replay-until", f"@{harness.clock.now_ms() + 3_600_000}")],
    )
    for _ in range(50):
        harness.advance(0.1)
    assert len(device.messages()) > 40
    timers = [timer for timer in harness.scheduler.timers if device.client.recipient in timer.args]
    assert sum(not timer.cancelled for timer in timers) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_unacknowledged", [True, False])
def test_a_stopped_log_holds_up_no_message_of_other_logs(harness, is_unacknowledged):
    publish(harness, "dev/mode", 5, retain=True)
    subscribe_and_sleep(harness, "dev/#")
    publish(harness, "dev/cmd", 1, 2)
    if is_unacknowledged:
        wake(harness).drop()
    publish(harness, "dev/cmd", 3)
    publish(harness, "dev/set", 4)
    harness.restart()
    log = harness.storage.logs["commands"]
    log.fault = log.faults.reading = StorageError("log commands is stopped")
    device = wake(harness)
    assert numbers(device.drain()) == [4]
    device.subscribe(("dev/#", 1))
    assert numbers(device.drain()) == [5]
    harness.advance(1.5)
    log.fault = log.faults.reading = None
    publish(harness, "dev/cmd", 6)
    harness.advance(1.5)
    assert numbers(device.drain()) == [1, 2, 3, 6]


@pytest.mark.interpreted("plants a fault in compiled code")
def test_an_error_in_storing_one_session_holds_up_no_qos_2_message_of_another(harness, monkeypatch):
    broken, healthy = wake(harness, "broken"), wake(harness, "healthy")
    for device in (broken, healthy):
        device.subscribe(("dev/cmd", 2))
    progress_puts = Session.progress_puts

    def failing(session):
        if session.client_id == "broken" and not broken.link.closed:
            raise RuntimeError("a simulated internal error")
        return progress_puts(session)

    monkeypatch.setattr(Session, "progress_puts", failing)
    publish(harness, "dev/cmd", 1, qos=2)
    assert numbers(healthy.drain()) == [1]
    assert (broken.link.closed, broken.messages()) == (True, [])
    assert numbers(wake(harness, "broken").drain()) == [1]


def test_a_paused_subscription_is_told_of_its_loss_in_a_log_that_its_topic_has_left(harness):
    device = wake(harness)
    device.subscribe(("dev/cmd", 1), ("$gap/#", 1))
    allow_all_but(harness, b"dev/cmd")
    publish(harness, "dev/cmd", 1, 2)
    configure(harness, entries=tuple(entry for entry in harness.settings.entries if entry.log != "commands"))
    expire_all(harness)
    harness.restart()
    configure(harness, acl=None)
    assert gaps(wake(harness).drain()) == {(0, 1)}
