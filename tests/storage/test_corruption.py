"""Damage single bytes of a data directory. `HIGHWAY_TEST_DEPTH=600` tests more of them and prints a summary.

The broker must start, serve no wrong record, lose only records of the damaged frame, and report their offsets.
Verification must name the file and these offsets, and repair must make the next start a clean one.
"""

import logging
import random
from collections import Counter
from dataclasses import dataclass, replace

import pytest

from highway.errors import CorruptionError
from highway.storage import Durability, LogSettings
from highway.storage.checking import verification
from highway.storage.checking.offline_repair import repair, to_repair
from highway.storage.checking.verification import verify
from highway.storage.disk.layout import DATA_FORMAT, parse_format
from highway.storage.gaps import find_gap
from highway.storage.journal.files import list_journal
from tests.harness.depth import scaled
from tests.storage.damage_map import DirectoryMap
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness
from tests.storage.snapshots import write_snapshot

FLIPS = scaled(164)
FAST, BALANCED, SAFE = Durability
LOGS = [
    LogSettings("fast", FAST, segment_bytes=1200, flush_bytes=500, compression="none"),
    LogSettings("balanced", BALANCED, segment_bytes=1200, flush_bytes=500),
    LogSettings("safe", SAFE, segment_bytes=2000, flush_bytes=400),
    LogSettings("quiet", SAFE),
]
# Damage to bytes that the next start doesn't need has no effect.
SILENT = {
    "LOCK",
    "RESERVE",
    "SYNCED",
    "checkpoint, unused",
    "journal file header",  # it has a copy
    "journal, for the older checkpoint",
    "journal, unused",
    "segment, newer than the checkpoint",
}


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(verification, "_PAUSE_S", 0)
    logging.getLogger("highway.storage").setLevel(logging.CRITICAL)  # avoids thousands of log lines
    yield
    logging.getLogger("highway.storage").setLevel(logging.NOTSET)


@dataclass
class Sample:
    """A data directory, the records that were sent to it, and the result of an undamaged start."""

    filesystem: object
    sent: dict
    contents: dict
    meta: dict
    map: DirectoryMap


def fill(harness, sent, steps, rng):
    for step in range(steps):
        name = rng.choices([log.name for log in LOGS], [5, 5, 5, 1])[0]
        payloads = [b"%s-%d-%d:" % (name.encode(), step, n) + rng.randbytes(20) for n in range(rng.randint(1, 5))]
        puts = [(b"k%d" % rng.randint(0, 4), b"%d" % step)] if rng.random() < 0.2 else []
        base = harness.append(name, *payloads, puts=puts)
        sent[name].update(enumerate(payloads, base))
        if rng.random() < 0.7:
            harness.settle()
        if rng.random() < 0.1:
            harness.advance(1.1)
        if rng.random() < 0.04:
            harness.checkpoint()
    harness.settle()


def make(stop):
    """Create a directory in two runs. It has all kinds of segments, two snapshots, and used and spare journal files."""
    rng = random.Random(4)
    harness = StorageHarness()
    sent = {log.name: {} for log in LOGS}
    harness.open(LOGS)
    fill(harness, sent, 70, rng)
    harness.close()
    harness.kill()
    harness.reopen()
    fill(harness, sent, 70, rng)
    for _ in range(2):  # so that all frames except the last one are known to be durable
        base = harness.append("safe", b"last", durability=SAFE)
        sent["safe"][base] = b"last"
        harness.settle()
    getattr(harness, stop)()
    filesystem = harness.filesystem.kill()
    whole = opened(filesystem.kill())
    contents = {name: whole.contents(name) for name in sent}
    assert contents == sent, "records are missing without any damage"
    return Sample(filesystem, sent, contents, whole.keys(), DirectoryMap(filesystem))


@pytest.fixture(scope="module")
def samples():
    return [make("close"), make("kill")]


def opened(filesystem, logs=LOGS, **options):
    harness = StorageHarness(filesystem)
    harness.clock.advance(100_000)
    harness.configured = logs
    harness.reopen(**options)
    return harness


