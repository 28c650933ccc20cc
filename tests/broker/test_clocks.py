"""Delays, expiry, replays and retention use elapsed time, even while the wall clock is wrong or corrected."""

from pathlib import Path
from typing import Any

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5
from tests.harness.clock import ManualClock

HOUR = 3600.0
DAY = 24 * HOUR
FAR_AHEAD = 400 * DAY
SINCE_1970 = -1_790_000_000 + 60.0  # sets the manual clock to one minute after 1970 began


class Scenario:
    """A broker whose wall clock is wrong by `error` seconds until the test calls `correct`."""

    def __init__(self, directory: Path, error: float, when: str) -> None:
        clock = ManualClock()
        self._true_ms = clock.now_ms()
        clock.step(error)
        self._error, self._when = error, when
        entries = ((b"late/#", "late", Durability.SAFE), (b"#", "other", Durability.SAFE))
        self.harness = BrokerHarness(
            directory, entries, clock=clock, delays={"late": 30_000}, session_expiry_ms=int(HOUR * 1000)
        )

    def true_ms(self) -> int:
        """Return the time that a correct clock would show."""
        return self._true_ms + round(self.harness.clock.monotonic() * 1000)

    def correct(self) -> None:
        """Correct the wall clock: while the broker runs, while it is stopped, or after it was killed."""
        if self._when == "while it runs":
            self.harness.clock.step(-self._error)
            self.harness.settle()
            return
        start, self.harness.start = self.harness.start, lambda: None  # type: ignore[method-assign]
        (self.harness.restart if self._when == "while it is stopped" else self.harness.kill)()
        self.harness.clock.step(-self._error)
        self.harness.start = start  # type: ignore[method-assign]
        start()

    def restart(self) -> None:
        """Restart the broker, which must remember the correction."""
        self.harness.restart()

    def publish(self, topic: str, payload: bytes, **values: Any) -> None:
        self.harness.connect5("p").send(packets5.publish(topic, payload, qos=1, packet_id=1, **values)).drop()

    def read(self, topic_filter: str) -> list[bytes]:
        """Return the payloads that a new subscription receives at once."""
        peer = self.harness.connect("look").send(packets.subscribe(1, (topic_filter, 0)))
        return [message.payload for message in peer.messages()]


# The clocks whose dates are corrected. A later run doesn't move those of a first run that was merely ahead.
REDATED = [
    *((error, "while it runs") for error in (FAR_AHEAD, 5 * HOUR, -5 * HOUR, SINCE_1970)),
    (SINCE_1970, "while it is stopped"),
]
# A clock that was hours behind until the stop looks exactly like a long stop, so that case is missing.
AHEAD = [(FAR_AHEAD, "while it is stopped"), (5 * HOUR, "while it is stopped"), (FAR_AHEAD, "after a kill")]


def _name(param: tuple[float, str]) -> str:
    return f"{param[0] / HOUR:+.0f} h, corrected {param[1]}"


@pytest.fixture(params=REDATED + AHEAD, ids=_name)
def scenario(request: pytest.FixtureRequest, tmp_path: Path) -> Scenario:
    return Scenario(tmp_path, *request.param)


with_corrected_dates = pytest.mark.parametrize("scenario", REDATED, ids=_name, indirect=True)


