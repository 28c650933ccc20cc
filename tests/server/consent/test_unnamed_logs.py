"""A log whose topic entry was removed keeps its last limits."""

# ruff: noqa: F811  the fixture `site`

import pytest

from highway.errors import ReloadRefusedError
from highway.foundations.stored_keys import UNNAMED_LOG
from tests.history.edited_site import site  # noqa: F401

pytestmark = pytest.mark.slow

ENTRY = {"topic": "room/+", "log": "rooms", "retention": "7d"}
RENAMED = ENTRY | {"log": "renamed"}


def left_after(site, days):
    site.pass_days(days)
    logs = site.storage.logs
    return sum(log.log_end_offset - log.log_start_offset for name, log in logs.items() if name.startswith("rooms"))


def start(site, entry):
    site.restart(entry)
    site.publish("room/1", [1, 2, 3])


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["reload", "restart"])
@pytest.mark.parametrize("keys", [{}, {"per_topic": True}], ids=["one log", "per_topic"])
def test_the_messages_of_a_renamed_log_expire_in_time(site, how, keys):
    start(site, ENTRY | keys)
    getattr(site, how)(RENAMED)
    assert left_after(site, 3) == 3
    site.restart(RENAMED)
    site.reload(RENAMED | {"retention": "1h"})
    assert left_after(site, 3) == 3
    assert left_after(site, 3) == 0


def test_an_unlimited_log_stays(site):
    start(site, ENTRY)
    site.reload(ENTRY | {"retention": "unlimited"})
    site.restart(RENAMED)
    assert left_after(site, 1000) == 3


def test_an_entry_that_returns_is_compared_with_the_last_limits(site):
    start(site, ENTRY)
    site.reload(RENAMED)
    site.pass_days(3)
    with pytest.raises(ReloadRefusedError):
        site.reload(ENTRY | {"retention": "1d"})
    assert any("(7d -> 1d)" in warning for warning in site.restart(ENTRY | {"retention": "1d"}))
    site.reload(ENTRY | {"retention": "30d"})
    site.restart(RENAMED)
    assert left_after(site, 20) == 3
    assert left_after(site, 10) == 0


def test_limits_from_before_a_rollback_do_not_apply_to_a_log_that_was_used_since(site):
    start(site, ENTRY)
    site.reload(RENAMED)
    (stale,) = site.storage.meta.items(UNNAMED_LOG)
    site.pass_days(1)
    site.reload(ENTRY | {"retention": "unlimited"})
    site.publish("room/1", [4])
    site.reload(RENAMED)
    site.storage.put([stale])  # as after a run that didn't maintain the key
    site.restart(RENAMED)
    assert left_after(site, 1000) == 4