def flips(samples, count):
    """Yield (sample, kind of byte, path, position, new value), taking the kinds in turn."""
    rng = random.Random(20)
    places = [(sample, name, found) for sample in samples for name, found in sorted(sample.map.places.items()) if found]
    for number in range(count):
        sample, name, found = places[number % len(places)]
        path, position = rng.choice(found)
        old = sample.filesystem.content(path)[position]
        new = [old ^ 1 << rng.randrange(8), old ^ 0xFF, 0x00, 0xFF][number // len(places) % 4]
        yield sample, name, path, position, new if new != old else old ^ 0x55


def damaged(sample, path, position, value):
    filesystem = sample.filesystem.kill()
    content = bytearray(filesystem.content(path))
    content[position] = value
    filesystem.overwrite(path, bytes(content))
    return filesystem


def check_start(sample, harness, may_lose, unit, where, report=None):
    """Compare what a start serves with the sample; return how many records were lost.

    `report` must name the lost changes of the broker's state. By default, it is the report of the start.
    """
    count = 0
    for name, sent in sample.sent.items():
        found = harness.contents(name)
        wrong = [offset for offset, payload in found.items() if sent.get(offset) != payload]
        assert not wrong, f"{where}: log {name} serves wrong records {wrong}"
        lost = set(sent) - set(found)
        assert lost <= may_lose.get(name, set()), f"{where}: log {name} lost more than the damaged frame: {lost}"
        silent = {offset for offset in lost if find_gap(harness.log(name).gaps, offset) is None}
        assert not silent or not unit.known_durable, f"{where}: log {name} lost {silent} without reporting it"
        count += len(lost)
    lost = (report or harness.storage.report).lost_state
    if unit is None:
        assert harness.keys() == sample.meta, f"{where}: the broker's keys differ"
        assert not lost, f"{where}: {lost}"
    elif unit.known_durable:
        now = harness.keys()
        changed = {key for key in now.keys() | sample.meta.keys() if now.get(key) != sample.meta.get(key)}
        assert lost.unknown or changed <= lost.keys, f"{where}: {changed} are outdated, only {lost.keys} reported"
    return count


def check_verification(filesystem, name, path, may_lose, unit, where):
    """Check that verification names the file and everything that a start has lost."""
    found = verify(DIRECTORY, filesystem=filesystem)
    named = [finding for finding in found.findings if finding.path == path]
    if unit is None or unit.known_durable:  # damage to the last frame may look like a torn write
        assert bool(named) == (name not in SILENT), f"{where}: {name}: {[str(finding) for finding in found.findings]}"
    lost = {(item.log, offset) for finding in named for item in finding.lost for offset in range(*item[1:3])}
    if unit is not None and path.suffix == ".log":
        assert lost == {(log, offset) for log, offsets in may_lose.items() for offset in offsets}
    return lost


@pytest.mark.slow
@pytest.mark.timeout(600 + FLIPS // 10)
def test_a_damaged_byte_loses_at_most_its_frame_and_is_reported(samples):
    figures = Counter()
    for sample, name, path, position, value in flips(samples, FLIPS):
        where = f"{path.relative_to(DIRECTORY)}, byte {position} set to {value:#04x}"
        may_lose, unit = sample.map.may_lose(path, position), sample.map.unit(path, position)
        filesystem = damaged(sample, path, position, value)
        named = check_verification(filesystem, name, path, may_lose, unit, where)
        harness = opened(filesystem)
        lost = check_start(sample, harness, may_lose, unit, where)
        if unit is not None and unit.known_durable:
            assert lost <= len(named), f"{where}: {lost} offsets lost, but {len(named)} named"
        figures += Counter(flips=1, with_loss=lost > 0, lost=lost, classes=0)
    assert figures["with_loss"] > FLIPS // 10
    if FLIPS > 1000:
        print(  # noqa: T201  the long form is for this line
            f"\n{figures['flips']} flips, 0 refused starts, 0 wrong records, {figures['lost']} records lost with their frames"
        )


@pytest.mark.slow
def test_the_samples_contain_every_kind_of_byte(samples):
    for sample in samples:
        missing = {name for name, found in sample.map.places.items() if not found}
        assert missing <= {"checkpoint, unused", "segment, newer than the checkpoint"}
    assert len({name for sample in samples for name in sample.map.places}) >= 19


@pytest.mark.slow
def test_a_second_start_after_damage_finds_the_same_records(samples):
    for sample, name, path, position, value in flips(samples, 40):
        filesystem = damaged(sample, path, position, value)
        harness = opened(filesystem)
        before = {log: harness.contents(log) for log in sample.sent}
        added = {log: harness.append(log, b"next", durability=SAFE) for log in before}
        for log, base in added.items():
            assert base not in sample.sent[log] or not sample.map.unit(path, position).known_durable
        harness.settle()
        harness.close()
        again = opened(harness.filesystem.kill())
        where = f"{name}: {path.name}, byte {position}"
        assert again.storage.report.clean, where
        assert not again.storage.report.damaged, where
        for log, contents in before.items():
            assert again.contents(log) == {**contents, added[log]: b"next"}, where


@pytest.mark.slow
def test_a_repaired_directory_starts_cleanly_and_keeps_the_replaced_bytes(samples):
    for sample, name, path, position, value in flips(samples, 40):
        where = f"{name}: {path.name}, byte {position}"
        filesystem = damaged(sample, path, position, value)
        original = filesystem.content(path)
        filesystem.capacity = 16 << 20  # makes the reserve small, which saves most of the time of this test
        result = repair(DIRECTORY, filesystem=filesystem)
        assert not to_repair(result.after), where
        harness = opened(filesystem)
        assert not harness.storage.report.damaged, where
        assert harness.storage.report.clean or result.report is None, where
        unit = sample.map.unit(path, position)
        check_start(sample, harness, sample.map.may_lose(path, position), unit, where, result.report)
        if name == "journal frame header" and not unit.known_durable:
            continue  # a damaged header of the last frame looks like the end of the journal
        kept = [
            filesystem.content(DIRECTORY / "quarantine" / name) for name in filesystem.listdir(DIRECTORY / "quarantine")
        ]
        now = filesystem.content(path) if filesystem.exists(path) else b""
        # The kept part may begin or end at the damaged byte.
        evidence = original[max(0, position - 8) : position + 1], original[position : position + 9]
        assert name in SILENT or any(part in data for part in evidence for data in (now, *kept)), (
            f"{where}: the damaged bytes were not kept"
        )


@pytest.mark.slow
def test_an_undamaged_directory_is_intact_and_not_repaired(samples):
    for sample in samples:
        filesystem = sample.filesystem.kill()
        found = verify(DIRECTORY, filesystem=filesystem)
        assert not found.findings
        assert found.lost_offsets == 0
        assert {totals.log: totals.log_end_offset for totals in found.logs} == {
            name: max(sent) + 1 for name, sent in sample.sent.items()
        }
        assert repair(DIRECTORY, filesystem=filesystem).report is None
        assert not filesystem.open_descriptors()


# `on_corruption: refuse`.


def refusing(*names):
    return [replace(log, on_corruption="refuse") if log.name in names else log for log in LOGS]


def cut_active_segment(sample, log):
    """Truncate a segment below its durable length, which is the only damage to segments that an open notices."""
    filesystem = sample.filesystem.kill()
    state = next(state for state in sample.map.checkpoints[0].logs if state.name == log)
    (path,) = [path for path, _ in sample.map.places["segment header, active"] if f"/{log}-" in str(path)][:1]
    filesystem.overwrite(path, filesystem.content(path)[: state.durable_length - 3])
    return filesystem, path


def test_refuse_prevents_the_start_with_a_damaged_log_and_closes_all_files(samples):
    filesystem, path = cut_active_segment(samples[0], "quiet")
    with pytest.raises(CorruptionError, match="on_corruption is refuse") as error:
        opened(filesystem, refusing("quiet"))
    assert error.value.path == str(path)
    assert filesystem.open_descriptors() == 0
    harness = opened(filesystem, refusing("safe"))
    assert harness.storage.report.damaged, "`refuse` must apply only to the damaged log"


@pytest.mark.slow
def test_refuse_allows_the_start_after_a_repair(samples):
    filesystem, path = cut_active_segment(samples[0], "quiet")
    result = repair(DIRECTORY, filesystem=filesystem)
    (finding,) = [finding for finding in result.before.damaged if finding.path == path]
    harness = opened(filesystem, refusing("quiet"))
    lost = set(samples[0].sent["quiet"]) - set(harness.contents("quiet"))
    assert lost
    assert lost == {offset for item in finding.lost for offset in range(*item[1:3])}
    assert lost == harness.gap_offsets("quiet")


# The journal.


def single_frames(*names):
    """Append one record to each named log in turn, each durable in its own frame, and kill the broker."""
    harness = StorageHarness()
    harness.open([LogSettings(name, SAFE) for name in dict.fromkeys(names)])
    for number, name in enumerate(names):
        harness.append(name, b"%s%d." % (name.encode(), number))
        harness.settle()
    harness.kill()
    return harness


def damage_journal(harness, old, new):
    count = 0
    for _, path in list_journal(harness.filesystem, DIRECTORY / "journal"):
        content = harness.filesystem.content(path)
        count += content.count(old)
        harness.filesystem.overwrite(path, content.replace(old, new))
    assert count == 1


def test_a_lost_record_of_a_safe_log_is_reported_and_its_offset_is_not_reused():
    harness = single_frames("a", "a", "b", "a", "b", "b")
    damage_journal(harness, b"a3.", b"a?.")
    harness.reopen()
    assert harness.contents("a") == {0: b"a0.", 1: b"a1."}
    assert harness.gap_offsets("a") == {2}
    assert harness.contents("b") == {0: b"b2.", 1: b"b4.", 2: b"b5."}
    assert not harness.log("b").gaps, "the frame still names the log of its records"
    assert harness.append("a", b"new") == 3
    kept = [
        harness.filesystem.content(DIRECTORY / "quarantine" / n)
        for n in harness.filesystem.listdir(DIRECTORY / "quarantine")
    ]
    assert any(b"a?." in data for data in kept), "the damaged bytes must be kept, because the journal file is recycled"


def test_an_unreadable_frame_adds_a_gap_to_every_log_that_it_may_have_contained():
    harness = single_frames("a", "quiet", "b", "a", "b", "b")
    (path,) = [
        path
        for _, path in list_journal(harness.filesystem, DIRECTORY / "journal")
        if b"a3." in harness.filesystem.content(path)
    ]
    content = bytearray(harness.filesystem.content(path))
    at = content.index(b"a3.")
    content[at - 60 : at - 20] = bytes(40)  # from the frame's header to the first entry
    harness.filesystem.overwrite(path, bytes(content))
    harness.reopen()
    assert harness.contents("a") == {0: b"a0."}
    assert 1 in harness.gap_offsets("a")
    assert len(harness.gap_offsets("a")) < 10
    assert harness.gap_offsets("quiet"), "the frame may have contained a record of this log"
    assert harness.gap_offsets("b") == set(), "later records prove that none is missing"
    assert harness.append("a", b"new") >= 2


def states_of_keys(*puts):
    """Put the keys one after the other, each durable in its own frame, and kill the broker."""
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE)])
    for key, value in puts:
        harness.storage.put([(key, value)], SAFE)
        harness.settle()
    harness.kill()
    return harness


