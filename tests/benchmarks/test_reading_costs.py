"""Checking a reading costs no more bytecodes than is recorded here."""

import pytest

from tests.benchmarks.reading_costs import measure

# Raise a number only for work that every reading needs, and say why in the commit. Lower it after a gain.
RECORDED = {
    "plain": 349,
    "alone": 1568,
    "dated": 402,
    "held": 386,
    "three fields": 705,
    "list": 654,
    "out of range": 690,
    "null": 891,
    "fault": 850,
    "omitted": 885,
    "checkpoint": 127,
}
NOISE = 0.01  # the builds of Python 3.15 differ a little


@pytest.mark.interpreted("counts bytecodes")
@pytest.mark.slow
def test_the_counted_bytecodes_are_those_that_are_recorded(tmp_path):
    assert measure(tmp_path) == pytest.approx(RECORDED, rel=NOISE)
