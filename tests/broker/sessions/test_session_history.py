"""`highway sessions show` prints what happened to a session, and the broker's log has the same sentences."""

import dataclasses
from pathlib import Path

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.operations import administration
from highway.broker.sessions.history import MAX_EVENTS
from highway.errors import HighwayError
from tests.broker.harness import BrokerHarness
from tests.harness import packets


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, max_idle_sessions_per_user=1)


def history(harness: BrokerHarness, client_id: str = "c") -> list[str]:
    shown = administration.session_detail(harness.broker.sessions[client_id])["history"]
    return [event["event"] for event in shown]


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    found = [record.getMessage() for record in caplog.records if record.levelname != "DEBUG"]
    caplog.clear()
    return found


@pytest.mark.parametrize("away_s", [13, 60], ids=["the client returns first", "the broker looks for expired sessions"])
def test_a_new_session_says_that_the_one_before_expired(
    harness: BrokerHarness, caplog: pytest.LogCaptureFixture, away_s: int
) -> None:
    caplog.set_level("DEBUG")
    harness.connect5("c", session_expiry_interval=2).drop()
    assert history(harness) == ["session begun"]
    harness.advance(away_s)
    harness.connect5("c", clean_start=False, session_expiry_interval=2)
    assert lines(caplog) == ["session ended: it had expired"]
    assert harness.broker.core.counters.clients_expired == 1
    assert history(harness) == ["session ended: it had expired", "session begun"]


def test_a_new_session_says_that_a_clean_start_ended_the_one_before(
    harness: BrokerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    harness.connect("c", clean=False).drop()
    harness.connect("c").drop()
    assert lines(caplog) == ["session ended: a clean start from harness"]
    harness.connect("c", clean=False)
    assert lines(caplog) == []
    assert history(harness) == [
        "session ended: a clean start from harness",
        "session ended: it lasted only as long as its connection",
        "session begun",
    ]


def test_a_session_shows_when_it_was_taken_over_and_how_often(
    harness: BrokerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    for port in range(1, 4):
        harness.connect("c", clean=False).link.peer = f"10.0.0.8:{port}"
    harness.connect("c", clean=False)
    taken_over = "session taken over by a new connection from harness; the one before was from 10.0.0.8"
    assert lines(caplog) == [taken_over] * 3
    harness.advance(5)
    event = administration.session_detail(harness.broker.sessions["c"])["history"][-1]
    assert event == {"when_ms": harness.clock.now_ms() - 5000, "event": taken_over, "count": 3}


def test_a_session_shows_what_an_operator_did(harness: BrokerHarness) -> None:
    harness.connect("c", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    administration.reset_session(harness.broker, "c", "latest", lambda _: None)
    harness.settle()
    assert history(harness) == ["session begun", "session moved to 'latest' by an operator"]
    administration.drop_session(harness.broker, "c")
    harness.connect("c", clean=False)
    assert history(harness)[1:] == ["session ended: an operator deleted it", "session begun"]


def test_a_session_shows_refused_filters(harness: BrokerHarness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    rules = (AclRule(False, frozenset({Permission.SUBSCRIBE}), b"secret/#"), AclRule(True, frozenset(Permission), b"#"))
    harness.settings = dataclasses.replace(harness.settings, acl=rules)
    harness.restart()
    caplog.clear()
    peer = harness.connect("c", clean=False)
    peer.send(packets.subscribe(1, ("secret/a", 1), ("secret/b", 1), ("open", 1), ("secret/c", 1)))
    refused = "subscription to 'secret/a' refused: no right to subscribe 'secret/a'"
    assert lines(caplog) == [f"{refused}; 2 more filters refused"]
    peer.send(packets.subscribe(1, ("secret/a", 1)))
    assert history(harness) == ["session begun", f"{refused}; 2 more filters refused", refused]


def test_the_end_of_the_last_session_is_shown_while_there_is_none(harness: BrokerHarness) -> None:
    harness.connect5("c", session_expiry_interval=2).drop()
    harness.advance(60)
    with pytest.raises(HighwayError, match=r"there is no session of client 'c'; \S+Z session ended: it had expired$"):
        administration.session_of(harness.broker, "c")


@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_the_history_of_a_session_is_bounded_and_survives_a_restart(harness: BrokerHarness, stop: str) -> None:
    peer = harness.connect("c", clean=False)
    for number in range(2 * MAX_EVENTS):
        peer.send(packets.subscribe(1, (f"$replay/{number}x/t", 1)))
    before = administration.session_detail(harness.broker.sessions["c"])["history"]
    assert len(before) == MAX_EVENTS
    assert before[0]["event"] == "session begun"
    assert f"{2 * MAX_EVENTS - 1}x" in before[-1]["event"]
    harness.advance(1)
    getattr(harness, stop)()
    assert administration.session_detail(harness.broker.sessions["c"])["history"] == before
