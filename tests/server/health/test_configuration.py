"""A failed reload is a problem until its edit is applied or taken back."""

import pytest

from highway.server.health.kinds import UNAPPLIED_FOR_S, ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [IGNORE_PGPY, pytest.mark.slow]


def fail_a_reload(site):
    site.monkeypatch.setattr("highway.server.reloader.UNDO_CHECK_S", 0.02)
    site.write(typo=1)
    assert highway("reload", "--data-dir", site.data).code != 0
    assert site.found(ProblemKind.FAILED_RELOAD)


def test_a_failed_reload_is_notified_after_an_hour_without_quoting_the_file(site):
    site.start()
    fail_a_reload(site)
    assert site.settled_mails("reload") == []
    site.pass_time(UNAPPLIED_FOR_S)
    (mail,) = site.settled_mails("reload")
    assert "typo" not in mail
    site.write()
    wait_until(lambda: site.mails("The reload no longer fails"))


def test_commenting_out_the_mistake_ends_the_failure_even_if_a_restart_is_pending(site):
    site.start()
    site.write(storage=site.config["storage"] | {"journal_file_bytes": "5MiB"})
    site.command("reload")
    assert site.reloader.needs_restart
    file = site.folder / "highway.yaml"
    accepted = file.read_text()
    fail_a_reload(site)
    file.write_text(f"{accepted}\n# typo: 1\n")
    wait_until(lambda: not site.found(ProblemKind.FAILED_RELOAD))


@pytest.mark.parametrize("edit", [{"another_typo": 1}, {"limits": {"max_inflight": 7}}])
def test_the_failure_stays_while_the_files_have_unapplied_changes(site, edit):
    async def noted_check():
        answers.append(await check())
        return answers[-1]

    site.start()
    answers = []
    check = site.reloader._has_nothing_to_apply
    site.reloader._has_nothing_to_apply = noted_check
    fail_a_reload(site)
    site.write(**edit)
    wait_until(lambda: answers)
    assert site.found(ProblemKind.FAILED_RELOAD)
