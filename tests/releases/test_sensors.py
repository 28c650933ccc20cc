"""The data that `sensors.py` has stored with each release opens whole."""

import pytest

from tests.releases import sensors
from tests.releases.archives import is_thorough, name_of, opened
from tests.releases.recorded import RELEASES

ARCHIVES = sorted(RELEASES.glob("*/sensors/*.tar.xz"))


@pytest.mark.sampled
@pytest.mark.parametrize("archive", ARCHIVES, ids=name_of)
def test_readings_births_alarms_and_mutes_of_a_release_survive_and_no_alarm_is_notified_again(archive, tmp_path):
    with opened(archive, tmp_path) as nats:
        sensors.check(tmp_path, nats, is_thorough=is_thorough(archive))


@pytest.mark.sampled
@pytest.mark.parametrize("archive", list(filter(is_thorough, ARCHIVES)), ids=name_of)
def test_a_shorter_history_at_the_first_start_after_an_upgrade_is_held_and_notified(archive, tmp_path):
    with opened(archive, tmp_path) as nats:
        sensors.check_hold(tmp_path, nats)
