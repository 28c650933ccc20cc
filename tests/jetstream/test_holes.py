"""Logs with holes, which erasure and compaction leave, in a cluster and on the way back to a directory."""

import random
from dataclasses import replace
from functools import partial

import pytest

from highway.clock import SystemClock
from highway.importing.migration.logs import copy_logs, has_holes
from highway.jetstream.format import Entry, Position, decode_entry, encode_entry
from highway.storage import DISK, LogSettings
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.stored_records import iterate_records
from highway.storage.segment.records import batch_of
from highway.storage_access.callbacks import result_of
from tests.erasure.traces import no_progress
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway, output_of
from tests.harness.depth import seeds
from tests.harness.killed_command import is_killed_at
from tests.jetstream.harness import JetStreamHarness
from tests.storage.harness import StorageHarness


def format_at(node):
    return node.complete(node.storage.link.stored_format())


def fill_randomly(node, rng):
    """Copy dense and sparse batches, with some gaps between them, to the log "a". Return their records."""
    records, end = [], rng.choice([0, 70])
    time_ms = node.clock.now_ms() - 3_600_000
    for number in range(25):
        start = end + rng.choice([0, 0, 0, 1000])
        count = rng.randint(2, 6)
        is_sparse = number == 5 or (number and rng.random() < 0.6)
        offsets = sorted(rng.sample(range(start + 1, start + 30), count)) if is_sparse else range(start, start + count)
        batch = [(offset, 1, time_ms + offset, b"t", b"", bytes(rng.choice([1, 9000]))) for offset in offsets]
        end = offsets[-1] + 1
        node.log("a").append_batch(batch_of(start, end, batch))
        records += batch
    node.settle()
    return records


@pytest.mark.parametrize("seed", seeds(4))
def test_a_log_with_holes_is_read_counted_and_trimmed_exactly(node, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("highway.jetstream.log.MAX_TAIL_BYTES", [0, 1 << 23][seed % 2])
    assert format_at(node) == 8
    records = fill_randomly(node, rng)
    records.append(node.fetch("a", node.store("a", b"published")))
    while len(records) > 1:
        rng.choice([node.close, node.kill])()
        node.reopen()
        log = node.log("a")
        assert format_at(node) == 9
        assert log.totals().records == len(records)
        assert node.records("a") == records
        index = rng.randrange(1, len(records))
        offset, _, time_ms, *_ = records[index]
        assert node.offset_at("a", time_ms) == offset
        assert records[index - 1] in node.batch_before("a", offset).records()
        planned = node.complete(log.plan(replace(log.settings, retention_ms=600_000), only_new=False))
        assert planned.records == len(records) - 1

        deletion = node.complete(result_of(partial(log.trim, offset, dry_run=False)))

        kept = [record for record in records if record[0] >= log.log_start_offset]
        assert (deletion.records if deletion else 0) == len(records) - len(kept)
        assert log.totals().records == len(kept)
        records = kept


def test_an_offset_delta_that_looks_like_compressed_data_is_read_back():
    offset = 0x28B52FFD
    batch = batch_of(0, offset + 1, [(offset, 0, 5, b"t", b"", b"")])
    entry = Entry(1, 1, Position(0, 0), 0, 5, 5, 1, b"", batch.data, span=offset + 1)
    assert decode_entry(encode_entry(entry), "") == entry


@pytest.mark.parametrize(("offsets", "expected"), [([5, 6, 7], 8), ([5, 7], 9)])
def test_only_holes_between_messages_change_the_format(node, request, offsets, expected):
    node.log("a").append_batch(
        batch_of(0, 10, [(offset, 0, node.clock.now_ms(), b"t", b"", b"") for offset in offsets])
    )
    node.log("a").skip_to(5000)
    node.store("a", b"after a gap")
    target = JetStreamHarness()
    request.addfinalizer(target.end)
    target.open(["a"])

    target.complete(copy_logs(node.storage, target.storage, no_progress, {}))

    assert format_at(target) == expected
    assert node.complete(has_holes(node.log("a"))) == (expected == 9)
    assert target.records("a") == node.records("a")


def records_in(broker):
    return list(iterate_records(look_at(broker.data).logs["flats"], 0, None, pytest.fail))


def test_twenty_thousand_holes_move_to_a_cluster_and_back_despite_kills(new_node, tmp_path):
    for name in "old", "back":
        (tmp_path / name).mkdir()
    old, node, back = BrokerProcess(tmp_path / "old"), new_node(), BrokerProcess(tmp_path / "back")
    harness = StorageHarness(DISK, clock=SystemClock(), directory=old.data)
    log = harness.open([LogSettings("flats", flush_bytes=5000)]).logs["flats"]
    for number in range(22):
        topics = [b"flat/8", b"flat/8" if number in (0, 9) else b"flat/7"] * 1000
        log.skip_to(log.log_end_offset + (number % 8 == 7))
        log.append(topics, [1] * 2000, [b""] * 2000, [b"%d" % number] * 2000)
        harness.settle()
    harness.close()
    output_of("log", "erase", "flat/7", "--apply", "-c", old.config)

    for source, target in (old, node), (node, back):
        words = "migrate", "--from", source.config, "--to", target.config
        for call in 3, 9, 2:
            assert is_killed_at(f"highway.importing.migration.logs.batch_of@{call}", *words)
        moved = highway(*words)
        assert moved.code == 0, moved.err
        assert ("the cluster gets format 9" in moved.err) == (target is node)

    assert records_in(back) == records_in(old)
    assert [gap.reason for gap in look_at(back.data).logs["flats"].state.gaps] == ["skipped"] * 3
    output_of("log", "verify", "-c", back.config)
