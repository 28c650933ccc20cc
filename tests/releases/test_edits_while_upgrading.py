"""The restart that upgrades notices an edit as any other start does.

0.17.0 is the newest release whose LAST_RUN lacks the bridges, sinks and groups, so the start reads `last-good.yaml`.
"""

import pytest

from highway.config.last_run import LAST_GOOD
from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.jobs import shown
from tests.harness.publisher import publish_all
from tests.releases.programs import LAST_RELEASE
from tests.server.consent.renaming import (
    TOPICS,
    advised,
    apply_quietly,
    command,
    follow,
    in_web,
    leave_backlog,
    objection,
    publish,
    sent,
    to_web,
)
from tests.sinks.conftest import web  # noqa: F401  a fixture

# ruff: noqa: F811  the fixture
pytestmark = pytest.mark.slow
COMMANDS = {"topic": "commands/#", "log": "commands", "expires_after": "1d"}


@pytest.fixture
def old_site(request, tmp_path, released):
    """Start a site with an earlier release. Its next start is the upgrade."""

    def old_site(release="0.17.0", **settings):
        site = SiteBroker(tmp_path, **{"topics": TOPICS, **settings})
        request.addfinalizer(lambda: site.process and site.kill())
        current, site.program = site.program, released(release)
        site.start()
        site.program = current
        return site

    return old_site


@pytest.mark.parametrize("release", ["0.17.0", LAST_RELEASE])
def test_a_renamed_sink_keeps_its_backlog(old_site, web, release):
    site = old_site(release, sinks={"old": to_web(web, start="latest")})
    leave_backlog(site)
    text = objection(site, "start", sinks={"new": to_web(web, start="latest")})
    assert advised(text) == ["reload", "--rename", "old", "new"]
    follow(site, text)
    sent(site, "new")
    assert in_web(web) == [0, 1, 2, 3]


def test_a_renamed_sink_without_a_backlog_repeats_nothing(old_site, web):
    site = old_site(sinks={"old": to_web(web)})
    publish(site, 0)
    sent(site, "old")
    follow(site, objection(site, "start", sinks={"new": to_web(web)}))
    publish(site, 1)
    wait_until(lambda: in_web(web)[-1] == 1)
    assert in_web(web) == [0, 1]


def test_a_renamed_group_is_advised_its_own_successor(old_site):
    others = {"checkers": {"topic": "plant/#"}}
    site = old_site(groups={"old": {"topic": "plant/#"}, **others})
    publish_all(site.port, "plant/a", [b"job"])
    text = objection(site, "start", groups={"new": {"topic": "plant/#"}, **others})
    assert advised(text) == ["reload", "--rename", "$share/old/plant/#", "$share/new/plant/#"]


def test_a_group_on_hold_keeps_its_keys(old_site):
    site = old_site(groups={"old": {"topic": "plant/#", "ordered": True, "max_deliveries": 3}})
    publish(site, 0)
    objection(site, "start", groups={})
    group = shown(site, "$share/old/plant/#")
    assert (group["ordered"], group["max_deliveries"]) == (True, 3)


def test_an_upgrade_without_an_edit_asks_nothing(old_site, web):
    site = old_site(sinks={"old": to_web(web)}, groups={"workers": {"topic": "plant/#"}})
    leave_backlog(site)
    apply_quietly(site, "start")


def test_a_damaged_copy_of_the_last_settings_prevents_no_upgrade(old_site):
    site = old_site()
    assert site.stop() == 0
    (site.data / LAST_GOOD).write_text("topics: [\0")
    site.start()
    apply_quietly(site, "reload")


def test_a_withdrawn_command_does_not_arrive_once_the_mailbox_is_removed(old_site):
    site = old_site(topics=[COMMANDS | {"mailbox": "commands/%c/#"}])
    with site.client("door", clean=False) as device:
        device.subscribe(("commands/door/#", 1))
    publish_all(site.port, "commands/door/do", [b"wrong"])
    command(site, "mailbox", "withdraw", "commands/#", "--apply")
    apply_quietly(site, "start", topics=[COMMANDS])
    publish_all(site.port, "commands/door/do", [b"ordinary"])
    with site.client("door", clean=False) as device:
        assert device.message().payload == b"ordinary"
