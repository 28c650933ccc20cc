"""Run the benchmark of a gateway's backlog with a small load, which also counts the messages."""

from pathlib import Path

from tests.benchmarks.drain import drain


def test_a_backlog_and_new_messages_arrive_once(tmp_path: Path) -> None:
    drain(tmp_path, 5_000)  # it counts what has arrived
