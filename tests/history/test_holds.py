"""A lower limit of a history waits until the operator consents."""

import json
import random
import shutil

import pytest

import highway
from highway.errors import ReloadRefusedError
from highway.foundations.stored_keys import HISTORY_LIMITS
from tests.harness import commands
from tests.harness.http import request
from tests.history.edited_site import DAY_S, site  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

ENTRY = {"topic": "room/+", "log": "rooms", "retention": "1h", "history": "10y"}
TYPO = ENTRY | {"history": "1y"}


@pytest.fixture
def old(site):  # noqa: F811
    """A site whose three readings are two years old."""
    site.restart(ENTRY)
    site.publish("room/1", [{"n": number} for number in range(3)])
    site.pass_days(730)
    assert site.get("logs/rooms")["records"] == 0
    return site


def holds(old):
    return [item["text"] for item in old.get("status")["attention"] if "on hold" in item["text"]]


def readings_after(old, days):
    old.pass_days(days)
    return len(old.times())


def test_a_hold_lasts_across_restarts_and_reloads(old):
    old.restart(TYPO)
    (text,) = holds(old)
    assert "(history: 3650d -> 365d)" in text
    assert "would delete the readings that were stored first, about 100% of all" in text
    assert readings_after(old, 3) == 3
    old.restart(TYPO)
    assert not old.diff(TYPO).needs_consent
    old.reload(TYPO | {"sync_interval": "2s", "history_bytes": "1GiB"}, {"topic": "new"})
    old.reload(TYPO)
    assert readings_after(old, 400) == 3
    assert holds(old) == [text]


@pytest.mark.parametrize("how", ["reload", "restart"])
def test_the_old_value_ends_a_hold_and_consent_applies_the_new_one(old, how):
    old.restart(TYPO)
    assert getattr(old, how)(ENTRY) == []
    assert (holds(old), readings_after(old, 30)) == ([], 3)
    old.restart(TYPO)
    assert readings_after(old, 1) == 3
    getattr(old, how)(TYPO, allow_trim=True)
    assert (holds(old), readings_after(old, 0)) == ([], 0)


def test_only_a_still_lower_value_needs_consent(old):
    old.restart(TYPO)
    old.pass_days(5)
    with pytest.raises(ReloadRefusedError):
        old.reload(ENTRY | {"history": "120m"})
    old.restart(ENTRY | {"history": "120m"})
    assert readings_after(old, 5) == 3
    old.reload(TYPO)
    assert readings_after(old, 30) == 3


@pytest.mark.parametrize("how", ["reload", "restart"])
def test_a_value_is_held_only_if_it_deletes_within_seven_days(old, how):
    assert getattr(old, how)(ENTRY | {"history": "738d"}) == [
        "topics.rooms: readings will be deleted sooner (history: 3650d -> 738d)"
    ]
    getattr(old, how)(ENTRY | {"history": "731d"})
    assert readings_after(old, 6) == 3


def test_the_end_of_a_hold_is_a_change_even_if_nothing_is_deleted_yet(old, caplog):
    caplog.set_level("INFO")
    soon = ENTRY | {"history": "733d"}
    old.reload(soon)
    assert not old.diff(soon).changes
    old.reload(soon, allow_trim=True)
    assert "topics.rooms: the hold ends, and the lower limit applies (history: 3650d -> 733d)" in caplog.text


def test_a_smaller_size_is_held(old):
    noise = random.Random(0).randbytes
    for first in 100, 200, 300:
        old.publish("room/1", [{"n": first + number, "noise": noise(10_000).hex()} for number in range(40)])
        old.pass_days(31)
    old.restart(ENTRY)
    assert old.get("logs/rooms")["history_bytes"] > 1_200_000
    with pytest.raises(ReloadRefusedError, match="deletes the readings that were stored first, about 17% of all"):
        old.reload(ENTRY | {"history_bytes": "1MiB"})
    old.restart(ENTRY | {"history_bytes": "1MiB"})
    assert "(history_bytes: 10GiB -> 1MiB)" in holds(old)[0]
    assert "about 17% of all" in holds(old)[0]
    assert readings_after(old, 30) == 123
    old.reload(ENTRY | {"history_bytes": "1MiB"}, allow_trim=True)
    assert readings_after(old, 1) == 100


@pytest.mark.parametrize("entries", [[], [{"topic": "room/+", "log": "rooms"}], [TYPO | {"log": "renamed"}]])
def test_a_history_without_its_key_is_kept_and_its_return_is_held(old, entries):
    old.restart(TYPO)
    old.restart(*entries)
    assert (holds(old), readings_after(old, 30)) == ([], 3)
    old.restart(TYPO)
    assert readings_after(old, 6) == 3


def test_a_restore_keeps_a_hold(old, tmp_path):
    old.restart(TYPO)
    old.stop()
    assert commands.highway("backup", "create", tmp_path / "backup", "--data-dir", old.files.data).code == 0
    shutil.rmtree(old.files.data)
    assert commands.highway("backup", "restore", tmp_path / "backup", old.files.data).code == 0
    old.clock.skipped_s += 30 * DAY_S
    old.restart(TYPO)
    assert readings_after(old, 6) == 3


def test_a_hold_that_was_stored_with_a_timer_never_ends(old):
    old.restart(TYPO)
    key = HISTORY_LIMITS + b"rooms"
    accepted, (limits, percent) = json.loads(old.storage.meta.get(key))
    old.storage.put([(key, json.dumps([accepted, [limits, percent, old.storage.time.now_ms()]]).encode())])
    old.restart(TYPO)
    assert (len(holds(old)), readings_after(old, 30)) == (1, 3)


def test_an_embedded_broker_holds_too(old):
    old.stop()
    with highway.Broker({"topics": [TYPO]}, data_dir=old.files.data):
        assert b"has a lower limit on hold" in request(old.files.data / "admin.sock", "/api/v1/status").body
