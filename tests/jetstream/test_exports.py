"""`highway export` and backups read a temporary copy of a cluster, which must not change what they report."""

import json
from itertools import count

import pytest

from highway.importing.migration import logs as copied_logs
from highway.jetstream.link import Link
from highway.storage import RETENTION, SKIPPED, UNCLEAN_STOP, Gap
from highway.storage.checking.directory_view import look_at
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway, output_of
from tests.harness.publisher import publish_all
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer
from tests.jetstream.sites import export_with_remarks

TOPICS = [{"topic": "a/#", "log": "a", "retention": "7d", "history": "30d"}]
RESTORED = 20_000_000
_files = count()


@pytest.fixture
def server():
    server = NatsServer(sync_interval="2m")
    yield server
    server.end()


@pytest.fixture
def cluster(server):
    """An engine with 30 messages in the log "a", each in its own stream message."""
    cluster = JetStreamHarness(server)
    cluster.open(["a", "_history-a"])
    for number in range(30):
        cluster.store("a", b'{"n": %d}' % number, topic=b"a/1")
    yield cluster
    cluster.end()


@pytest.fixture
def node(server, tmp_path):
    """The configuration with which commands reach the cluster."""
    return BrokerProcess(tmp_path, topics=TOPICS, storage=storage_of(server))


def skip(cluster, end, reason):
    log = cluster.log("a")
    gap = Gap(log.high_watermark, end, reason, cluster.clock.now_ms())
    log.skip_to(end)
    cluster.settle()
    log.adopt_gap(gap)


def export(node, *options):
    """Return the exported offsets, the result, and the remarks."""
    file = node.directory / f"{next(_files)}.jsonl"
    ran = export_with_remarks(node, file, "a", *options)
    assert ran.code == 0, ran.err
    return [json.loads(line)["offset"] for line in file.read_text().splitlines()], json.loads(ran.out), ran.err


@pytest.mark.parametrize("has_restore", [False, True])
def test_an_export_names_the_end_of_the_log_and_calls_no_kept_message_deleted(cluster, node, has_restore):
    if has_restore:
        skip(cluster, RESTORED, UNCLEAN_STOP)
    cluster.close()
    for start in 20, 30, 31, 500:
        offsets, result, remarks = export(node, "--from", start)
        assert (offsets, result["until_offset"]) == ([*range(start, 30)], 30)
        assert "deleted" not in remarks
        assert ("end before offset 30" in remarks) == (start > 30)
    assert "deleted" not in export(node, "--from", 20, "--until", 29, "--topic", "a/1")[2]
    assert "deleted" not in export(node, "--from", 20, "--until", "-15")[2]


def test_an_export_of_an_emptied_log_keeps_its_place(cluster, node):
    cluster.close()
    cluster.open_raw(lambda link: link.purge("HW_log-a", below=31))
    for start in "earliest", 20, 30:
        offsets, result, remarks = export(node, "--from", start)
        assert (offsets, result["until_offset"]) == ([], 30)
        assert "older messages of log a are deleted" in remarks


def test_an_export_calls_no_message_deleted_if_the_log_was_empty_at_a_restore(server, node):
    cluster = JetStreamHarness(server)
    try:
        cluster.open(["a", "_history-a"])
        skip(cluster, RESTORED, UNCLEAN_STOP)
        cluster.store("a", b"1", topic=b"a/1")
        cluster.close()
        for start in "earliest", 0, RESTORED:
            offsets, _, remarks = export(node, "--from", start)
            assert offsets == [RESTORED]
            assert "older messages" not in remarks
    finally:
        cluster.end()


def test_an_export_copies_only_one_message_before_its_start(cluster, node, monkeypatch):
    cluster.close()
    copied, batches = [], copied_logs._batches

    def noted_batches(part, *arguments):
        copied.extend(part.offsets)
        return batches(part, *arguments)

    monkeypatch.setattr(copied_logs, "_batches", noted_batches)
    export(node, "--from", 28)
    assert copied == [27, 28, 29]


def test_an_export_beside_a_single_broker_names_no_reserved_offset(tmp_path):
    with BrokerProcess(tmp_path, topics=TOPICS) as broker:
        assert export(broker, "--from", 0)[1]["until_offset"] == 0
        publish_all(broker.port, "a/1", [b"0", b"1"])
        assert export(broker, "--from", 2)[1]["until_offset"] == 2


