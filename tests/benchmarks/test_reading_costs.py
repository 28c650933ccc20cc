"""Checking a reading costs no more bytecodes than is recorded here."""

import sys

import pytest

from tests.benchmarks.reading_costs import measure

# Raise a number only for work that every reading needs, and say why in the commit. Lower it after a gain.
RECORDED = {
    "plain": 364,
    "alone": 1585,
    "dated": 413,
    "held": 391,
    "three fields": 742,
    "list": 687,
    "out of range": 676,
    "null": 900,
    "fault": 848,
    "omitted": 893,
    "checkpoint": 123,
}
NOISE = 0.01  # the builds of Python 3.11 differ a little


@pytest.mark.interpreted("counts bytecodes")
@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="each version of Python has other bytecodes")
def test_the_counted_bytecodes_are_those_that_are_recorded(tmp_path):
    assert measure(tmp_path) == pytest.approx(RECORDED, rel=NOISE)
