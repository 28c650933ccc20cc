"""`config diff`, a reload and a start give the same warnings of edits that affect a history."""

# ruff: noqa: F811  the fixture `site`

import pytest

from highway.config import Source
from highway.config.changes.history_changes import StoredHistories
from highway.config.changes.plan import make_plan
from tests.history.edited_site import site  # noqa: F401

PLAIN = {"topic": "room/+", "log": "rooms", "time_field": "ts"}
ROOMS = PLAIN | {"history": "10y"}
LAB = {"topic": "room/lab", "log": "lab"}
LONG_LAB = LAB | {"history": "10y"}
SCALED = {"fields": {"n": {"scale": 0.1}}}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        ([ROOMS], [LAB, ROOMS], "room/lab stops getting a history"),
        ([ROOMS], [PLAIN], "room/+ stops getting a history"),
        ([ROOMS], [LONG_LAB | SCALED, ROOMS], "`fields` don't apply to the history that room/lab has in log rooms"),
        ([LONG_LAB, ROOMS], [LONG_LAB | SCALED, ROOMS], "`fields` don't apply"),
        ([ROOMS], [LONG_LAB | {"topic": "room/+", "log": "rooms"}], "without `time_field`"),
        ([ROOMS], [ROOMS | {"time_zone": "Europe/Berlin"}], "may be re-dated"),
    ],
)
def test_a_diff_a_reload_and_a_start_warn_alike(site, before, after, warning):
    site.restart(ROOMS)
    site.publish("room/lab", [{"n": 1}])
    assert site.reload(*before) == []
    found = site.diff(*after).warnings[-1]
    assert warning in found
    assert site.reload(*after)[-1] == found
    assert site.reload(*after) == []
    site.reload(*before)
    assert site.restart(*after)[0] == found
    assert found not in site.restart(*after)


def warnings_of(before, after, histories=None, **keys):
    old = Source(values={"topics": before}, environ={}).load()
    new = Source(values={"topics": after, **keys}, environ={}).load()
    return [text for text in make_plan(old, new, histories=histories).warnings if text not in new.warnings]


@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        ([ROOMS], [], "topics.other: room/+ stops getting a history"),
        ([ROOMS], [ROOMS | {"topic": "room/1"}], "topics.other: room/+ stops getting a history"),
        ([ROOMS], [{"topic": "+/lab"}, ROOMS], "room/lab stops getting a history"),
        ([ROOMS, LAB], [LAB, ROOMS], "room/lab stops getting a history"),
        ([ROOMS], [LAB | {"history": "1y"}, ROOMS], "room/lab gets a shorter history"),
        ([ROOMS], [ROOMS | SCALED | {"log": "new"}], "`fields` don't apply"),
    ],
)
def test_topics_that_move_get_a_warning(before, after, warning):
    (found,) = warnings_of(before, after)
    assert warning in found


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([ROOMS], [ROOMS | SCALED | {"history": "20y"}]),
        ([ROOMS | SCALED], [LONG_LAB | SCALED, ROOMS | SCALED]),
        ([LAB, ROOMS], [LAB | {"log": "new"}, ROOMS, {"topic": "room/#"}]),
        ([{"topic": "+/lab"}, ROOMS], [LAB, ROOMS]),
        ([PLAIN], [ROOMS]),
    ],
)
def test_harmless_edits_get_no_warning(before, after):
    assert warnings_of(before, after) == []


def test_rejected_topics_get_a_warning():
    assert "because no entry matches them" in warnings_of([ROOMS], [LONG_LAB], unmatched="reject")[0]


def test_an_empty_log_leaves_no_readings_behind():
    assert not warnings_of([PLAIN], [LONG_LAB, PLAIN], StoredHistories(set()))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reload", "restart"])
@pytest.mark.parametrize("between", [[PLAIN], [LAB, PLAIN]], ids=["one edit", "two edits"])
def test_a_first_history_warns_of_the_readings_that_stay_in_another_log(site, how, between):
    site.restart(PLAIN)
    site.publish("room/lab", [{"n": 1}])
    site.reload(*between)
    (warning,) = getattr(site, how)(LONG_LAB, PLAIN)
    assert "only new readings of room/lab; any that log rooms has stay there" in warning
    assert getattr(site, how)(LONG_LAB, PLAIN) == []


def test_a_diff_counts_a_single_path_as_one_entry():
    entries = (ROOMS | {"fields": {"temp": {"path": path}}} for path in ("temperature", ["temperature", "t"]))
    old, new = (Source(values={"topics": [entry]}, environ={}).load() for entry in entries)
    assert list(map(str, make_plan(old, new).changes)) == ["topics.rooms.fields.temp.path: 1 -> 2 entries"]
