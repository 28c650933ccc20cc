"""Long absences that few seeds have, and planted faults that the checks of `keeping` must find."""

import pytest

from highway.storage import Awaited
from tests.broker.model.trace import repeat
from tests.broker.model.untuned.promises import COPIES
from tests.broker.model.untuned.site import UntunedSite
from tests.broker.model.untuned.sizes import MOST_FRAMES

pytestmark = pytest.mark.slow

LEAVES = ("reader_visits", "gardener"), ("publish", ["shed/level"], 0, 5)
BUSY_DAYS = "busy_days", 2, MOST_FRAMES


@pytest.mark.parametrize("spare_kib", [200, 2000])
def test_a_forgotten_reader_beside_a_camera_fills_no_disk_with_backups(spare_kib):
    days = [("publish", ["shed/level"], 0), ("busy_days", 1, MOST_FRAMES)] * 12
    repeat({"spare_kib": spare_kib, "has_backups": True}, *LEAVES, *days, ("balance",), kind=UntunedSite)


@pytest.mark.parametrize("count", [COPIES, COPIES + 1])
def test_a_long_backlog_keeps_nothing_that_is_older_than_its_first_message(count):
    repeat(
        {"spare_kib": 100_000},
        ("reader_visits", "gardener"),
        ("busy_days", 1, 18),
        ("publish", ["shed/level"], 0, count),
        ("busy_days", 1, 12),
        kind=UntunedSite,
    )


@pytest.mark.parametrize(
    ("name", "fault", "steps", "failure"),
    [
        ("storage.log.spared.MOST_BYTES", 0, (*LEAVES, BUSY_DAYS, ("balance",)), "lost reading"),
        ("storage.log.backlogs._BACKUPS", 1, (*LEAVES, BUSY_DAYS), "room exceeded"),
        ("storage.log.planner.plan", lambda facts, *_: ["size"] * (len(facts) - 1), (BUSY_DAYS,), "deleted early"),
        (
            "broker.retention_hooks.RetentionHooks.find_awaited",
            lambda _hooks, _search, done: done(Awaited(0, "nobody")),
            (BUSY_DAYS,),
            "kept too long",
        ),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, name, fault, steps, failure):
    monkeypatch.setattr(f"highway.{name}", fault)
    with pytest.raises(AssertionError, match=f"^{failure}"):
        repeat({"spare_kib": 3500}, *steps, kind=UntunedSite)
