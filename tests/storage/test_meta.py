import errno
import marshal
import random
import struct
import time
import tracemalloc
from operator import length_hint
from pathlib import Path

import pytest
from crc32c import crc32c

from highway.errors import CorruptionError
from highway.foundations.compression import compress
from highway.foundations.coroutines import run
from highway.storage import DISK, Durability
from highway.storage.checkpoint import packed_values, snapshot
from highway.storage.checkpoint.checkpointer import Checkpointer
from highway.storage.checkpoint.meta import Meta
from highway.storage.checkpoint.snapshot import list_snapshots
from highway.storage.disk.small_files import read_file, replace_file
from tests.harness.depth import seeds
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash, SimulatedFileSystem
from tests.storage.snapshots import write_snapshot

ROOT = Path("/data")
ITEMS = {b"a": b"1", b"": b"", b"session/x": b"y" * 300}


def parse_snapshot(data, path):
    entry, meta = snapshot.parse_snapshot(data, path)
    return entry, dict(meta)


def test_items_are_found_by_prefix_and_may_change_during_the_iteration():
    meta = Meta({b"s/1": b"a", b"s/2": b"b", b"t/1": b"c"})
    for key, _ in meta.items(b"s/"):
        meta.apply(key, None)
    assert dict(meta.items()) == {b"t/1": b"c"}
    assert meta.get(b"s/1") is None
    assert len(meta) == 1


def test_a_prefix_of_any_length_finds_its_keys():
    values = {b"": b"0", b"s": b"1", b"s/": b"2", b"s/a": b"3", b"s/ab": b"4", b"t/a": b"5"}
    meta = Meta(values)
    meta.apply(b"u/a", None)
    assert len(meta) == len(values)
    for length in range(5):
        for key in values:
            prefix = key[:length]
            assert dict(meta.items(prefix)) == {k: v for k, v in values.items() if k.startswith(prefix)}


@pytest.mark.slow
def test_the_cost_of_listing_a_few_keys_does_not_depend_on_the_others():
    meta = Meta({b"o/%d" % number: b"" for number in range(200_000)} | {b"s/a": b"b"})
    began = time.thread_time()
    for _ in range(1000):
        assert list(meta.items(b"s/")) == [(b"s/a", b"b")]
    assert time.thread_time() - began < 2.0  # a search of all keys would take 20 ms each time


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5))
def test_the_compressed_keys_of_sessions_behave_like_a_dict(seed, monkeypatch):
    monkeypatch.setattr("highway.storage.checkpoint.packed_values._PAGES", 4)
    chance = random.Random(seed)
    keys = [b"%b/%d" % (kind, number) for kind in (b"s", b"u", b"p", b"r") for number in range(150)]
    expected = {key: key * 2 for key in chance.sample(keys, 200)}
    meta, copies = Meta(expected), []
    monkeypatch.setattr("highway.storage.checkpoint.packed_values._STEP_KEYS", 7)
    packing = meta.pack()
    for step in range(3000):
        if step % 50 == 49:
            next(packing, None)
        key, value = chance.choice(keys), chance.choice([None, b"", chance.randbytes(40)])
        assert meta.get(key) == expected.get(key)
        meta.apply(key, value)
        expected = {k: v for k, v in (expected | {key: value}).items() if v is not None}
        if step % 300 == 0:
            assert dict(meta.items(b"u/1")) == {k: v for k, v in expected.items() if k.startswith(b"u/1")}
            copies.append((meta.copy(), expected))
    for copy, values in copies:  # later changes have left each as it was
        assert sorted(copy) == sorted(values.items())


@pytest.mark.slow
@pytest.mark.parametrize("were_stored", [False, True])
def test_the_keys_of_a_session_take_a_fraction_of_their_size(monkeypatch, were_stored):
    monkeypatch.setattr("highway.storage.checkpoint.packed_values._PAGES", 50)  # as full as with 100,000 sessions
    row = b'{"owner":"s%d","expiry_ms":604800000,"expires_at_ms":%d,"next_packet_id":1,"protocol":4,"history":{}}'
    compress(row)  # makes the context of this thread
    tracemalloc.start()
    meta = Meta()
    packing = () if were_stored else meta.pack()
    for number in range(5000):
        meta.apply(b"s/s%d" % number, row % (number, 1_800_000_000_000 + 37 * number))
    list(packing or meta.pack())
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used < 5000 * 60  # a dict takes 230 bytes for each


def test_a_snapshot_can_be_written_and_read():
    filesystem = SimulatedFileSystem(ROOT)
    write_snapshot(filesystem, ROOT, ITEMS.items(), 42)
    ((entry, path),) = list_snapshots(filesystem, ROOT)
    assert entry == 42
    assert filesystem.is_durable(path)
    assert parse_snapshot(read_file(filesystem, path), "x") == (42, ITEMS)