def test_a_query_finds_the_fields_of_the_messages_before_a_restore(cluster, node):
    skip(cluster, RESTORED, UNCLEAN_STOP)
    cluster.close()
    assert output_of("query", "select n from readings", "--from=latest", "--format=csv", "-c", node.config) == b"n\n"


@pytest.fixture
def overtake(cluster, monkeypatch):
    """Return a function that lets the servers delete all before an offset, once a copy has read the first 16 messages."""

    def overtake(before):
        late = [] if before <= cluster.log("a").high_watermark else [b"late"] * 3
        cluster.close()
        read = Link.read

        async def overtaken_read(link, stream, *arguments, **options):
            if stream == "HW_log-a" and options.get("seq") == 17:
                monkeypatch.setattr(Link, "read", read)
                for payload in late:
                    await link.store("hw.append.log-a.mark", payload)
                await link.purge(stream, below=before + 1)
            return await read(link, stream, *arguments, **options)

        monkeypatch.setattr(Link, "read", overtaken_read)

    return overtake


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("before", "options", "rows", "trimmed"),
    [
        pytest.param(25, [], [*range(16), *range(25, 30)], [(16, 25)], id="middle"),
        pytest.param(25, ["--until=20"], [*range(16)], [(16, 20)], id="end of the range"),
        pytest.param(25, ["--until=16"], [*range(16)], [], id="after the range"),
        pytest.param(30, [], [*range(16)], [(16, 30)], id="end of the log"),
        pytest.param(33, [], [*range(16)], [(16, 30)], id="later messages too"),
    ],
)
def test_an_export_names_the_offsets_that_retention_deletes_during_the_copy(
    node, overtake, before, options, rows, trimmed
):
    overtake(before)
    offsets, result, remarks = export(node, "--from", 0, *options)
    assert (offsets, result["lost"]) == (rows, [])
    assert [(one["from_offset"], one["to_offset"]) for one in result["trimmed"]] == trimmed
    assert ("deleted by retention" in remarks) == bool(trimmed)


def test_an_export_does_not_date_a_retention_gap_that_a_backup_has_brought(node, overtake, tmp_path):
    overtake(25)
    output_of("backup", "create", tmp_path / "backup", "-c", node.config)
    ran = highway("export", "csv", "a", "--data-dir", tmp_path / "backup")
    assert (ran.code, ran.err) == (0, "highway: offsets 16..24 were deleted by retention\n")


@pytest.mark.parametrize("before", [25, 30])
def test_an_overtaken_backup_finishes_and_a_restored_cluster_reports_the_deletion(node, overtake, tmp_path, before):
    overtake(before)
    output_of("backup", "create", tmp_path / "backup", "-c", node.config)
    output_of("backup", "verify", tmp_path / "backup")
    restored = JetStreamHarness()
    try:
        (tmp_path / "new").mkdir()
        new_node = BrokerProcess(tmp_path / "new", topics=TOPICS, storage=storage_of(restored.server))
        output_of("backup", "restore", tmp_path / "backup", "-c", new_node.config)
        restored.open(["a"])
        assert [(gap.from_offset, gap.reason) for gap in restored.log("a").gaps] == [
            (16, RETENTION),
            (30, UNCLEAN_STOP),
        ]
    finally:
        restored.end()


def test_an_overtaken_copy_keeps_the_reasons_of_the_gaps_that_the_log_had(cluster, node, overtake, tmp_path):
    for end, reason in (40, SKIPPED), (50, UNCLEAN_STOP):
        skip(cluster, end, reason)
        cluster.store("a", b"1", topic=b"a/1")
    cluster.store("a", b"1", topic=b"a/1")
    overtake(34)  # the two skips are stream messages too, so this deletes all below offset 51
    output_of("backup", "create", tmp_path / "backup", "-c", node.config)
    output_of("backup", "restore", tmp_path / "backup", tmp_path / "restored")
    gaps = [gap[:3] for gap in look_at(tmp_path / "restored").logs["a"].state.gaps]
    assert gaps[:5] == [
        (16, 30, RETENTION),
        (30, 40, SKIPPED),
        (40, 41, RETENTION),
        (41, 50, UNCLEAN_STOP),
        (50, 51, RETENTION),
    ]
