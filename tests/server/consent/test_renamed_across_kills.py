"""A kill during a rename loses nothing, and writes nothing twice."""

import sys

import pytest

from tests.harness.broker_process import PROGRAM
from tests.server.consent.renaming import (
    command,
    database,  # noqa: F401  a fixture
    in_table,
    leave_backlog,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    postgresql,  # noqa: F401  a fixture
    problems,
    publish,
    resume,
    sent,
    to_table,
)

# ruff: noqa: F811  the fixtures
pytestmark = pytest.mark.slow
RENAME = ["reload", "--rename", "old", "new"]
WRITES = {"the rename": 1, "a part of the state": 2, "the whole state": 3}


def restart_with(site, step):
    assert site.stop() == 0
    site.program = [sys.executable, "-m", "tests.server.consent.killed_rename", str(step)]
    site.start()
    site.program = PROGRAM


def rename_until_killed(site):
    site.run(*RENAME)
    assert site.wait() < 0


@pytest.mark.sampled
@pytest.mark.parametrize("last_write", WRITES)
def test_the_next_start_completes_a_rename(new_site, database, last_write):
    section = to_table(database)
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    publish(site, None)
    restart_with(site, WRITES[last_write])
    site.edit(sinks={"new": section})
    rename_until_killed(site)
    site.start()
    assert not problems(site)
    assert resume(site, "new")["set_aside"] == 1
    command(site, *RENAME)  # the operator can't know that the first one has worked
    publish(site, 4)
    sent(site, "new")
    assert in_table(database) == [0, 1, 2, 3, 4]


def test_the_old_name_continues_if_the_edit_is_undone_after_the_kill(new_site, database):
    section = to_table(database)
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    restart_with(site, WRITES["a part of the state"])
    site.edit(sinks={"new": section})
    rename_until_killed(site)
    site.edit(sinks={"old": section})
    site.start()
    resume(site, "old")
    pause(site, "old")
    publish(site, 4)
    site.edit(sinks={"new": section})
    command(site, *RENAME)
    resume(site, "new")
    assert in_table(database) == [0, 1, 2, 3, 4]


def test_the_next_start_completes_a_hand_over_to_a_name_that_runs_already(new_site, database):
    section = to_table(database, start="latest")
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    objection(site, "start", sinks={"new": section})
    restart_with(site, WRITES["the rename"])
    pause(site, "new")  # or it would write what the disk then forgets
    rename_until_killed(site)
    site.start()
    resume(site, "new")
    assert not problems(site)
    assert in_table(database) == [0, 1, 2, 3]


@pytest.mark.sampled
@pytest.mark.parametrize("is_killed_first", [False, True])
def test_rows_whose_position_was_never_stored_are_not_written_again(new_site, database, is_killed_first):
    section = to_table(database)
    site = new_site()
    restart_with(site, "positions")
    site.reload(sinks={"old": section})
    publish(site, 0, 1)
    sent(site, "old")
    if is_killed_first:
        pause(site, "old")
        publish(site, None)  # acknowledged after the pause is stored
        site.restart()
    site.edit(sinks={"new": section})
    command(site, *RENAME)
    publish(site, 2)
    resume(site, "new")
    site.restart()
    publish(site, 3)
    resume(site, "new")
    assert in_table(database) == [0, 1, 2, 3]
