"""What earlier edits have left stays in force after a restore, and after a move into a cluster."""

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.commands import output_of
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer
from tests.server.consent.renaming import (
    TOPICS,
    apply_quietly,
    command,
    in_web,
    leave_backlog,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    problems,
    resume,
    sent,
    to_web,
)
from tests.sinks.conftest import web  # noqa: F401  a fixture

# ruff: noqa: F811  the fixtures
pytestmark = pytest.mark.slow
COMMANDS = {"topic": "commands/#", "log": "commands", "expires_after": "1d"}


@pytest.fixture(params=["restore", "migrate"])
def move(request, tmp_path):
    """Stop a site, and return another one with its data."""

    def move(site, **settings):
        if request.param == "migrate":
            server = NatsServer()
            request.addfinalizer(server.end)
            settings["storage"] = storage_of(server)
        target = SiteBroker(tmp_path, **{"topics": TOPICS, **settings})
        request.addfinalizer(lambda: target.process and target.kill())
        assert site.stop() == 0
        if request.param == "migrate":
            output_of("migrate", "--from", site.config, "--to", target.config)
        else:
            output_of("backup", "create", tmp_path / "backup", "-c", site.config)
            output_of("backup", "restore", tmp_path / "backup", "-c", target.config)
        return target.start()

    return move


def test_the_backlogs_of_a_renamed_and_a_narrowed_sink_still_wait(new_site, web, move):
    site = new_site(sinks={"old": to_web(web, start="latest"), "wide": to_web(web, topics=["out/#"])})
    sent(site, "wide")
    pause(site, "wide")
    publish_all(site.port, "out/a", [b'{"n": 9}'])
    leave_backlog(site)
    sinks = {"new": to_web(web, start="latest"), "wide": to_web(web, topics=["out/b"])}
    objection(site, "start", sinks=sinks)
    resume(site, "wide")
    target = move(site, sinks=sinks)
    wait_until(lambda: len(problems(target)) == 2)
    command(target, "reload", "--rename", "old", "new")
    sent(target, "new")
    apply_quietly(target, "reload", sinks=sinks | {"wide": to_web(web, topics=["out/#"])})
    sent(target, "wide")
    assert in_web(web) == [0, 1, 2, 3, 9]


def test_a_log_without_an_entry_keeps_its_limits_and_a_withdrawn_command_stays_away(new_site, move):
    archive = {"topic": "archive/#", "log": "archive", "retention": "30d"}
    site = new_site(topics=[archive, COMMANDS | {"mailbox": "commands/%c/#"}])
    with site.client("door", clean=False) as device:
        device.subscribe(("commands/door/#", 1))
    publish_all(site.port, "archive/a", [b"old"])
    publish_all(site.port, "commands/door/do", [b"wrong"])
    command(site, "mailbox", "withdraw", "commands/#", "--apply")
    site.reload(topics=[COMMANDS])
    target = move(site, topics=[COMMANDS])
    assert ask(target, "logs/archive")["retention_ms"] == 30 * 86_400_000
    publish_all(target.port, "commands/door/do", [b"ordinary"])
    with target.client("door", clean=False) as device:
        assert device.message().payload == b"ordinary"
