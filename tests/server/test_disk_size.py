"""A start warns if the size limits allow more than the disk can take."""

import shutil

import pytest

from highway.config import Source
from highway.server.disk_size import size_limit_of
from tests.harness.broker_process import BrokerProcess


@pytest.mark.slow
def test_limits_beyond_the_disk_get_a_warning(tmp_path):
    limit = f"{shutil.disk_usage(tmp_path).free * 2 // 3}B"
    topics = [{"topic": name, "retention_bytes": limit} for name in "ab"]
    with BrokerProcess(tmp_path, topics=topics) as broker:
        assert broker.lines("WARNING.*the size limits of the logs allow .* but the disk has room for")


@pytest.mark.parametrize(
    ("entry", "max_bytes", "mib"),
    [
        ("retention_bytes: 100MiB", "unlimited", 356),
        ("retention_bytes: 100MiB", "300MiB", 300),
        ("retention_bytes: 100MiB", "1GiB", 356),
        ("retention_bytes: unlimited", "1GiB", 1024),
        ("retention_bytes: 100MiB, per_topic: true, max_logs: 10", "unlimited", 1256),
    ],
)
def test_size_limits_are_added_up(entry, max_bytes, mib, tmp_path):
    (tmp_path / "c.yaml").write_text(f"topics: [{{topic: a, {entry}}}]\nstorage: {{max_bytes: {max_bytes}}}")
    assert size_limit_of(Source(tmp_path / "c.yaml").load()) == mib * 2**20
