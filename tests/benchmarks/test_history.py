"""The history benchmark fails if the servers' answers differ."""

import pytest

from tests.benchmarks.history import MEANS, Result, report

READINGS = {at: float(at) for at in range(3000)}
CHART = {at: READINGS[at] for at in [*range(0, 3000, 2), 2999]}


@pytest.mark.parametrize(
    ("title", "wrong"),
    [
        ("chart", {**CHART, 2: 2.5}),
        ("chart", {at: value for at, value in CHART.items() if at != 2999}),
        ("chart", {0: 0.0, 2999: 2999.0}),
        (MEANS, {**READINGS, 2: 2.001}),
        (MEANS, CHART),
    ],
)
def test_only_a_different_answer_fails_the_run(title, wrong):
    right, theirs = {"chart": CHART, MEANS: READINGS}, Result({}, {"chart": READINGS, MEANS: READINGS})
    report(Result({}, right), theirs)
    with pytest.raises(SystemExit, match="differ"):
        report(Result({}, {**right, title: wrong}), theirs)
