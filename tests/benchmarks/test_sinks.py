"""Run the benchmark of sinks with a small load, which also counts the messages."""

import sys

import pytest

from tests.benchmarks.sinks import compare


@pytest.mark.skipif(sys.platform != "linux", reason="the peak memory is read from /proc")
def test_both_sinks_drain_their_backlog(tmp_path):
    assert [result[:2] for result in compare(tmp_path, [1000])] == [("http", 1000), ("kafka", 1000)]
