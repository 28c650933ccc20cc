"""Readers are told of deleted messages, but not of offsets that never had one."""

from dataclasses import replace
from functools import partial

import pytest

from highway.broker.logs.feed import gaps_between
from highway.cli.console.output import progress
from highway.errors import OffsetGapError
from highway.importing.migration.logs import copy_logs
from highway.jetstream.link import Link
from highway.storage import CORRUPTION, RETENTION, SKIPPED, UNCLEAN_STOP, Gap
from highway.storage.gaps import UnusedOffsets
from highway.storage_access.callbacks import result_of
from tests.jetstream.harness import JetStreamHarness


@pytest.fixture
def new_node(request):
    def new_node():
        node = JetStreamHarness()
        request.addfinalizer(node.end)
        node.open(["a"])
        return node

    return new_node


def trim(node, offset):
    node.complete(result_of(partial(node.log("a").trim, offset, dry_run=False)))


def assert_gaps_also_after_a_restart(node, expected):
    node.follow()
    assert [gap[:3] for gap in gaps_between(node.log("a"), 0, 1000)] == expected
    node.close()
    node.reopen()
    assert [gap[:3] for gap in gaps_between(node.log("a"), 0, 1000)] == expected


def test_a_log_that_continues_the_offsets_of_another_has_lost_nothing_below_them(new_node):
    node = new_node()
    node.log("a").skip_to(500)
    node.settle()
    node.store("a", b"500")
    node.store("a", b"501")
    assert_gaps_also_after_a_restart(node, [(0, 500, SKIPPED)])
    trim(node, 501)
    assert_gaps_also_after_a_restart(node, [(0, 500, SKIPPED), (500, 501, RETENTION)])


@pytest.mark.parametrize("deleted", [1, 2])
def test_messages_that_were_deleted_before_a_migration_stay_deleted(new_node, deleted):
    old, new = new_node(), new_node()
    old.store("a", b"0")
    old.store("a", b"1")
    trim(old, deleted)
    new.complete(copy_logs(old.storage, new.storage, progress, {}))
    assert_gaps_also_after_a_restart(new, [(0, deleted, RETENTION)])
    assert new.store("a", b"2") == 2


def test_a_retention_that_would_pass_only_unused_offsets_deletes_nothing(new_node):
    node = new_node()
    log = node.log("a")
    for offset in (500, 600):
        log.skip_to(offset)
        node.settle()
    node.store("a", b"600")
    node.follow()
    assert node.complete(log.plan(replace(log.settings, retention_ms=86_400_000), only_new=False)) is None


def test_all_nodes_know_the_offsets_that_were_skipped_because_the_count_expired_after_a_crash(nodes):
    for number in range(3):
        nodes[0].store("a", b"%d" % number)
    for node in nodes:
        node.kill()
    nodes[0].open_raw(lambda link: link.request("STREAM.PURGE.HW_log-a"))
    for node in nodes:
        node.reopen()
    for node in reversed(nodes):
        assert_gaps_also_after_a_restart(node, [(0, 3, RETENTION), (3, 1000, UNCLEAN_STOP)])


def test_a_reader_does_not_ask_the_servers_again_at_each_gap(new_node, monkeypatch):
    monkeypatch.setattr("highway.jetstream.log.MAX_TAIL_BYTES", 0)
    node = new_node()
    offsets = [offset for offset in range(90) if offset % 3]
    for offset in offsets:
        node.log("a").skip_to(offset)
        node.store("a", b"%d" % offset)
    reads, read = [], Link.read

    def counted_read(link, stream, *args, **options):
        reads.append(stream)
        return read(link, stream, *args, **options)

    monkeypatch.setattr(Link, "read", counted_read)

    found = [list(node.load("a", offset).columns().offsets) for offset in offsets]

    assert all(offset in batch and len(batch) <= 2 for offset, batch in zip(offsets, found, strict=True))
    assert 0 < reads.count("HW_log-a") < 10


def test_a_read_decodes_a_bounded_number_of_records(new_node, monkeypatch):
    monkeypatch.setattr("highway.jetstream.log.MAX_TAIL_BYTES", 0)
    monkeypatch.setattr("highway.jetstream.log._READ_RECORDS", 25)
    node = new_node()
    for _ in range(9):
        node.store("a", *[b"1"] * 10)
    assert node.load("a", 0).count == 30
    assert [offset for offset, *_ in node.records("a")] == list(range(90))


