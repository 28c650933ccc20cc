"""A limit that would delete stored messages applies only with consent, by a reload and by a start alike."""

# ruff: noqa: F811  the fixture `site`

import json
import random
import shutil

import pytest

from highway.config import last_run
from highway.config.last_run import LAST_GOOD, LAST_RUN, read_last_run
from highway.errors import ReloadRefusedError
from highway.server import reloader
from tests.harness import commands
from tests.history.edited_site import site  # noqa: F401

pytestmark = pytest.mark.slow

ENTRY = {"topic": "camera/#", "log": "camera", "retention": "90d"}
COUNT = 40
EDITS = {
    "topics.camera.retention": ({"retention": "3m"}, {}),
    "topics.camera.retention_bytes": ({"retention_bytes": "1MiB"}, {}),
    "topics.camera.cleanup": ({"cleanup": "compact"}, {}),
    "storage.max_bytes": ({}, {"max_bytes": "1MiB"}),
}


def publish(site):
    noise = random.Random(0).randbytes
    site.publish("camera/door", [noise(50_000).hex() for _ in range(COUNT)])


@pytest.fixture
def full(site):
    """A site with 2 MB of messages that are a day old."""
    site.restart(ENTRY)
    publish(site)
    site.pass_days(1)
    return site


def left_after(site, days):
    site.pass_days(days)
    return site.get("logs/camera")["records"]


def problems(site):
    return [item["text"] for item in site.get("status")["attention"] if item["kind"] == "topics"]


def is_in_force(site, entry, storage):
    """Return whether the limits of an edit apply."""
    if "cleanup" in entry:
        return site.storage.logs["camera"].settings.cleanup == "compact"
    assert entry or storage
    return left_after(site, 1) < COUNT


@pytest.mark.sampled
@pytest.mark.parametrize("key", EDITS)
@pytest.mark.parametrize("how", ["reload", "restart"])
def test_a_limit_is_refused_then_held_and_applies_with_consent(full, key, how):
    entry, storage = EDITS[key]
    with pytest.raises(ReloadRefusedError, match=r"would lose messages: .*run `highway reload --allow-trim`\)"):
        full.reload(ENTRY | entry, storage=storage)
    for _ in range(2):
        full.restart(ENTRY | entry, storage=storage)
        (problem,) = problems(full)
        assert key in problem
        assert "`highway reload --allow-trim`" in problem
        assert not is_in_force(full, entry, storage)
    getattr(full, how)(ENTRY | entry, storage=storage, allow_trim=True)
    assert not problems(full)
    assert is_in_force(full, entry, storage)
    full.restart(ENTRY | entry, storage=storage)
    assert not problems(full)


@pytest.mark.parametrize("key", ["topics.camera.retention_bytes", "storage.max_bytes"])
def test_messages_that_are_in_no_segment_yet_count(site, key):
    entry, storage = EDITS[key]
    slow = {"flush_bytes": "16MiB"}
    site.restart(ENTRY | slow, storage={"checkpoint_interval": "1h"})
    publish(site)
    assert site.storage.logs["camera"].tail.count_records() == COUNT
    with pytest.raises(ReloadRefusedError):
        site.reload(ENTRY | slow | entry, storage={"checkpoint_interval": "1h"} | storage)


@pytest.mark.parametrize("retention", ["3m", "1h"])
def test_old_messages_count_although_their_segment_has_new_ones(site, retention):
    site.restart(ENTRY)
    site.publish("camera/door", [1, 2, 3])
    site.pass_days(0.1)
    site.publish("camera/door", [4])
    with pytest.raises(ReloadRefusedError, match=r"retention deletes 3 messages, offsets 0\.\.2"):
        site.reload(ENTRY | {"retention": retention})
    site.restart(ENTRY | {"retention": retention})
    assert problems(site)
    assert left_after(site, 2) == 4


def test_many_holds_have_a_short_text(site):
    entries = [{"topic": f"t/{number}", "log": f"t{number}"} for number in range(30)]
    site.restart(*entries)
    for entry in entries:
        site.publish(entry["topic"], [1])
    site.pass_days(1)
    site.restart(*(entry | {"retention": "3m"} for entry in entries))
    *named, rest = sorted(problems(site), key=lambda text: "more edits" in text)
    assert len(named) == 20
    assert "and 19 more" in named[0]
    assert "10 more edits are on hold" in rest


