"""An absence really lets retention work. Otherwise the seeds would pass without testing the room and the copies."""

from contextlib import closing

import pytest

from tests.broker.model.untuned.site import UntunedSite
from tests.jetstream.model.untuned import UntunedClusterSite

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("site_type", [UntunedSite, pytest.param(UntunedClusterSite, marks=pytest.mark.slow)])
@pytest.mark.parametrize("absence", [("pass_days",), ("stay_down", "restart"), ("stay_down", "kill")])
@pytest.mark.parametrize(("days", "emptied"), [(6.9, set()), (8, {"jobs"}), (100, {"jobs", "other"})])
def test_without_room_an_absence_empties_the_logs_whose_retention_has_passed(site_type, absence, days, emptied):
    with closing(site_type(entries=["jobs"], is_named=True, has_room=False)) as site:
        site.do("publish", ["jobs/mail", "shed/level"], 1, 5)
        site.do(*absence, days)
        logs = site.harness.storage.logs
        assert {name for name in ("jobs", "other") if logs[name].log_start_offset >= 5} == emptied
        site.do("balance")


@pytest.mark.parametrize("site_type", [UntunedSite, UntunedClusterSite])
def test_timers_still_fire_after_years(site_type):
    with closing(site_type(is_named=True)) as site:
        site.do("stay_down", "kill", 1000)
        site.do("publish", ["jobs/mail", "box/vent/set"])
        site.do("balance")
