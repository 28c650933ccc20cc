"""Messages that a migration, a restore or an erasure has copied expire when the originals would have."""

from functools import partial

import pytest

from highway.clock import SystemClock
from highway.importing.migration.logs import copy_logs
from highway.storage import LogSettings
from highway.storage.segment.records import batch_of
from highway.storage_access.callbacks import result_of
from tests.erasure.traces import no_progress
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import output_of
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.processes import storage_of

HOUR_MS = 3_600_000
HOURS = 720


@pytest.fixture
def new_harness(request):
    def new_harness(server=None):
        harness = JetStreamHarness(server)
        request.addfinalizer(harness.end)
        harness.open([LogSettings("a", retention_ms=None)])
        return harness

    return new_harness


def hourly_records(step=1):
    """Return a record for each hour of the last 30 days. With a step above 1, the offsets have holes."""
    first_ms = SystemClock().now_ms() - HOURS * HOUR_MS
    return [(hour * step, 1, first_ms + hour * HOUR_MS, b"a", b"", b"%d" % hour) for hour in range(HOURS)]


def test_a_cluster_can_delete_copied_messages_in_steps_of_a_32nd_of_their_age(new_harness):
    node, copy = new_harness(), new_harness()
    node.log("a").append_batch(batch_of(0, HOURS, hourly_records()))
    node.settle()

    copy.complete(copy_logs(node.storage, copy.storage, no_progress, {}))

    assert copy.records("a") == node.records("a")
    for expired in 30, 360, 700:
        deletion = copy.complete(result_of(partial(copy.log("a").trim, expired, dry_run=False)))
        assert deletion.segments < 100
        assert expired - copy.log("a").log_start_offset <= (HOURS - expired) // 32 + 1


@pytest.mark.sampled
@pytest.mark.parametrize("step", [1, 3])
@pytest.mark.parametrize(("retention", "longest_hours"), [("32d", 96), ("unlimited", HOURS)])
def test_a_copied_segment_spans_an_eighth_of_the_retention(
    server, new_harness, tmp_path, step, retention, longest_hours
):
    node, records = new_harness(server), hourly_records(step)
    node.log("a").append_batch(batch_of(0, records[-1][0] + 1, records))
    node.settle()
    node.close()
    topics = [{"topic": "a", "log": "a", "retention": retention}]
    (tmp_path / "node").mkdir()
    source = BrokerProcess(tmp_path / "node", topics=topics, storage=storage_of(server))
    target = BrokerProcess(tmp_path, topics=topics)

    output_of("migrate", "--from", source.config, "--to", target.config)

    output_of("log", "verify", "-c", target.config)
    starts = sorted(int(path.stem) for path in target.data.glob("logs/a-*/*.log"))
    hours = [(end - start) / step for start, end in zip(starts, [*starts[1:], HOURS * step], strict=True)]
    assert max(hours) <= longest_hours + 1
    assert len(hours) <= 1.5 * HOURS / longest_hours
