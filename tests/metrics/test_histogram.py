import pytest

from highway.metrics import Histogram
from highway.metrics.histogram import quantile


def test_a_value_is_counted_at_the_first_bound_that_is_not_smaller() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 7.0):
        histogram.observe(value)
    assert histogram.counts == [2, 2, 1]
    assert histogram.total == 12.0
    assert histogram.cumulative() == [(1.0, 2), (2.0, 4), (float("inf"), 5)]


@pytest.mark.parametrize(
    ("after", "q", "expected"),
    [
        ([5, 0, 0], 0.99, None),  # no new values
        ([15, 0, 0], 0.99, 1.0),
        ([104, 1, 0], 0.99, 1.0),
        ([103, 2, 0], 0.99, 2.0),
        ([5, 0, 1], 0.5, 4.0),
    ],
)
def test_a_quantile_is_calculated_between_two_moments(after: list[int], q: float, expected: float | None) -> None:
    assert quantile([5, 0, 0], after, (1.0, 2.0), q) == expected