def test_only_the_two_newest_snapshots_are_kept():
    filesystem = SimulatedFileSystem(ROOT)
    for entry in (3, 9, 27):
        write_snapshot(filesystem, ROOT, ITEMS.items(), entry)
    assert [entry for entry, _ in list_snapshots(filesystem, ROOT)] == [9, 27]
    assert [name for name in filesystem.listdir(ROOT) if name.endswith(".copy")] == [f"{27:020}.copy"]


def test_every_damaged_or_missing_byte_of_a_snapshot_is_noticed():
    filesystem = SimulatedFileSystem(ROOT)
    write_snapshot(filesystem, ROOT, ITEMS.items(), 42)
    data = read_file(filesystem, list_snapshots(filesystem, ROOT)[0][1])
    for position in range(len(data)):
        changed = bytearray(data)
        changed[position] ^= 0x40
        with pytest.raises(CorruptionError):
            parse_snapshot(bytes(changed), "x")
        with pytest.raises(CorruptionError):
            parse_snapshot(data[:position], "x")


@pytest.mark.parametrize("mode", list(Crash))
def test_a_crash_while_a_file_is_replaced_leaves_the_old_or_the_new_one(mode):
    filesystem = SimulatedFileSystem(ROOT)
    path = ROOT / "file"
    replace_file(filesystem, path, b"old")
    found = set()
    filesystem.on_operation = lambda _: found.add(read_file(filesystem.crash(mode), path))
    replace_file(filesystem, path, b"new")
    assert found <= {b"old", b"new"}
    assert read_file(filesystem.crash(Crash.NOTHING), path) == b"new"


def test_all_puts_of_one_call_survive_or_none():
    harness = StorageHarness()
    storage = harness.open(["a"])
    states = []
    harness.filesystem.on_operation = lambda _: states.append(harness.filesystem.crash(Crash.EVERYTHING))
    storage.put([(b"%d" % number, b"v" * 40) for number in range(30)], Durability.SAFE)
    harness.settle()
    counts = set()
    for state in states:
        after = StorageHarness(state)
        after.open(["a"])
        counts.add(len(after.keys()))
    assert counts <= {0, 30}


def test_a_put_is_readable_at_once_and_an_empty_one_writes_nothing():
    harness = StorageHarness()
    storage = harness.open(["a"])
    storage.put([(b"k", b"v")], Durability.FAST)
    assert storage.meta.get(b"k") == b"v"
    before = len(harness.filesystem.operations)
    storage.put([])
    harness.settle()
    assert len(harness.filesystem.operations) == before


def fill(harness, rounds, start=0):
    """Put enough keys to cause snapshots and checkpoints."""
    for number in range(start, start + rounds):
        harness.storage.put([(b"k%d" % (number % 7), b"%d" % number + bytes(1600))])
        harness.settle()
    harness.advance(6)


def test_snapshots_shorten_the_journal():
    harness = StorageHarness()
    harness.open(["a"])
    fill(harness, 200)
    assert len(list_snapshots(harness.filesystem, DIRECTORY / "meta")) >= 1
    assert len(harness.filesystem.listdir(DIRECTORY / "journal")) <= 8, "320 kB of puts, files of 32 kB"
    expected = dict(harness.storage.meta.items())
    harness.kill()
    assert dict(harness.reopen().meta.items()) == expected


@pytest.mark.parametrize("damaged", [".snap", ".copy"])
def test_a_damaged_snapshot_is_replaced_by_its_copy(damaged, caplog):
    harness = StorageHarness()
    harness.open(["a"])
    fill(harness, 200)
    expected = dict(harness.storage.meta.items())
    _, newest = list_snapshots(harness.filesystem, DIRECTORY / "meta")[-1]
    harness.kill()
    harness.filesystem.overwrite(newest.with_suffix(damaged), bytes(100))
    assert dict(harness.reopen().meta.items()) == expected
    assert not harness.storage.report.damaged
    assert (f"{newest}: at byte" in caplog.text) == (damaged == ".snap"), "the log must name the damaged byte"


def test_a_damaged_snapshot_without_an_intact_copy_is_reported_and_the_older_one_used():
    harness = StorageHarness()
    harness.open(["a"])
    fill(harness, 100)
    fill(harness, 100, start=100)
    _, newest = list_snapshots(harness.filesystem, DIRECTORY / "meta")[-1]
    harness.kill()
    harness.filesystem.overwrite(newest, bytes(100))
    harness.filesystem.overwrite(newest.with_suffix(".copy"), bytes(100))
    storage = harness.reopen()
    assert any(str(newest) == error.path for error in storage.report.damaged)
    assert storage.report.lost_state.unknown
    assert len(harness.keys()) == 7, "the older snapshot lacks changes that the journal no longer has"


