"""Run the benchmark of alarms on values with a small load, which also counts the alarms."""

from tests.benchmarks.alarms import Load, measure


def test_each_change_of_the_load_is_one_alarm(tmp_path):
    assert len(measure(tmp_path, Load(rate=1000, seconds=1, topics=100, changes=100), has_rule=True).delays_ms) == 5
