"""Long absences that few seeds have, and planted faults that the checks of `keeping` must find."""

import pytest

from tests.broker.model.trace import repeat
from tests.broker.model.untuned.site import UntunedSite
from tests.broker.model.untuned.sizes import MOST_FRAMES

pytestmark = pytest.mark.slow

LEAVES = ("reader_visits", "gardener"), ("publish", ["shed/level"], 0, 5)


@pytest.mark.parametrize("spare_kib", [200, 2000, 100_000])
def test_a_forgotten_reader_beside_a_camera_fills_no_disk_with_backups(spare_kib):
    days = [("publish", ["shed/level"], 0), ("busy_days", 1, MOST_FRAMES)] * 16
    repeat({"spare_kib": spare_kib, "has_backups": True}, *LEAVES, *days, ("balance",), kind=UntunedSite)
