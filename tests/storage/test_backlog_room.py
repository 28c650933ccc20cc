"""How much room the backlogs get, and which of them loses."""

from typing import NamedTuple

import pytest

from highway.storage import AGE, SIZE
from highway.storage.log.backlogs import Backlog, spare
from highway.storage.log.segment_facts import SegmentFacts
from highway.storage.settings import MIB

GIB = 1024 * MIB


class Named(NamedTuple):
    name: str
    log_start_offset: int = 0


def log(name, *, beyond, within=0, each=32 * MIB, reason=AGE):
    facts = [SegmentFacts(number, each, 1, 0) for number in range(beyond + within)]
    return Named(name), [*facts, SegmentFacts(len(facts), 0, 0, 0)], [reason] * beyond


def kept(plans, free_bytes, max_bytes=None):
    """Return how many segments each log spares, and the logs that are at risk."""
    result = spare(plans, {plan[0]: Backlog("sink a", 0) for plan in plans}, free_bytes, max_bytes)
    for (_, _, before), (named, _, after) in zip(plans, result.plans, strict=True):
        assert len(before) - len(after) == result.spared[named.name].records
    return [one.records for one in result.spared.values()], [
        name for name, one in result.spared.items() if one.is_at_risk
    ]


@pytest.mark.parametrize(
    ("free_bytes", "max_bytes", "expected"),
    [(1000 * GIB, None, 32), (1920 * MIB, None, 10), (1000 * GIB, 100 * MIB, 3), (0, None, 4)],
)
def test_the_room_is_the_least_of_its_bounds(free_bytes, max_bytes, expected):
    assert kept([log("a", beyond=40)], free_bytes, max_bytes) == ([expected], ["a"])


def test_a_backlog_is_at_risk_from_half_of_the_room():
    assert kept([log("a", beyond=16)], 1000 * GIB) == ([16], [])
    assert kept([log("a", beyond=16), log("b", beyond=1)], 1000 * GIB) == ([16, 1], ["a"])


def test_the_largest_backlog_loses_first():
    plans = [log("a", beyond=5), log("b", beyond=60), log("c", beyond=10)]
    assert kept(plans, 1000 * GIB) == ([5, 17, 10], ["b"])


def test_small_segments_are_bounded_by_their_number():
    assert kept([log("a", beyond=2000, each=100)], 1000 * GIB) == ([1024], ["a"])


def test_the_room_leaves_space_for_a_week_of_backups():
    assert kept([log("a", beyond=10, within=8)], 1000 * MIB)[0] == [3]
    assert kept([log("a", beyond=10, within=8, reason=SIZE)], 2400 * MIB)[0] == [2]


def test_a_log_that_is_too_large_for_the_disk_leaves_the_room_to_the_others():
    plans = [log("other", beyond=1, within=8, reason=SIZE), log("jobs", beyond=20, each=1000)]
    assert kept(plans, GIB) == ([0, 20], ["other"])