def test_lost_changes_of_state_are_reported_by_key():
    harness = states_of_keys((b"r/x", b"old"), (b"r/x", b"new."), (b"r/y", b"1"))
    damage_journal(harness, b"new.", b"nEw.")
    (finding,) = verify(DIRECTORY, filesystem=harness.filesystem).damaged
    assert finding.stale_keys == (b"r/x",)
    report = harness.reopen().report
    assert harness.storage.meta.get(b"r/x") == b"old"
    assert report.lost_state.keys == {b"r/x"}
    assert not report.lost_state.unknown
    assert "1 change of the broker's state is lost" in str(report)
    assert "1 change of the broker's state is lost" in report.damage_lines()


def test_damage_to_both_copies_of_a_journal_header_is_reported():
    harness = states_of_keys((b"r/x", b"old"))
    path = harness.storage._journal._file.path
    data = harness.filesystem.content(path)
    harness.filesystem.overwrite(path, bytes(128) + data[128:])
    reasons = [finding.reason for finding in verify(DIRECTORY, filesystem=harness.filesystem).damaged]
    assert any("both copies" in reason for reason in reasons)


@pytest.mark.parametrize("damage", ["header", "missing"])
def test_offsets_in_a_lost_journal_file_are_not_reused(damage):
    harness = StorageHarness(settings=replace(SMALL, checkpoint_bytes=1 << 30))  # only the journal has the records
    harness.open([LogSettings(name, SAFE, flush_bytes=1 << 20) for name in ("early", "late")])

    def begin_next_file():
        file = harness.storage._journal._file
        while harness.storage._journal._file == file:
            harness.append("late", bytes(300))
            harness.settle()
        return harness.storage._journal._file.path

    path = begin_next_file()
    harness.append("early", *[b""] * 900)
    harness.settle()
    begin_next_file()
    begin_next_file()
    harness.kill()
    content = harness.filesystem.content(path)
    if damage == "header":
        harness.filesystem.overwrite(path, bytes(128) + content[128:])
    else:
        harness.filesystem.unlink(path)
    harness.reopen()
    assert harness.append("early", b"new") >= 900
    assert harness.gap_offsets("early") >= set(range(900))
    kept = [
        harness.filesystem.content(DIRECTORY / "quarantine" / name)
        for name in harness.filesystem.listdir(DIRECTORY / "quarantine")
    ]
    assert any(content[4096:8192] in data for data in kept) == (damage == "header")


