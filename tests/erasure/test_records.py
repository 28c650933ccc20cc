"""An erasure finds every record of a topic, and leaves no reference that would later look like a loss."""

import random
from contextlib import contextmanager

import pytest

from highway.erasure.directory import erase
from highway.forwarding.offsets import PAGE, OffsetSet
from highway.foundations.stored_keys import HARMLESS_GAP
from highway.storage import SAFE, LogSettings
from highway.storage.checking.offline_compaction import seal
from highway.storage.journal.files import list_journal
from tests.erasure.traces import no_progress
from tests.storage.harness import DIRECTORY
from tests.storage.simulated_filesystem import Failure, PowerCut
from tests.storage.small_logs import opened

FRAME_PER_RECORD = LogSettings("a", SAFE, retention_ms=None, flush_bytes=1)


def stored(*flats):
    """Return an open storage whose segment has one frame for each of some flats."""
    harness = opened(FRAME_PER_RECORD)
    for number, flat in enumerate(flats):
        harness.store("a", random.Random(number).randbytes(500), topic=b"flat/%d" % flat)
    return harness


def erase_flat_7(harness, show=no_progress):
    return erase(DIRECTORY, [b"flat/7"], {}, show, harness.filesystem)


def refused(name, log, kind, *offsets):
    """Return the stored keys for the refused messages of a sink."""
    found = OffsetSet()
    for offset in offsets:
        found.add(offset, "HTTP 422")
    return {b"B/%b\0%b\0%b%b" % (name, log, kind, page.to_bytes(8)): value for page, value in found.take_changes()}


@pytest.mark.parametrize("offset", [0, 10, 19])
def test_a_single_record_is_erased_from_any_frame_of_a_segment(offset):
    harness = stored(*(7 if number == offset else 8 for number in range(20)))
    harness.close()
    assert not erase_flat_7(harness).damaged
    harness.reopen()
    assert set(harness.contents("a")) == set(range(20)) - {offset}


def test_a_segment_that_becomes_unreadable_after_the_search_is_reported():
    harness = stored(7, 8)
    path = harness.log("a").writer.segments[0].path
    harness.close()

    def damage_before_rewriting(label, total):
        if label == "erased":
            harness.filesystem.overwrite(path, harness.filesystem.content(path)[:-4] + b"oops")
        return no_progress(label, total)

    assert erase_flat_7(harness, damage_before_rewriting).damaged == [path]


def test_an_erasure_takes_the_precautions_for_a_damaged_journal_that_it_replaces():
    harness = stored(7, 8)
    for put in (HARMLESS_GAP + b"a", b"1"), (b"x", b"to be damaged"), (b"y", b"1"):
        harness.storage.put([put], SAFE)
        harness.settle()
    harness.kill()
    disk = harness.filesystem
    for _, path in list_journal(disk, DIRECTORY / "journal"):
        disk.overwrite(path, disk.content(path).replace(b"to be damaged", b"to be dAmaged"))
    erase_flat_7(harness)
    harness.reopen()
    assert harness.keys() == {b"y": b"1"}


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_erased_messages_are_no_longer_dead_letters_or_waiting(is_interrupted):
    harness = stored(7, 8, 7)
    harness.store("a", *[b"1"] * PAGE, topic=b"flat/7")
    others = {**refused(b"billing", b"b", b"a", 0), b"B/mail": b"{}"}
    before = {**refused(b"billing", b"a", b"a", 0, 1, PAGE), **refused(b"up", b"a", b"w", 2), **others}
    harness.storage.put(list(before.items()))
    harness.close()

    @contextmanager
    def cut_power_after_rewriting(label, _total):
        yield lambda _: None
        if label == "erased":
            harness.filesystem.fail(1, Failure.POWER_CUT)

    if is_interrupted:
        with pytest.raises(PowerCut):
            erase_flat_7(harness, cut_power_after_rewriting)
        harness.power_cut()
    erase_flat_7(harness)
    harness.reopen()
    assert harness.keys() == {**refused(b"billing", b"a", b"a", 1), **others}


def test_dead_letters_are_durably_removed_before_an_old_segment_is_rewritten():
    harness = stored(7, 8)
    harness.storage.put(list(refused(b"billing", b"a", b"a", 0, 1).items()))
    seal(harness.storage, [harness.log("a")])
    harness.close()

    def cut_power_before_rewriting(label, total):
        if label == "erased":
            harness.filesystem.fail(1, Failure.POWER_CUT)
        return no_progress(label, total)

    with pytest.raises(PowerCut):
        erase_flat_7(harness, cut_power_before_rewriting)
    harness.power_cut()
    harness.reopen()
    assert set(harness.contents("a")) == {0, 1}
    assert harness.keys() == refused(b"billing", b"a", b"a", 1)
