"""The steps of the guide for a customer who leaves, as they are written."""

import json
import shutil

import pytest

from highway.foundations.stored_keys import OPEN_CONNECTION
from tests.erasure.traces import files_with
from tests.harness.access import SiteBroker, add_users
from tests.harness.connection_events import ENTRY, ONLINE, expect_reasons, stored_events, wait_for_queued_events
from tests.harness.guides import ROOT, Terminal, blocks, commands_of, section
from tests.harness.http import ask

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    """A running broker, and the logins of its users."""
    logins = add_users(tmp_path / "passwd", "acme-7", "other")
    with SiteBroker(tmp_path, topics=[ENTRY], auth={"password_file": "passwd", "anonymous": True}) as broker:
        yield broker, logins


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")
def test_the_steps_of_the_guide_leave_only_the_other_customers(site):
    broker, logins = site
    with broker.client("pump", clean=False, will=("c/acme/pump", b"gone", 1, True), **logins["acme-7"]) as pump:
        address = "{}:{}".format(*pump.socket.getsockname()).encode()
        pump.subscribe(("c/acme/pump/set", 1))
        pump.publish("c/acme/pump", b"1")
    broker.client("valve", clean=False, **logins["other"]).disconnect()
    wait_for_queued_events(broker)  # its client is anonymous
    expect_reasons(broker, "pump", ONLINE, "lost")
    guide = section((ROOT / "docs/erasure.md").read_text(), "A customer leaves")
    drop, find, erase = map(commands_of, blocks(guide, "console"))
    terminal = Terminal(broker.directory, broker.port)

    terminal.run("highway users rm acme-7 && highway reload")
    for command, output in drop + find:
        assert terminal.run(command).splitlines() == output
    broker.stop()
    assert files_with(broker.data, address)
    for command, _ in erase:
        assert "2 topics erased" in terminal.run(command)

    assert [files_with(broker.data, trace) for trace in (address, b"acme", b"pump")] == [[], [], []]
    broker.start()
    assert [session["client"] for session in ask(broker, "sessions")] == ["valve"]
    expect_reasons(broker, "valve", ONLINE, "disconnect")


@pytest.mark.parametrize("entries", [[ENTRY], []], ids=["events on", "events off"])
def test_an_erased_connection_that_was_open_at_a_kill_gets_no_crash_event(site, entries):
    broker, logins = site
    broker.client("pump/1", **logins["acme-7"])
    broker.client("valve", **logins["other"])
    wait_for_queued_events(broker)
    broker.reload(topics=entries)
    broker.kill()
    assert files_with(broker.data, OPEN_CONNECTION + b"pump/1")

    erased = broker.run("log", "erase", "$highway/connections/pump%2F1", "--apply", "--json")

    assert [(one["messages"], one["other"]) for one in json.loads(erased.out)["topics"]] == [(1, 1)]
    assert files_with(broker.data, OPEN_CONNECTION + b"pump/1") == files_with(broker.data, b"acme-7") == []
    broker.edit(topics=[ENTRY])
    broker.start()
    expect_reasons(broker, "valve", ONLINE, "crash")
    assert stored_events(broker, "pump/1") == []
