"""The sessions of clients that were connected at a power cut."""

import pytest

from highway.broker.connections import all_sessions
from tests.broker.harness import BrokerHarness
from tests.storage.simulated_filesystem import Crash, SimulatedFileSystem

EXPIRY_S = 1000


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path / "data", filesystem=SimulatedFileSystem(tmp_path), long_syncs_ms={"other": 60_000})


def connect(harness, name="device"):
    return harness.connect5(name, clean_start=False, session_expiry_interval=EXPIRY_S).connack.session_present


def wait(harness):
    for _ in range(4):
        harness.advance(0.5)


def run_and_cut(harness, off_s):
    wait(harness)
    harness.filesystem = harness.filesystem.crash(Crash.NOTHING)
    harness.clock.advance(off_s)
    harness.kill()


@pytest.mark.slow
@pytest.mark.parametrize(("runs", "is_present"), [(3, True), (4, False)])
def test_the_expiry_counts_from_the_first_start_after_the_cut(harness, monkeypatch, runs, is_present):
    monkeypatch.setattr(all_sessions, "_STORED_TOGETHER", 2)
    for name in "abcde":
        connect(harness, name)
    run_and_cut(harness, 5 * EXPIRY_S)
    for _ in range(runs):
        run_and_cut(harness, 0.3 * EXPIRY_S)
    assert [connect(harness, name) for name in "abcde"] == [is_present] * 5


@pytest.mark.slow
@pytest.mark.parametrize("returns", ["at once", "after its row was stored", "in a later run"])
def test_a_client_that_has_returned_keeps_its_session_through_the_next_cut(harness, returns):
    connect(harness)
    run_and_cut(harness, 1)
    if returns == "in a later run":
        run_and_cut(harness, 1)
    if returns != "at once":
        wait(harness)
    assert connect(harness)
    run_and_cut(harness, 5 * EXPIRY_S)
    assert connect(harness)


def test_the_last_downtime_ends_no_absent_session_in_the_first_30_seconds(harness):
    harness.connect5("device", clean_start=False, session_expiry_interval=EXPIRY_S).drop()
    harness.broker.close()
    harness.storage.close()
    harness.clock.advance(5 * EXPIRY_S)
    harness.kill()
    harness.advance(29)
    assert "device" in harness.broker.sessions
    harness.advance(31)
    assert "device" not in harness.broker.sessions


def test_an_absent_session_expires_even_if_every_run_is_shorter_than_30_seconds(harness):
    harness.connect5("device", clean_start=False, session_expiry_interval=EXPIRY_S).drop()
    for _ in range(3):
        harness.advance(6)
        harness.broker.close()
        harness.storage.close()
        harness.clock.advance(5 * EXPIRY_S)
        harness.kill()
    assert "device" not in harness.broker.sessions
