"""The faults that the crash campaign's ledger of commands must find."""

import sys

import pytest

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.command_ledger import ENTRIES, CommandLedger, outcomes_at

FAULTY_BROKER = """
import runpy
from highway.broker.mailboxes.mailboxes import Mailboxes
from highway.broker.mailboxes.table import CommandTable
from highway.broker.publishing.dispatcher import Dispatcher
{fault}
runpy.run_module("highway", run_name="__main__")
"""
FAULTS = {
    # A start loads no command of one device.
    "loss": """
follow = CommandTable.follow
CommandTable.follow = lambda table, key, value: None if b"hibernator" in key else follow(table, key, value)
""",
    # The copy of an acknowledged command stays.
    "repeat": """
add_own = Dispatcher.add_own
Dispatcher.add_own = lambda self, topic, payload, puts: add_own(self, topic, payload, puts * (b"withdrawn" in payload))
""",
    # A withdrawal is only in memory.
    "withdrawal": """
Mailboxes.withdraw = lambda self, commands: [self.table.remove(one) or one for one in commands if one in self.table]
""",
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", FAULTS)
def test_the_ledger_finds_a_planted_fault(tmp_path, kind):
    broker = BrokerProcess(tmp_path, topics=[entry | {"durability": "SAFE"} for entry in ENTRIES])
    broker.program = [sys.executable, "-c", FAULTY_BROKER.format(fault=FAULTS[kind])]
    ledger = CommandLedger([broker], seed=0)
    with broker:
        ledger.start()
        try:
            ledger.wait_for_progress()
            wait_until(lambda: "acknowledged" in dict(outcomes_at(broker)).values())
        finally:
            broker.kill()
            ledger.stop()
        broker.start()
        ledger.check()
    assert {fault.partition(":")[0] for fault in ledger.faults} == {kind}