def test_a_lost_change_that_a_later_one_replaced_has_no_effect():
    harness = states_of_keys((b"r/x", b"old"), (b"r/x", b"new."), (b"r/x", b"newest"), (b"r/y", b"1"))
    damage_journal(harness, b"new.", b"nEw.")
    report = harness.reopen().report
    assert not report.lost_state
    assert report.lost_state.earlier == {b"r/x": b"old", b"r/y": None}


def test_lost_changes_that_a_snapshot_contains_have_no_effect():
    harness = states_of_keys((b"r/x", b"old"), (b"r/x", b"new."), (b"r/y", b"1"))
    # The checkpoint still needs the whole journal, but the snapshot contains all changes.
    next_entry = harness.storage._committer.entry + 1
    write_snapshot(harness.filesystem, DIRECTORY / "meta", [(b"r/x", b"new."), (b"r/y", b"1")], next_entry)
    damage_journal(harness, b"new.", b"nEw.")
    storage = harness.reopen()
    assert storage.meta.get(b"r/x") == b"new."
    assert storage.report.damaged
    assert not storage.report.lost_state


def test_an_unreadable_frame_makes_every_key_doubtful_that_did_not_change_since():
    harness = states_of_keys((b"r/x", b"old"), (b"r/z", b"0"), (b"r/x", b"new."), (b"r/y", b"1"))
    damage_journal(harness, b"\x02\0\0\0\x03\0\0\0\x04r/xnew.", b"\x07\0\0\0\x03\0\0\0\x04r/xnew.")
    (finding,) = verify(DIRECTORY, filesystem=harness.filesystem).damaged
    assert "changes of the broker's state are lost; it is unknown which" in finding.reason
    lost = harness.reopen().report.lost_state
    assert lost.unknown
    assert lost.keys == {b"r/x", b"r/z", b"t/last"}


