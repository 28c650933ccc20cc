"""No edit, restart or seek deletes messages or skips a backlog without consent. `ledger/runs.py` has the rules."""

import pytest

from tests.harness.depth import seeds
from tests.server.edits.ledger import runs
from tests.server.edits.ledger.rounds import Round
from tests.server.edits.ledger.site import Node, Site

pytestmark = pytest.mark.slow

WORKERS = "$share/workers1/jobs/print/+"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(12))
def test_nothing_is_lost_without_consent(seed):
    report = runs.failure_of(seed)
    assert not report, f"{report}\n\nTo repeat it: make model KIND=edits-ledger SEED={seed} RUNS=1"


@pytest.fixture
def run():
    with runs.Run(0, []) as run:
        run.prepare()
        yield run


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "rule"),
    [
        ("retention trim plant1 --before latest --apply", "stored: messages are deleted"),
        ("retention trim _history-meter1 --before latest --apply", "stored: readings are deleted"),
        ("bridge seek bridge1 --to latest", "backlog: bridge never gets"),
        ("sink seek http1 --to latest", "backlog: http never gets"),
        (f"groups seek {WORKERS} --to latest", "backlog: workers never gets"),
        ("mailbox withdraw # --apply", "backlog: devices never gets"),
        ("bridge seek bridge1 --to earliest", "barred: bridge gets a message that it has finished"),
    ],
)
def test_the_ledger_notices_a_command_that_it_was_not_told_of(run, command, rule):
    """Without this, a seed could pass only because the ledger is blind."""

    def finish():
        run.audit.check_stored()
        run.drain()

    run.site.must(run.site.first, *command.split())
    with pytest.raises(AssertionError, match=rule):
        finish()


@pytest.mark.parametrize("way", [Round._reload, Round._restart])
def test_the_ledger_notices_a_broker_that_removes_a_bridge_without_asking(run, monkeypatch, way):
    command, start_with = Site.command, Node.start_with

    def always_consenting(site, node, *words):
        return command(site, node, *words, *["--allow-trim"] * (words == ("reload",)))

    monkeypatch.setattr(Site, "command", always_consenting)
    monkeypatch.setattr(Node, "start_with", lambda node, *_: start_with(node, "--allow-trim"))
    monkeypatch.setattr(run.editor, "edit", lambda layout: [f"remove {layout.readers.pop('bridge').name}"])
    with pytest.raises(AssertionError, match="told: no advice names the loss of bridge1"):
        Round(run).play(way)
