"""A probe that is broken from the start fires `missing`, and a device without that probe doesn't."""

import asyncio

import pytest

from highway.broker.operations import broker_uptime
from tests.alarms.cold_store import WatchedSite
from tests.alarms.nights import after

pytestmark = pytest.mark.slow

MISSING = [("missing", None)]
OMITTED = object()
by_reload_and_restart = pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_uptime, "BREAK_S", 3600)  # the manual clock advances in leaps
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


def freezers(name="temp", alarm=(), *, only_changes=False, **field):
    field = {
        "path": "t",
        "valid": [-55, 84],
        "alarm": alarm if alarm is None else {"above": -15, **dict(alarm)},
    } | field
    keys = {key: value for key, value in field.items() if value is not None}
    return {
        "topic": "cold/+",
        "log": "cold",
        "silent_after": "5m",
        "only_changes": only_changes,
        "fields": {name: keys},
    }


def report(site, *values):
    """Send a reading each minute, and return the alarms."""
    for value in values:
        site.harness.advance(60)
        site.send("cold/1", {} if value is OMITTED else {"t": value})
    site.run(site.watch.store())
    return site.changes()


@pytest.mark.sampled
@pytest.mark.parametrize("only_changes", [False, True])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([85] * 6, MISSING),
        ([float("nan")] * 6, MISSING),
        ([-127, *[None] * 5], MISSING),
        ([85] * 5, []),
        ([None] * 12, []),
        (["n/a"] * 12, []),
    ],
)
def test_only_a_fault_fires_missing_without_an_earlier_good_value(site, only_changes, values, expected):
    site.reload(freezers(only_changes=only_changes))
    assert report(site, *values) == expected


def test_an_omission_cancels_the_timer_of_a_field_that_is_not_expected(site):
    site.reload(freezers())
    assert report(site, 255, *[OMITTED] * 6, 255, *[OMITTED] * 6) == []


@pytest.mark.parametrize("only_changes", [False, True])
def test_missing_after_never_ignores_faults(site, only_changes):
    site.reload(freezers(alarm={"missing_after": "never"}, only_changes=only_changes))
    assert report(site, *[-127] * 12) == []


@by_reload_and_restart
@pytest.mark.parametrize("edit", [{}, {"alarm": {"above": -10}}, {"path": ["temperature", "t"]}])
def test_a_renamed_field_stays_expected(site, apply, edit):
    site.reload(freezers())
    assert report(site, -20, -20, -20, *[None] * 5) == MISSING
    apply(site, freezers("temperature", **edit))
    assert site.changes() == [("ok", None)]
    assert report(site, *[None] * 6) == MISSING


def test_a_field_with_another_name_and_path_is_not_expected(site):
    site.reload(freezers())
    report(site, -20, -20, -20)
    site.reload(freezers("humidity", path="h"))
    assert report(site, *[-20] * 12) == []


@pytest.mark.sampled
@by_reload_and_restart
@pytest.mark.parametrize(("values", "expected"), [([85], MISSING), ([85, None], MISSING), ([None], [])])
@pytest.mark.parametrize("before", [{"alarm": None}, {"name": "t"}, {"valid": [-55, 80]}])
def test_an_edited_rule_finds_a_held_fault(site, apply, before, values, expected):
    site.reload(freezers(only_changes=True, **before))
    assert report(site, *values) == []
    apply(site, freezers(only_changes=True))
    assert site.changes() + after(site, 310) == expected