def test_a_hold_blocks_no_other_edit_and_ends_with_the_old_value(full):
    typo = ENTRY | {"retention": "3m"}
    full.restart(typo | {"retention_bytes": "1GiB"})
    assert full.storage.logs["camera"].settings.retention_bytes == 2**30, "a harmless limit applies at once"
    (warning,) = full.reload(typo | {"retention_bytes": "2GiB"}, limits={"max_packet": "2MiB"})
    assert "(90d -> 3m)" in warning
    with pytest.raises(ReloadRefusedError):
        full.reload(ENTRY | {"retention": "4m"})
    assert full.reload(ENTRY) == []
    assert (problems(full), left_after(full, 30)) == ([], COUNT)


def test_a_limit_that_deletes_nothing_yet_applies_at_a_start(full):
    full.restart(ENTRY | {"retention": "7d"}, storage={"max_bytes": "1GiB"})
    assert (problems(full), full.storage.max_bytes) == ([], 2**30)
    assert left_after(full, 8) == 0


def test_a_reload_raises_and_removes_the_total_limit(full):
    for value, max_bytes in ("1GiB", 2**30), ("2GiB", 2**31), ("unlimited", None):
        full.reload(ENTRY, storage={"max_bytes": value})
        assert (full.storage.max_bytes, full.reloader.needs_restart) == (max_bytes, [])


def test_without_a_record_of_the_last_run_the_limits_apply(full):
    full.stop()
    for name in LAST_RUN, LAST_GOOD:
        (full.files.data / name).unlink()
    full.restart(ENTRY | {"retention": "3m"})
    assert (problems(full), left_after(full, 0)) == ([], 0)


def test_a_restore_asks_again(full, tmp_path):
    backup, typo = tmp_path / "backup", ENTRY | {"retention": "3m"}
    full.stop()
    assert commands.highway("backup", "create", backup, "--data-dir", full.files.data).code == 0
    full.restart(typo, allow_trim=True)
    assert left_after(full, 0) == 0
    full.stop()
    shutil.rmtree(full.files.data)
    assert commands.highway("backup", "restore", backup, full.files.data).code == 0
    full.restart(typo)
    assert problems(full)
    assert left_after(full, 1) == COUNT


def test_consent_is_recorded_once_the_full_disk_has_space_again(full, monkeypatch):
    def refuse(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(reloader, "RECORD_AGAIN_S", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(last_run, "replace_file", refuse)
        full.reload(ENTRY | {"retention": "3m"}, allow_trim=True)
    full.wait_until(lambda: read_last_run(full.files.data).logs["camera"].retention_ms == 180_000)


def test_the_last_release_can_read_the_record(site):
    site.restart({"topic": "a", "log": "a"}, groups={"workers": {"topic": "a"}})
    assert read_last_run(site.files.data).logs["a"].retention_is_built_in
    assert {len(values) for values in json.loads((site.files.data / LAST_RUN).read_text())["logs"].values()} == {3}


def test_only_a_log_with_messages_needs_consent_for_compaction_or_less_safety(site):
    safe = ENTRY | {"durability": "SAFE"}
    site.restart(safe)
    assert not site.diff(safe | {"cleanup": "compact"}).needs_consent
    assert not site.diff().needs_consent
    site.publish("camera/door", [1])
    assert [change.key for change in site.diff(safe | {"cleanup": "compact"}).needs_consent] == ["topics.camera"]
    assert list(map(str, site.diff().needs_consent)) == [
        "topics.camera: new messages of its topics go to the log other, which is BALANCED and not SAFE"
    ]
    site.reload(safe | {"cleanup": "compact"}, allow_trim=True)
    assert not site.diff(safe | {"cleanup": "compact", "retention": "91d"}).needs_consent
    assert not site.diff(safe).needs_consent


def test_each_log_of_a_per_topic_entry_has_its_own_deletion(site):
    entry = ENTRY | {"per_topic": True}
    site.restart(entry)
    site.publish("camera/a", [1])
    site.publish("camera/b", [1, 2])
    site.pass_days(1)
    assert list(map(str, site.diff(entry | {"retention": "3m"}).changes)) == [
        "topics.camera/camera/a: retention deletes 1 message, offsets 0..0",
        "topics.camera/camera/b: retention deletes 2 messages, offsets 0..1",
        "topics.camera.retention: 90d -> 3m",
    ]
