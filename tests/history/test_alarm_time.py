"""`alarm_time` is about alarms and current values, so an edit of it leaves the history alone."""

# ruff: noqa: F811  the fixture `site`

import pytest

from tests.harness.broker_process import wait_until
from tests.history.edited_site import EditedSite, site  # noqa: F401

pytestmark = pytest.mark.slow

ROOMS = {"topic": "room/+", "log": "rooms", "time_field": "ts", "history": "10y"}
RULE = {"only_changes": True, "fields": {"n": {"alarm": {"above": 5}}}}


@pytest.mark.parametrize("apply", [EditedSite.reload, EditedSite.restart])
def test_an_edit_of_alarm_time_rewrites_no_history_and_keeps_the_open_alarm(site, apply):
    def open_alarms():
        return [(one["topic"], one["value"], one["since_ms"]) for one in site.get("alarms")["alarms"]]

    def log_ends():
        """Return the ends of all logs, including those of the history and of the alarm messages."""
        site.pass_days(0)
        return {name: log.high_watermark for name, log in site.storage.logs.items()}

    site.restart(ROOMS | RULE)
    live_ms = site.clock.now_ms() - 3_600_000
    times = {9: live_ms, 1: live_ms - 60_000}  # the normal value is backfill
    site.publish("room/1", [{"n": value, "ts": time_ms} for value, time_ms in times.items()])
    wait_until(open_alarms)
    ends = log_ends()

    for alarm_time in "arrival", "timestamp":
        assert apply(site, ROOMS | RULE | {"alarm_time": alarm_time}) == []
        assert log_ends() == ends
        assert site.times() == times
        assert open_alarms() == [("room/1", 9, live_ms)]

    apply(site, ROOMS | RULE | {"time_zone": "Europe/Berlin"})  # in contrast
    assert log_ends() != ends
