"""Delayed retained messages, empty groups and expiring sessions across a restart."""

from dataclasses import replace
from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.steps import retain
from tests.harness import packets

DAY = 86_400.0


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    entries = ((b"late/#", "late", Durability.BALANCED), (b"#", "other", Durability.BALANCED))
    return BrokerHarness(tmp_path, entries, delays={"late": 30_000}, session_expiry_ms=3_600_000)


def retained(harness: BrokerHarness, topic_filter: str) -> list[bytes]:
    peer = harness.connect("look").send(packets.subscribe(1, (topic_filter, 0)))
    return [message.payload for message in peer.messages() if message.retain]


def keys(harness: BrokerHarness, prefix: bytes) -> list[bytes]:
    return [key for key, _ in harness.storage.meta.items(prefix)]


@pytest.mark.parametrize("restart", ["restart", "kill"])
def test_a_delayed_retained_message_survives_a_restart(harness: BrokerHarness, restart: str) -> None:
    retain(harness, "late/t", b"old")
    harness.advance(40.0)
    retain(harness, "late/t", b"new")
    retain(harness, "late/gone", b"x")
    harness.advance(10.0)
    getattr(harness, restart)()
    assert retained(harness, "late/#") == [b"old"], "the new message is still delayed"
    retain(harness, "late/gone", b"")
    harness.advance(25.0)
    assert sorted(retained(harness, "late/#")) == [b"new", b"x"]
    harness.advance(15.0)
    assert retained(harness, "late/#") == [b"new"]
    assert keys(harness, b"d/") == []
    getattr(harness, restart)()
    assert retained(harness, "late/#") == [b"new"]


def test_a_retained_message_whose_delay_ended_during_a_stop_is_available(harness: BrokerHarness) -> None:
    retain(harness, "late/t", b"new")
    harness.clock.advance(60.0)
    harness.kill()
    harness.advance(1.0)
    assert retained(harness, "late/#") == [b"new"]
    assert keys(harness, b"d/") == []


def test_a_retained_message_keeps_its_delay_if_its_log_loses_it(harness: BrokerHarness) -> None:
    retain(harness, "late/t", b"new")
    harness.settings = replace(
        harness.settings, entries=tuple(replace(entry, delay_ms=0) for entry in harness.settings.entries)
    )
    harness.restart()
    assert retained(harness, "late/#") == []
    harness.advance(60.0)
    assert retained(harness, "late/#") == [b"new"]
    assert keys(harness, b"d/") == []


def test_a_group_whose_members_ended_with_the_broker_leaves_no_stored_state(harness: BrokerHarness) -> None:
    harness.connect("m").send(packets.subscribe(1, ("$share/g/a/#", 1)))
    harness.connect("s", clean=False).send(packets.subscribe(1, ("$share/stays/a/#", 1)))
    retain(harness, "a/t", b"1")
    harness.advance(2.0)
    assert {key[2:].split(b"\0")[0] for key in keys(harness, b"g/")} == {b"$share/g/a/#", b"$share/stays/a/#"}
    harness.kill()
    harness.advance(2.0)
    assert {key[2:].split(b"\0")[0] for key in keys(harness, b"g/")} == {b"$share/stays/a/#"}


def test_a_jump_of_the_clock_expires_no_session(harness: BrokerHarness) -> None:
    harness.connect("s", clean=False).send(packets.subscribe(1, ("a/#", 1))).drop()
    harness.clock.step(400 * DAY)
    harness.advance(60.0)
    assert "s" in harness.broker.sessions
    harness.clock.step(-400 * DAY)  # the clock is corrected
    harness.advance(700.0)
    assert "s" in harness.broker.sessions
    harness.advance(3600.0)
    assert "s" not in harness.broker.sessions, "an hour has passed"


def test_a_start_after_a_long_stop_expires_sessions_only_later(harness: BrokerHarness) -> None:
    harness.connect("s", clean=False).send(packets.subscribe(1, ("a/#", 1))).drop()
    harness.clock.advance(3 * DAY)
    harness.kill()
    harness.advance(60.0)
    assert "s" in harness.broker.sessions
    harness.advance(3600.0)
    assert "s" not in harness.broker.sessions
