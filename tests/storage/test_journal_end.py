"""Synced frames at the end of the journal, which neither a later frame nor a checkpoint knows of."""

from dataclasses import replace

import pytest

from highway.errors import CorruptionError
from highway.storage.backup.backup import create_backup
from highway.storage.checking.verification import verify
from highway.storage.journal.format import FRAME_MAGIC
from tests.storage.damaged_copies import COUNT, ONLY_JOURNAL, SENT, assert_whole, damage, filled, journal
from tests.storage.harness import DIRECTORY, ROOT, SMALL, StorageHarness

MARK = DIRECTORY / "SYNCED"


def assert_reported(harness, used):
    assert verify(DIRECTORY, filesystem=harness.filesystem).damaged
    assert create_backup(DIRECTORY, ROOT / "backup", filesystem=harness.filesystem).damaged
    assert harness.reopen().report.damaged
    found = harness.contents("a")
    (gap,) = harness.log("a").gaps
    assert (gap.from_offset, gap.reason) == (len(found), "corruption")
    assert harness.store("a", b"new") == gap.to_offset >= used
    assert_whole(harness, {**found, gap.to_offset: b"new"})


@pytest.mark.slow
@pytest.mark.parametrize("how", ["payload", "header", "zeros", "zeros over many frames"])
def test_damage_to_the_last_frame_is_reported_and_its_offsets_are_not_used_again(how):
    harness = filled(ONLY_JOURNAL)
    harness.kill()
    data = harness.filesystem.content(journal(harness))
    last = data.rindex(FRAME_MAGIC)
    spoiled = {
        "payload": data.replace(b"<027>", b"<???>"),
        "header": data[:last] + b"?" + data[last + 1 :],
        "zeros": data[:last],
        "zeros over many frames": data[: data.index(b"<003>")],
    }
    harness.filesystem.overwrite(journal(harness), spoiled[how].ljust(len(data), b"\0"))
    assert_reported(harness, COUNT)


def test_on_corruption_refuse_notices_damage_to_the_last_frame():
    harness = filled(replace(ONLY_JOURNAL, on_corruption="refuse"))
    harness.kill()
    damage(harness, [journal(harness)], COUNT - 1)
    with pytest.raises(CorruptionError, match="refuse"):
        harness.reopen()


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("end", [StorageHarness.kill, StorageHarness.power_cut])
@pytest.mark.parametrize("frames", [1, 4])
@pytest.mark.parametrize("files", [1, 2, "all"])
def test_deleting_the_newest_files_is_reported_and_their_offsets_are_not_used_again(files, frames, end):
    harness = StorageHarness(settings=replace(SMALL, checkpoint_bytes=1 << 30))
    harness.open([ONLY_JOURNAL])
    written = []
    while len(set(written)) < 3 or written.count(written[-1]) < frames:
        harness.store("a", *[b"x"] * 100)
        written.append(journal(harness))
    end(harness)
    first = min(written) if files == "all" else sorted(set(written))[-files]
    for name in harness.filesystem.listdir(first.parent):
        if name >= first.name:
            harness.filesystem.unlink(first.parent / name)
    assert_reported(harness, 100 * len(written))


@pytest.mark.parametrize("mark", ["intact", "missing", "damaged", "empty"])
def test_a_kill_alone_leaves_no_gap(mark):
    harness = filled(ONLY_JOURNAL)
    harness.kill()
    if mark == "missing":
        harness.filesystem.unlink(MARK)
    elif mark != "intact":
        harness.filesystem.overwrite(MARK, b"\1" * 20 if mark == "damaged" else b"")
    assert not harness.reopen().report.damaged
    assert harness.contents("a") == SENT
    assert harness.store("a", b"new") == COUNT


def test_the_mark_of_an_emptied_directory_is_forgotten():
    harness = filled(ONLY_JOURNAL)
    harness.kill()
    harness.directory = ROOT / "emptied"
    harness.filesystem.mkdir(harness.directory)
    harness.filesystem.link(MARK, harness.directory / MARK.name)
    harness.reopen()
    harness.kill()
    assert not harness.reopen().report.damaged