@pytest.mark.sampled
@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize(
    ("kind", "reason", "copied_reason"),
    [
        (Gap, UNCLEAN_STOP, UNCLEAN_STOP),
        (Gap, RETENTION, RETENTION),
        (Gap, SKIPPED, SKIPPED),
        (UnusedOffsets, UNCLEAN_STOP, SKIPPED),  # the checkpoint would turn it into a possible loss
        (Gap, CORRUPTION, SKIPPED),  # no command could repair it
    ],
)
def test_a_copy_keeps_the_reason_of_a_gap_unless_a_cluster_would_misreport_it(
    new_node, kind, reason, copied_reason, is_last
):
    old, new = new_node(), new_node()
    old.store("a", b"0")
    old.log("a").skip_to(500)
    old.settle()
    old.log("a").adopt_gap(kind(1, 500, reason, 1))
    if not is_last:
        old.store("a", b"500")
    copying = new.loop.create_task(copy_logs(old.storage, new.storage, progress, {}))
    new.run_until(lambda: old.run(0.001) or copying.done())  # the source's event loop answers the reads
    copying.result()
    assert_gaps_also_after_a_restart(new, [(1, 500, copied_reason)])


@pytest.mark.parametrize("is_last", [False, True])
def test_a_fetch_in_a_gap_names_the_reason_and_is_no_failed_read(new_node, is_last):
    node = new_node()
    node.store("a", b"0")
    node.log("a").skip_to(500)
    node.settle()
    if not is_last:
        node.store("a", b"500")
    refusal = node.fetch("a", 7)
    assert isinstance(refusal, OffsetGapError)
    assert "nothing was lost" in refusal.meaning
    assert node.log("a").read_error is None


def assert_starts_before_gap(node, start, end, reason):
    """A replay from `earliest` starts at the log start offset, and reports every gap after it."""
    log = node.log("a")
    assert [gap[:3] for gap in gaps_between(log, log.log_start_offset, end)] == [(start, end, reason)]
    assert isinstance(node.fetch("a", start), OffsetGapError)


@pytest.mark.sampled
@pytest.mark.parametrize("deleted", [0, 2])
@pytest.mark.parametrize("later", [0, 1])
def test_a_gap_before_the_oldest_message_is_part_of_the_log_at_every_node(nodes, deleted, later):
    node, other = nodes
    for _ in range(deleted):
        node.store("a", b"old")
    trim(node, deleted)
    for offset in (400, 500):
        node.log("a").skip_to(offset)
    node.settle()
    for _ in range(later):
        node.store("a", b"new")
    other.follow()
    node.close()
    node.reopen()
    for one in nodes:
        assert_starts_before_gap(one, deleted, 500, SKIPPED)
        assert one.log("a").is_empty is not bool(later)


def test_offsets_that_may_be_lost_after_a_crash_are_part_of_the_log(node):
    node.store("a", b"0")
    node.kill()
    node.open_raw(lambda link: link.request("STREAM.PURGE.HW_log-a"))
    node.reopen()
    end = node.store("a", b"new")
    node.follow()
    assert_starts_before_gap(node, 1, end, UNCLEAN_STOP)


@pytest.mark.parametrize("deleted", [0, 2])
def test_a_copy_starts_before_the_gap_that_precedes_its_oldest_message(new_node, deleted):
    old, new = new_node(), new_node()
    for _ in range(deleted):
        old.store("a", b"old")
    trim(old, deleted)
    old.log("a").skip_to(500)
    old.store("a", b"500")
    old.log("a").adopt_gap(Gap(deleted, 500, UNCLEAN_STOP, 1))
    old.follow()
    new.complete(copy_logs(old.storage, new.storage, progress, {}))
    new.close()
    new.reopen()
    assert_starts_before_gap(new, deleted, 500, UNCLEAN_STOP)


def test_a_trim_beyond_a_leading_gap_moves_the_start_past_it(nodes):
    node, other = nodes
    node.log("a").skip_to(500)
    node.store("a", b"500")
    trim(node, 500)
    other.follow()
    assert [one.log("a").log_start_offset for one in nodes] == [500, 500]
