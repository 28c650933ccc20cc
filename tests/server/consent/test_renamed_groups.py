"""The jobs of a named group go to its new name, or wait until the operator gives them up."""

import sys

import pytest

from tests.harness.broker_process import PROGRAM, wait_until
from tests.harness.jobs import crash, shown, worker
from tests.server.consent.renaming import (
    WAYS,
    advised,
    apply_quietly,
    command,
    follow,
    jobs_of,
    new_site,  # noqa: F401  a fixture
    objection,
    problems,
    publish,
    refusal,
)

# ruff: noqa: F811  the fixture
pytestmark = pytest.mark.slow
OLD, NEW = "$share/old/plant/#", "$share/new/plant/#"
ALL = {"topic": "plant/#"}


@pytest.fixture
def site(new_site):
    """A broker whose group has finished the jobs 0 and 1, but not 2 and 3."""
    site = new_site(groups={"old": ALL})
    publish(site, 0, 1)
    assert jobs_of(site, OLD) == [0, 1]
    publish(site, 2, 3)
    return site


@pytest.mark.parametrize("way", WAYS)
def test_the_new_name_gets_the_unfinished_jobs_and_can_give_them_back(site, way):
    text = objection(site, way, groups={"new": ALL})
    assert advised(text) == ["reload", "--rename", OLD, NEW]
    publish(site, 4)
    follow(site, text)
    site.restart()
    assert (shown(site, NEW)["waiting"], shown(site, OLD)["status"], problems(site)) == (3, 404, [])
    follow(site, objection(site, way, groups={"old": ALL}))
    assert jobs_of(site, OLD) == [2, 3, 4]


@pytest.mark.parametrize(("flags", "is_logged"), [(["--rename", OLD, NEW], False), (["--allow-trim"], True)])
def test_only_jobs_that_are_given_up_are_logged_as_undelivered(site, flags, is_logged):
    site.edit(groups={"new": ALL})
    command(site, "reload", *flags)
    assert site.stop() == 0  # which logs the pending counts
    assert any("will not be delivered" in line for line in site.stderr) == is_logged


@pytest.mark.parametrize("way", WAYS)
def test_a_narrower_group_needs_consent_and_gets_its_part(site, way):
    publish(site, 4, topic="plant/b")
    text = objection(site, way, groups={"old": {"topic": "plant/b"}})
    assert advised(text) == ["reload", "--rename", OLD, "$share/old/plant/b", "--allow-trim"]
    assert "would lose messages" in refusal(site, *advised(text)[1:-1])
    follow(site, text)
    assert jobs_of(site, "$share/old/plant/b") == [4]


@pytest.mark.parametrize("way", WAYS)
def test_two_groups_become_one(new_site, way):
    site = new_site(groups={name: {"topic": f"plant/{name}"} for name in "ab"})
    for number, name in enumerate("baba"):
        publish(site, number, topic=f"plant/{name}")
    text = objection(site, way, groups={"new": ALL})
    command(site, *advised(text))
    if left := problems(site):
        follow(site, left[0])
    assert jobs_of(site, NEW) == [0, 1, 2, 3]


def test_jobs_go_to_a_group_whose_filter_is_widened_for_them(new_site):
    site = new_site(groups={"old": {"topic": "plant/a"}, "new": {"topic": "plant/b"}})
    publish(site, 0)
    publish(site, 1, topic="plant/b")
    text = refusal(site, groups={"new": ALL})
    follow(site, text)
    assert jobs_of(site, NEW) == [0, 1]


def test_a_wrong_rename_changes_nothing(site):
    assert "the file still has it" in refusal(site, "--rename", OLD, NEW, groups={"old": ALL, "new": ALL})
    site.edit(groups={"new": ALL})
    assert "no named group has that name" in refusal(site, "--rename", "$share/odl/plant/#", NEW, "--allow-trim")
    assert f"it has these: {NEW}" in refusal(site, "--rename", OLD, "new", "--allow-trim")
    assert jobs_of(site, OLD) == [2, 3]


def test_jobs_that_a_member_holds_need_a_flag_only_if_a_successor_appears(site):
    with worker(site, group=OLD) as member:
        member.messages(2)
        follow(site, refusal(site, groups={"new": ALL}))
    with worker(site, group=NEW) as member:
        assert len(member.messages(2)) == 2
        apply_quietly(site, "reload", groups={})


@pytest.mark.parametrize("way", WAYS)
def test_jobs_are_given_up_only_with_consent(site, way):
    text = objection(site, way, groups={})
    assert advised(text) == ["reload", "--allow-trim"]
    assert shown(site, OLD)["waiting"] == 2
    follow(site, text)
    assert shown(site, OLD)["status"] == 404


@pytest.mark.parametrize("way", WAYS)
def test_a_group_without_jobs_is_renamed_without_a_flag(site, way):
    assert jobs_of(site, OLD) == [2, 3]
    apply_quietly(site, way, groups={"new": ALL})
    assert shown(site, OLD)["status"] == 404


def test_adding_the_name_again_ends_the_problem(site):
    objection(site, "start", groups={})
    apply_quietly(site, "reload", groups={"old": ALL})
    assert jobs_of(site, OLD) == [2, 3]


@pytest.mark.parametrize("step", ["_hand_over", "_settle"])
def test_a_kill_during_the_rename_keeps_the_jobs(site, step):
    assert site.stop() == 0
    function = f"highway.server.consent.groups.RemovedGroups.{step}@1"
    site.program = [sys.executable, "-m", "tests.harness.killed_command", function]
    site.start()
    site.program = PROGRAM
    site.run(*advised(refusal(site, groups={"new": ALL})))
    assert site.wait() < 0
    site.start()
    wait_until(lambda: problems(site))
    follow(site, problems(site)[0])
    assert jobs_of(site, NEW) == [2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_a_group_that_ran_beside_the_old_one_is_not_advised(new_site, way):
    site = new_site(groups={"old": ALL})
    site.reload(groups={"old": ALL, "beside": ALL})
    publish(site, 0)
    assert advised(objection(site, way, groups={"beside": ALL})) == ["reload", "--allow-trim"]
    site.edit(groups={"beside": ALL, "new": ALL, "old": {"topic": "#"}})
    ran = site.run("reload")
    assert advised(ran.out.decode() + ran.err) == ["reload", "--rename", OLD, "$share/old/#"]


@pytest.mark.parametrize("is_ordered", [True, False])
def test_a_group_on_hold_keeps_its_ordering_across_starts(new_site, is_ordered):
    section = ALL | {"ordered": is_ordered}
    site = new_site(groups={"old": section})
    publish(site, 0, 1)
    objection(site, "start", groups={"new": section})
    assert shown(site, OLD)["ordered"] == is_ordered
    site.restart()
    assert shown(site, OLD)["ordered"] == is_ordered


def test_a_group_on_hold_still_skips_a_job_by_max_deliveries(new_site):
    site = new_site(groups={"old": ALL | {"max_deliveries": 2}})
    publish(site, 0, 1)
    text = objection(site, "start", groups={})
    assert shown(site, OLD)["max_deliveries"] == 2
    site.restart()
    crash(site, 2, OLD)
    assert jobs_of(site, OLD) == [1]
    with worker(site, group=OLD):
        follow(site, text)
        assert shown(site, OLD)["max_deliveries"] is None  # it is an ordinary group now
