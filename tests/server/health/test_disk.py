"""The measurements of the disk, on a whole broker."""

import pytest

from tests.harness.broker_process import wait_until
from tests.server.health.running_site import METERS

pytestmark = pytest.mark.slow


def test_the_history_from_before_a_restart_does_not_count_as_growth(site):
    site.start(topics=[METERS | {"history": "10y"}], storage={"reaper_interval": "1d"})
    site.publish({"kwh": 1}, {"kwh": 2})
    site.pass_time(1800)
    site.call(site.reloader.histories.wake)
    wait_until(lambda: site.call(site.reloader.histories.status)[0]["lag_records"] == 0)
    history = site.core.storage.logs["_history-meter"]
    site.call(history.drain)
    wait_until(lambda: not history.journal_bytes)
    site.call(history.roll, lambda: None)
    site.publish({"kwh": 3})
    site.pass_time(1800)
    site.call(site.reloader.histories.wake)
    wait_until(lambda: site.call(site.reloader.histories.status)[0]["lag_records"] == 0)

    site.restart()
    disk = site.health.disk
    wait_until(lambda: disk._trend)
    site.command("log")  # reads the sizes of all segments, as the first round of retention does
    site.pass_time(60)
    disk.measure(list(site.reloader.broker.logs.feeds.values()))
    assert disk.growth == 0
