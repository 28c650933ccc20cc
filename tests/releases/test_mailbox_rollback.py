"""Release 0.13.0 opens data with waiting commands, and keeps them for the next upgrade."""

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import PROGRAM, wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, ask_mailbox, outcomes_at, waiting_at
from tests.jetstream.server import NatsServer
from tests.releases.programs import release_of
from tests.releases.stored import storage_of

WITHOUT_THE_KEY = {key: value for key, value in COMMANDS.items() if key != "mailbox"}


def payloads(client, count):
    return [message.payload for message in client.messages(count)]


@pytest.mark.parametrize("engine", ["embedded", "jetstream"])
def test_the_next_upgrade_has_the_waiting_commands_again(tmp_path, request, release_0_13_0, engine):
    settings = {}
    if engine == "jetstream":
        nats = NatsServer()
        request.addfinalizer(nats.end)
        settings["storage"] = storage_of(nats)
    with SiteBroker(tmp_path, topics=[COMMANDS, RECEIPTS], **settings) as broker:
        valve = broker.client("valve", clean=False)
        valve.subscribe(("commands/valve/#", 1))
        valve.disconnect()
        sender = broker.client("sender")
        sender.publish("commands/valve/set", b"withdrawn")
        assert ask_mailbox(broker, "DELETE", topic="#").json()["withdrawn"] == 1
        for device, payload in ("pump", b"start"), ("valve", b"open"), ("pump", b"stop"):
            sender.publish(f"commands/{device}/set", payload)
        before = [(command["id"], command["payload"]) for command in waiting_at(broker)]

        broker.reload(topics=[WITHOUT_THE_KEY])
        broker.wait_for_line("no mailbox for 3 waiting commands")
        assert broker.stop() == 0
        broker.program = release_0_13_0
        assert release_of(broker.start()) == "0.13.0"
        valve = broker.client("valve", clean=False)
        assert payloads(valve, 2) == [b"withdrawn", b"open"], "a persistent session reads the log"
        valve.disconnect()
        broker.client("sender").publish("commands/pump/set", b"no command")
        assert broker.stop() == 0

        broker.program = PROGRAM
        broker.start().reload(topics=[COMMANDS, RECEIPTS])
        assert [(command["id"], command["payload"]) for command in waiting_at(broker)] == before
        pump = broker.client("pump")
        pump.subscribe(("commands/pump/#", 1))
        assert payloads(pump, 2) == [b"start", b"stop"]
        outcomes = [("withdrawn", "withdrawn"), ("start", "acknowledged"), ("stop", "acknowledged")]
        wait_until(lambda: outcomes_at(broker) == outcomes)
        assert payloads(broker.client("valve", clean=False), 1) == [b"open"], "so its waiting command comes twice"
    assert broker.lines("ERROR") == []