def test_offsets_reserved_in_a_damaged_frame_are_not_reused():
    harness = StorageHarness()
    harness.open([LogSettings("a", FAST), LogSettings("s", SAFE)])
    harness.append("a", b"a0.")
    harness.settle()
    seen = harness.log("a").log_end_offset
    harness.append("s", b"s1.")
    harness.settle()
    harness.append("s", b"s2.")
    harness.settle()
    harness.kill()
    for _, path in list_journal(harness.filesystem, DIRECTORY / "journal"):
        content = harness.filesystem.content(path)
        harness.filesystem.overwrite(path, content.replace(b"a0.", b"a?."))
    harness.reopen()
    assert harness.append("a", b"new") >= seen + 65_536


@pytest.mark.parametrize("in_segments", [True, False])
def test_the_records_of_a_log_whose_creation_is_damaged_are_used_or_kept_and_their_offsets_not_reused(in_segments):
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE)])
    harness.settle()
    harness.checkpoint()
    new = LogSettings("new", SAFE, flush_bytes=10 if in_segments else 1 << 20)
    harness.storage.change_logs([new])
    for name, payload in (("new", b"n0."), ("new", b"n1."), ("a", b"a0."), ("a", b"a1.")):
        harness.append(name, payload)
        harness.settle()
    harness.kill()
    damage_journal(harness, b"\0\3new", b"\0\3nfw")
    harness.open([LogSettings("a", SAFE), new])
    assert harness.storage.report.damaged
    old = {0: b"n0.", 1: b"n1."} if in_segments else {}
    if not in_segments:
        assert b"n1." in harness.filesystem.content(DIRECTORY / "quarantine" / "journal-records-of-log-2-1")
    assert harness.contents("a") == {0: b"a0.", 1: b"a1."}
    base = harness.append("new", b"fresh")
    harness.settle()
    harness.kill()
    harness.reopen()
    assert base >= 2
    assert harness.contents("new") == {**old, base: b"fresh"}


