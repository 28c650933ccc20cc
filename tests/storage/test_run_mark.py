"""The offsets that an unclean stop leaves count as a possible loss, unless the start knows that nothing was lost."""

import shutil
from dataclasses import replace

import pytest

from highway.storage import DISK, UNCLEAN_STOP, Durability, LogSettings
from highway.storage.disk import mounts
from highway.storage.disk.layout import Layout
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure

BALANCED = LogSettings("a", Durability.BALANCED)
FAST = replace(BALANCED, durability=Durability.FAST)
LAYOUT = Layout(DIRECTORY)


def running(*logs):
    harness = StorageHarness()
    harness.open(logs)
    for log in logs:
        harness.store(log.name, b"1")
    return harness


def doubts(harness, name="a"):
    """Return for each gap of a log whether messages may be lost in it."""
    gaps = harness.log(name).gaps
    assert {gap.reason for gap in gaps} == {UNCLEAN_STOP}
    return [gap.may_be_loss for gap in gaps]


@pytest.mark.parametrize(("log", "words"), [(BALANCED, "; only unused offsets skipped"), (FAST, "; 1 gap recorded")])
def test_the_report_of_a_start_speaks_of_a_gap_only_if_it_may_be_a_loss(log, words):
    harness = running(log)
    harness.kill()
    harness.reopen()
    assert str(harness.storage.report).endswith(words)


def test_a_kill_takes_messages_only_from_a_fast_log():
    harness = running(BALANCED, LogSettings("fast", Durability.FAST))
    harness.kill()
    harness.reopen()
    assert (doubts(harness), doubts(harness, "fast")) == ([False], [True])
    harness.close()
    harness.reopen()
    assert (doubts(harness), doubts(harness, "fast")) == ([False], [True])


@pytest.mark.parametrize(("settings", "expected"), [(BALANCED, False), (FAST, True)])
def test_the_log_of_a_topic_has_the_durability_of_its_entry(settings, expected):
    harness = StorageHarness()
    harness.open([replace(settings, per_topic=True)]).add_topic_log("a", "a/t")
    harness.store("a/t", b"1")
    harness.kill()
    harness.reopen()
    assert doubts(harness, "a/t") == [expected]


@pytest.mark.parametrize("is_killed_first", [False, True])
@pytest.mark.parametrize("mode", [Crash.NOTHING, Crash.EVERYTHING])
def test_a_power_cut_may_take_messages(mode, is_killed_first):
    harness = running(BALANCED)
    if is_killed_first:
        harness.kill()
    harness.power_cut(mode)
    harness.reopen()
    assert doubts(harness) == [True]


@pytest.mark.slow
def test_a_kill_during_the_start_after_a_power_cut_hides_no_loss():
    harness = running(BALANCED)
    harness.power_cut(Crash.EVERYTHING)
    filesystem, states = harness.filesystem, []
    filesystem.on_operation = lambda _: states.append(filesystem.kill())
    harness.reopen()
    assert states
    for state in states:
        after = StorageHarness(state)
        after.open([BALANCED])
        assert doubts(after) == [True]


def test_neighbouring_gaps_of_a_kill_and_a_power_cut_stay_apart():
    harness = running(BALANCED)
    harness.kill()
    harness.reopen()
    log = harness.log("a")
    log._ceiling.reserve(log.log_end_offset)
    harness.settle()
    harness.power_cut()
    harness.reopen()
    assert doubts(harness) == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after", "expected"), [(FAST, BALANCED, True), (BALANCED, FAST, False)])
def test_the_durability_before_the_kill_decides(before, after, expected):
    harness = running(before)
    harness.kill()
    harness.open([after])
    assert doubts(harness) == [expected]


@pytest.mark.parametrize("is_noted", [True, False])
@pytest.mark.parametrize(("first", "second"), [(FAST, BALANCED), (BALANCED, FAST)])
def test_a_log_that_was_fast_for_a_while_may_have_lost_messages(first, second, is_noted):
    harness = running(first)
    if not is_noted:
        harness.filesystem.fail(1, Failure.ENOSPC, kinds={"pwrite"})
    harness.storage.change_logs([second])
    harness.kill()
    harness.open([BALANCED])
    assert doubts(harness) == [True]


@pytest.mark.parametrize(
    ("path", "content"),
    [(LAYOUT.poison, b"{}"), (LAYOUT.lock, b""), (LAYOUT.lock, b'{"pid": 1, "boot_id": "", "start_ms": 0}\n')],
)
def test_a_failed_sync_or_an_unknown_run_leaves_doubt(path, content):
    harness = running(BALANCED)
    harness.kill()
    harness.filesystem.overwrite(path, content)
    harness.reopen()
    assert doubts(harness) == [True]


def test_a_system_that_cannot_tell_leaves_doubt():
    harness = StorageHarness()
    harness.filesystem.mount = ""
    harness.open([BALANCED])
    harness.store("a", b"1")
    harness.kill()
    harness.reopen()
    assert doubts(harness) == [True]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("event", ["nothing", "moved copy", "copy in place", "reboot", "new mount"])
def test_on_a_real_disk_only_the_same_files_in_the_same_mount_leave_no_doubt(tmp_path, monkeypatch, event):
    if not mounts.mount_identity(tmp_path):
        pytest.skip("this system doesn't tell its mounts apart")
    directory, copy = tmp_path / "data", tmp_path / "copy"
    harness = StorageHarness(DISK, directory=directory)
    harness.open([BALANCED])
    harness.store("a", b"1")
    shutil.copytree(directory, copy)
    harness.store("a", b"2")
    harness.storage._resources.close()
    if event == "moved copy":
        shutil.rmtree(directory)
        copy.rename(directory)
    elif event == "copy in place":
        shutil.copytree(copy, directory, dirs_exist_ok=True)
    elif event == "reboot":
        monkeypatch.setattr(mounts, "boot_id", lambda: "another")
    elif event == "new mount":
        monkeypatch.setattr(mounts, "_superblock", lambda _: "another")
    harness.reopen()
    assert doubts(harness) == [event != "nothing"]
    harness.close()
