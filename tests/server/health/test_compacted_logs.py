"""A size limit that deletes from a compacted log is a health problem."""

from dataclasses import replace

import pytest

from highway.server.health import compacted_logs
from tests.broker.flood_protection.awaited_messages import command, start, wait

pytestmark = pytest.mark.slow

HOUR_S = 3600


def watched(folder, **settings):
    harness = start(folder, compression="none", **settings)
    compacted_logs.record_deletions(harness.broker.core)
    return harness


def publish(harness, topics):
    for topic in topics:
        command(harness, bytes(4096), topic=topic)
        for _ in range(5):
            wait(harness, 60)


def named(harness):
    return [finding.log for finding in compacted_logs.findings(harness.broker.core)]


def test_deleted_values_are_reported_for_a_day_in_spite_of_restarts(tmp_path):
    harness = watched(tmp_path, cleanup="compact")
    publish(harness, "abc")
    assert named(harness) == []
    publish(harness, "defg")
    assert named(harness) == ["other"]
    harness.advance(23 * HOUR_S)
    harness.kill()
    assert named(harness) == ["other"]
    harness.advance(HOUR_S)
    assert named(harness) == []


def test_deleting_segments_that_compaction_has_emptied_is_no_problem(tmp_path):
    harness = watched(tmp_path, cleanup="compact")
    publish(harness, "aaaa")
    log = harness.storage.logs["other"]
    harness.storage.change_logs([replace(log.settings, retention_bytes=100)])
    wait(harness, 60)
    assert log.log_start_offset == 3
    assert named(harness) == []


@pytest.mark.parametrize("settings", [{}, {"cleanup": "compact", "retention_bytes": None, "retention_ms": 900_000}])
def test_other_deletions_are_no_problem(tmp_path, settings):
    harness = watched(tmp_path, **settings)
    publish(harness, "abcdefg")
    assert harness.storage.logs["other"].log_start_offset
    assert named(harness) == []