def test_unused_offsets_are_not_reported_as_damage_if_the_newest_checkpoint_is_damaged():
    harness = StorageHarness()
    harness.open([LogSettings("a", BALANCED)])
    harness.append("a", b"0")
    harness.reached(SAFE)
    harness.kill()
    harness.reopen()
    base = harness.append("a", b"1")
    harness.reached(SAFE)
    harness.kill()
    newest = max("ab", key=lambda slot: harness.filesystem.content(DIRECTORY / f"CHECKPOINT.{slot}")[16:24])
    harness.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{newest}", bytes(10))
    harness.reopen()
    assert harness.contents("a") == {0: b"0", base: b"1"}
    assert {gap.reason for gap in harness.log("a").gaps} == {"unclean-stop"}
    assert harness.storage.report.lost_offsets == 0


@pytest.mark.slow
def test_two_damaged_checkpoints_are_reported_and_repaired_by_a_full_scan():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, flush_bytes=10), LogSettings("b", SAFE)])
    for number in range(5):
        harness.append("a", b"a%d" % number)
        harness.append("b", b"b%d" % number)
        harness.settle()
    harness.close()
    for slot in "ab":
        harness.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{slot}", b"junk")
    harness.filesystem.overwrite(DIRECTORY / "FORMAT", harness.filesystem.content(DIRECTORY / "FORMAT"))
    found = verify(DIRECTORY, filesystem=harness.filesystem)
    assert [finding.kind for finding in found.damaged] == ["checkpoint", "checkpoint"]
    assert "the broker can't start" in found.damaged[0].reason
    result = repair(DIRECTORY, filesystem=harness.filesystem)
    assert result.report.rebuilt
    assert not result.after.damaged
    assert parse_format(harness.filesystem.content(DIRECTORY / "FORMAT"), "") == (DATA_FORMAT, DATA_FORMAT)
    harness.reopen()
    assert harness.contents("a") == {number: b"a%d" % number for number in range(5)}
    assert (
        sum(
            b"junk" in harness.filesystem.content(DIRECTORY / "quarantine" / n)
            for n in harness.filesystem.listdir(DIRECTORY / "quarantine")
        )
        == 2
    )


def test_an_outdated_index_is_ignored():
    """An earlier version wrote the index of the active segment at a clean stop, and a power cut could restore it."""
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, flush_bytes=50, compression="none")])
    for number in range(10):
        harness.append("a", b"%d" % number + bytes(60))
        harness.settle()
        if number == 5:
            segment = harness.log("a").writer.segments[-1]
            outdated = segment.index.encode(segment.header.encode())
    harness.close()
    index = segment.path.with_suffix(".idx")
    assert not harness.filesystem.exists(index)
    harness.filesystem.overwrite(index, outdated)
    assert not verify(DIRECTORY, filesystem=harness.filesystem).findings
    harness.reopen()
    assert max(harness.contents("a")) == 9
    assert not harness.log("a").writer.segments[-1].sealed


def test_lost_puts_are_reported_until_a_snapshot_but_offsets_are_skipped_once():
    harness = StorageHarness()
    harness.open([LogSettings("idle", Durability.SAFE), LogSettings("balanced")])
    harness.store("idle", b"lost", puts=[(b"r/x", b"lost")])
    harness.kill()
    for path in harness.filesystem.files(DIRECTORY / "journal"):
        harness.filesystem.overwrite(path, harness.filesystem.content(path)[:4096])
    first = harness.reopen().report
    harness.store("balanced", b"of the next run")
    harness.kill()
    second = harness.reopen().report
    assert first.lost_state
    assert first.lost_offsets
    assert second.lost_state
    assert second.lost_offsets == 0
    harness.advance(4)
    harness.kill()
    assert not harness.reopen().report.damaged