@pytest.mark.slow
def test_a_delay_uses_elapsed_time(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.connect("s", clean=False).send(packets.subscribe(1, ("late/#", 0)))
    scenario.publish("late/t", b"before")
    harness.advance(10.0)
    scenario.correct()
    subscriber = harness.connect("s", clean=False)
    scenario.publish("late/t", b"after")
    harness.advance(15.0)
    assert subscriber.payloads() == []
    for _ in range(7):
        harness.advance(1.0)
    assert subscriber.payloads() == [b"before"]
    harness.advance(3.0)
    assert subscriber.payloads() == []
    for _ in range(7):
        harness.advance(1.0)
    assert subscriber.payloads() == [b"after"]


@pytest.mark.slow
def test_delayed_messages_come_after_an_internal_error(scenario, monkeypatch, task_failures):
    harness = scenario.harness
    subscriber = harness.connect("s", clean=False)
    subscriber.send(packets.subscribe(1, ("late/#", 0)))
    with monkeypatch.context() as planted:
        planted.setattr("highway.broker.logs.delayed_feed.DelayedFeed._find_due", None)
        scenario.publish("late/t", b"1")
        harness.advance(2.0)
    assert {name for name, _ in task_failures} == {"delayed messages"}
    task_failures.clear()
    for _ in range(35):
        harness.advance(1.0)
    assert subscriber.payloads() == [b"1"]


@pytest.mark.slow
def test_message_expiry_uses_elapsed_time(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.connect5("s", clean_start=False, session_expiry_interval=3600).subscribe(("t/#", 1))
    harness.broker.clients["s"].connection_lost()
    scenario.publish("t/a", b"expires", retain=True, message_expiry_interval=60)
    scenario.publish("t/b", b"lives", retain=True, message_expiry_interval=600)
    harness.advance(40.0)
    scenario.correct()
    assert scenario.read("t/#") == [b"expires", b"lives"]
    harness.advance(30.0)
    assert scenario.read("t/#") == [b"lives"]
    peer = harness.connect5("s", clean_start=False, session_expiry_interval=3600)
    message = peer.message()
    assert (message.payload, message.all("message_expiry_interval")) == (b"lives", [530])


@pytest.mark.slow
def test_session_expiry_uses_elapsed_time(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    harness.advance(0.5 * HOUR)
    scenario.correct()
    for _ in range(25):
        harness.advance(60.0)
    assert "s" in harness.broker.sessions
    for _ in range(10):
        harness.advance(60.0)
    assert "s" not in harness.broker.sessions


@pytest.mark.slow
@with_corrected_dates
def test_a_replay_of_the_last_hour_begins_an_hour_ago(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("t", b"old")
    harness.advance(HOUR)
    scenario.publish("t", b"recent")
    harness.advance(60.0)
    scenario.correct()
    scenario.publish("t", b"new")
    assert scenario.read("$replay/1h/t") == [b"recent", b"new"]
    assert scenario.read("$replay/30s/t") == [b"new"]
    scenario.restart()
    assert scenario.read("$replay/1h/t") == [b"recent", b"new"]


@pytest.mark.slow
@with_corrected_dates
def test_a_replay_from_a_time_starts_where_a_correct_clock_says(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("t", b"1")
    harness.advance(60.0)
    second_ms = scenario.true_ms()
    scenario.publish("t", b"2")
    scenario.correct()
    harness.advance(60.0)
    third_ms = scenario.true_ms()
    scenario.publish("t", b"3")
    for _ in range(2):
        assert scenario.read(f"$replay/@{second_ms}/t") == [b"2", b"3"]
        assert scenario.read(f"$replay/@{third_ms}/t") == [b"3"]
        assert scenario.read(f"$replay/@{third_ms + 1}/t") == []
        harness.connect5("r").subscribe(("t", 0))
        scenario.restart()


@pytest.mark.slow
@with_corrected_dates
def test_messages_have_the_timestamp_of_a_correct_clock(scenario: Scenario) -> None:
    harness = scenario.harness
    published_ms = scenario.true_ms()
    scenario.publish("t", b"1")
    scenario.correct()
    harness.advance(30.0)
    reader = harness.connect5("r")
    reader.subscribe(("$replay/earliest/t", 0), user_property=[("with-offset", "1")])
    assert dict(reader.message().all("user_property"))["timestamp"] == str(published_ms)


@pytest.mark.parametrize("error", [FAR_AHEAD, 5 * HOUR, -5 * HOUR, SINCE_1970])
def test_a_short_error_of_the_clock_has_no_effect(tmp_path: Path, error: float) -> None:
    scenario = Scenario(tmp_path, 0.0, "while it runs")
    harness = scenario.harness
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    scenario.publish("t", b"1", message_expiry_interval=60)
    published_ms = scenario.true_ms()
    harness.clock.step(error)
    harness.advance(10.0)
    scenario.publish("t", b"2", message_expiry_interval=60)
    assert scenario.read("$replay/5s/t") == [b"2"]
    harness.clock.step(-error)
    harness.advance(10.0)
    assert scenario.read(f"$replay/@{published_ms + 1}/t") == [b"2"]
    assert harness.connect("s", clean=False).payloads() == [b"1", b"2"]


def test_commit_times_never_go_below_a_time_that_only_the_stored_state_has(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    harness.advance(600.0)
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1)))
    begun_ms = harness.storage.time.now_ms()
    harness.clock.step(-HOUR)
    harness.kill()
    assert harness.storage.time.now_ms() > begun_ms


def test_the_time_for_which_a_broker_was_idle_is_no_stop_after_a_power_cut(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    harness.advance(3 * DAY)
    harness.reboot()
    assert not harness.storage.time.doubt


def test_a_run_that_is_killed_at_once_leaves_no_trace_of_its_clock(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, session_expiry_ms=int(HOUR * 1000))
    harness.connect("s", clean=False).drop()
    harness.clock.step(FAR_AHEAD)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness, "settle", lambda: None)  # the checkpoint is written, but not the journal
        harness.kill()
    harness.clock.step(-FAR_AHEAD)
    harness.kill()
    assert not harness.storage.time.doubt
    assert harness.broker.sessions.find("s") is not None


def _weekend(harness: BrokerHarness) -> None:
    """Switch the machine off for 63 hours. Its clock stays right, but nothing confirms that."""
    harness.clock.step(63 * HOUR)
    harness.kill()
    assert harness.storage.time.doubt


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("topic_filter", ["t/#", "$share/doors/t/#"])
def test_in_doubt_no_client_gets_what_has_expired_by_the_older_age(
    tmp_path: Path, topic_filter: str, restarts: int
) -> None:
    harness = BrokerHarness(tmp_path)
    session = {"clean_start": False, "session_expiry_interval": 3600}
    door = harness.connect5("door", **session)
    door.subscribe((topic_filter, 1))
    door.drop()
    for topic, expiry_s in (("t/open", 300), ("t/setting", 64 * 3600)):
        message = packets5.publish(topic, b"1", qos=1, packet_id=1, retain=True, message_expiry_interval=expiry_s)
        harness.connect5("app").send(message).drop()
    harness.restart()
    _weekend(harness)
    for _ in range(restarts):
        harness.restart()
    readers = [harness.connect5("door", **session)]  # the session goes by the younger age
    for other_filter in ("t/#", "$replay/earliest/t/#"):
        readers.append(harness.connect5(other_filter))
        readers[-1].subscribe((other_filter, 0))
    for reader in readers:
        assert [message.all("message_expiry_interval") for message in reader.messages()] == [[3600]]


def test_in_doubt_nothing_is_deleted_or_shown_early_by_the_older_age(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, 0.0, "while it runs")
    harness = scenario.harness
    scenario.publish("t", b"state", retain=True, message_expiry_interval=300)
    scenario.publish("late/t", b"delayed")
    _weekend(harness)
    harness.advance(20.0)
    assert scenario.read("t") == scenario.read("$replay/earliest/late/t") == []
    harness.clock.step(-63 * HOUR)  # the clock was wrong after all
    assert scenario.read("t") == [b"state"]


def test_the_messages_before_and_after_a_step_of_a_believed_clock_have_its_dates(tmp_path: Path) -> None:
    scenario = Scenario(tmp_path, 0.0, "while it runs")
    harness, dates = scenario.harness, []
    for step_s in (0.0, 14 * HOUR):
        harness.advance(DAY)
        harness.clock.step(step_s)
        scenario.publish("t", b"1")
        dates.append(str(harness.clock.now_ms()))
    for _ in range(2):
        reader = harness.connect5("r")
        reader.subscribe(("$replay/earliest/t", 0), user_property=[("with-offset", "1")])
        assert [dict(message.all("user_property"))["timestamp"] for message in reader.messages()] == dates
        harness.restart()
