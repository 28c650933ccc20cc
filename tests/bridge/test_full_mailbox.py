"""A real gateway forwards commands to a centre whose mailbox is full."""

import pytest

from tests.bridge.conftest import Bridged
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.command_ledger import ENTRIES, outcomes_at, waiting_at
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

# The mailbox holds about 25 of them, so the rest exceeds even an empty one.
COMMANDS = [b"%03d" % number + bytes(600) for number in range(60)]


@pytest.mark.parametrize("is_backlog", [True, False], ids=["backlog", "live"])
def test_the_commands_wait_at_the_gateway_and_hold_up_nothing_else(tmp_path, is_backlog):
    centre = BrokerProcess(tmp_path, topics=ENTRIES, limits={"max_mailbox_bytes": "64KiB"})
    gateway = Bridged(tmp_path / "gateway", centre.port, topics=["commands/# out 1", "up/# out 1"])
    with gateway.process as site, centre:
        gateway.wait_until_connected()
        if is_backlog:
            gateway.command("pause", "up")
        publish_all(site.port, "commands/pump/set", COMMANDS, window=100 if is_backlog else 3)
        publish_all(site.port, "commands/valve/set", [b"open"])
        publish_all(site.port, "up/level", [b"1", b"2"])
        if is_backlog:
            gateway.command("resume", "up")
        centre.wait_for_line("the mailbox of the client id 'pump' is full")
        wait_until(lambda: len(read_log(centre.port, "up/#")) == 2, every=0.1)
        wait_until(lambda: waiting_at(centre, client="valve"))

        pump = centre.client("pump")
        pump.subscribe(("commands/pump/#", 1))
        assert [message.payload for message in pump.messages(len(COMMANDS))] == COMMANDS
        assert gateway.wait_until_sent()["skipped"] == 0
        wait_until(lambda: not waiting_at(centre, client="pump"))
        assert pump.waiting_messages() == []
        assert [command["payload"] for command in waiting_at(centre)] == ["open"]
        wait_until(lambda: len(outcomes_at(centre)) >= len(COMMANDS))
        # The receipts of commands that have just arrived can be stored before those of older ones.
        assert sorted(outcomes_at(centre)) == [(command.decode(), "acknowledged") for command in COMMANDS]