def test_a_start_deletes_the_files_of_a_snapshot_that_a_kill_has_interrupted():
    harness = StorageHarness()
    harness.open(["a"])
    fill(harness, 200)
    harness.kill()
    directory = DIRECTORY / "meta"
    complete = sorted(harness.filesystem.listdir(directory))
    snapshot._SnapshotFiles(harness.filesystem, directory, 10**6).append(b"part", 1)
    assert len(harness.filesystem.listdir(directory)) == len(complete) + 2
    harness.reopen()
    assert sorted(harness.filesystem.listdir(directory)) == complete


def test_checkpoints_go_on_after_an_internal_error(monkeypatch, task_failures):
    harness = StorageHarness()
    harness.open(["a"])
    with monkeypatch.context() as planted:
        planted.setattr(Checkpointer, "_choose_logs", None)
        fill(harness, 100)
    assert {name for name, _ in task_failures} == {"checkpoints"}
    task_failures.clear()
    fill(harness, 200, start=100)
    assert len(harness.filesystem.listdir(DIRECTORY / "journal")) <= 8
    expected = dict(harness.storage.meta.items())
    harness.kill()
    assert dict(harness.reopen().meta.items()) == expected


def test_a_close_without_new_puts_writes_no_snapshot():
    harness = StorageHarness()
    harness.open(["a"])
    harness.storage.put([(b"k", b"v")])
    harness.settle()
    harness.close()
    first = list_snapshots(harness.filesystem, DIRECTORY / "meta")
    harness.reopen()
    harness.close()
    assert list_snapshots(harness.filesystem, DIRECTORY / "meta") == first


def test_a_large_snapshot_is_written_without_a_copy_in_memory(tmp_path):
    values = {b"s/%d" % number: bytes(4000) for number in range(2000)}
    tracemalloc.start()
    try:
        write_snapshot(DISK, tmp_path, values.items(), 7)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4_000_000
    assert [parse_snapshot(path.read_bytes(), "x") for path in tmp_path.iterdir()] == [(7, values)] * 2


def test_a_snapshot_can_be_written_from_an_iterator():
    filesystem = SimulatedFileSystem(ROOT)
    write_snapshot(filesystem, ROOT, Meta(ITEMS).items(), 42)
    ((_, path),) = list_snapshots(filesystem, ROOT)
    assert parse_snapshot(read_file(filesystem, path), "x") == (42, ITEMS)


@pytest.mark.parametrize("size", [0, 1, 127, 128, 129, 1000])
def test_a_snapshot_has_the_bytes_of_its_format_however_it_is_divided(monkeypatch, size):
    monkeypatch.setattr(snapshot, "_PART_BYTES", 128)
    filesystem, items = SimulatedFileSystem(ROOT), [(b"k%d" % number, bytes(number % 50)) for number in range(size)]
    write_snapshot(filesystem, ROOT, iter(items), 42)
    expected = b"HWMETA\r\n" + struct.pack(">IIQQ", 1, 0, 42, size)
    expected += b"".join(struct.pack(">II", len(key), len(value)) + key + value for key, value in items)
    expected += struct.pack(">I", crc32c(expected))
    assert [read_file(filesystem, ROOT / name) for name in filesystem.listdir(ROOT)] == [expected] * 2


def test_a_snapshot_encodes_one_part_in_each_turn_and_leaves_nothing_behind_if_the_disk_fails(monkeypatch):
    monkeypatch.setattr(snapshot, "_PART_BYTES", 100)
    filesystem, items, left_at_each_write = SimulatedFileSystem(ROOT), iter([(b"k", bytes(41))] * 10), []

    async def in_pool(work):
        left_at_each_write.append(length_hint(items))
        if len(left_at_each_write) == 4:
            raise OSError(errno.ENOSPC, "no space")
        work()

    with pytest.raises(OSError, match="no space"):
        run(snapshot.write_snapshot(filesystem, ROOT, items, 42, in_pool))
    assert left_at_each_write[:4] == [8, 6, 4, 2]
    assert filesystem.listdir(ROOT) == []


def test_a_start_compresses_the_keys_of_sessions_only_after_the_broker_has_read_them(monkeypatch):
    harness, values = StorageHarness(), {b"s/%d" % number: b"row" for number in range(100)}
    harness.open(["a"])
    harness.storage.put(list(values.items()))
    harness.settle()
    harness.close()
    compressed = []
    monkeypatch.setattr(packed_values, "compress", lambda data: compressed.append(data) or compress(data))
    storage = harness.reopen()
    assert (dict(storage.meta.items(b"s/")), compressed) == (values, [])
    for _ in range(5):
        harness.advance(1)
    assert sorted(key for page in compressed for key in marshal.loads(page)) == sorted(values)
    assert dict(storage.meta.items(b"s/")) == values
