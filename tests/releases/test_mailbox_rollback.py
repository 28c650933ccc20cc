"""Earlier releases open data with waiting commands: 0.14.0 delivers them, and 0.13.0 keeps them for the next upgrade."""

import pytest

from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.broker_process import PROGRAM, wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, ask_mailbox, outcomes_at, receipt_rows, waiting_at
from tests.jetstream.server import NatsServer
from tests.releases.programs import release_of
from tests.releases.stored import storage_of

WITHOUT_THE_KEY = {key: value for key, value in COMMANDS.items() if key != "mailbox"}


def statuses(broker):
    return [receipt["status"] for _, receipt in receipt_rows(broker)]


def payloads(client, count):
    return [message.payload for message in client.messages(count)]


@pytest.fixture(params=["embedded", "jetstream"])
def settings(request):
    nats = NatsServer() if request.param == "jetstream" else None
    yield {} if nats is None else {"storage": storage_of(nats)}
    if nats is not None:
        nats.end()


def test_0_14_0_delivers_the_waiting_commands_once_the_options_are_removed(tmp_path, release_0_14_0, settings):
    with_options = [COMMANDS | {"mailbox_qos": 1, "mailbox_full": "drop"}, RECEIPTS]
    limits = {"max_mailbox_bytes": "64KiB"}
    with SiteBroker(tmp_path, topics=[COMMANDS, RECEIPTS], limits=limits, **settings) as broker:
        broker.reload(topics=with_options)
        sender = broker.client("sender")
        sent = [b"start", bytes(12_000), bytes(12_000)]
        for payload in *sent, bytes(12_000):
            sender.publish("commands/pump/set", payload)
        wait_until(lambda: statuses(broker) == ["refused"])
        with broker.client("pump") as pump:
            pump.subscribe(("commands/pump/#", 0))
            assert packets.parse_publish(*pump.read_packet()).qos == 1  # and it stays unacknowledged

        broker.reload(topics=[COMMANDS, RECEIPTS])
        assert broker.stop() == 0
        broker.program = release_0_14_0
        assert release_of(broker.start()) == "0.14.0"
        pump = broker.client("pump")
        pump.subscribe(("commands/pump/#", 1))
        assert payloads(pump, 3) == sent
        wait_until(lambda: statuses(broker) == ["refused", *["acknowledged"] * 3])
        assert waiting_at(broker) == []
    assert [line for line in broker.lines("ERROR") if "acknowledged and dropped" not in line] == []


def test_the_next_upgrade_has_the_waiting_commands_again(tmp_path, release_0_13_0, settings):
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
