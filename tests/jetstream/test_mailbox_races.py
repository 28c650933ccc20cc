"""Mailboxes at a node that is behind the others, is starting, or dies before its next checkpoint."""

import itertools

import pytest

from highway.broker.publishing.large_tables import LargeTables
from highway.broker.settings import MailboxPattern
from tests.harness import packets5
from tests.harness.broker_process import wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, ask_mailbox, waiting_at
from tests.harness.raw_client import PUBACK


@pytest.fixture
def nodes(pair):
    for node in pair:
        node.change_entries("all", expires_after_s=3600, mailbox=MailboxPattern.parse("commands/%c/#"))
    return pair


def send(client, topic, *payloads):
    for payload in payloads:
        client.send(packets5.publish(topic, payload, qos=1, packet_id=1))
    assert [ack.reason_code for ack in client.acks()] == [0] * len(payloads)


def withdraw(node, payload):
    mailboxes = node.broker.dispatcher.mailboxes
    assert mailboxes.withdraw([one for one in mailboxes.table.commands.values() if one.message.payload == payload])
    node.settle()


def payloads_in(table):
    return sorted(command.message.payload for command in table.commands.values())


def test_a_delivery_at_a_node_that_is_behind_does_not_undo_a_withdrawal(nodes):
    office, far = nodes
    pump, sender = far.connect5("pump", receive_maximum=1), far.connect5("sender")
    pump.subscribe(("commands/pump/#", 1))
    send(sender, "commands/pump/set", b"first", b"second")
    first = pump.message()
    office.follow()
    withdraw(office, b"second")

    # Nothing reaches this node or leaves it before `follow`, as with a cut link.
    for _ in range(20):  # the changes of a busy node outrank those of a quiet one
        sender.feed(packets5.publish("plant/1", b"1", qos=0))
    pump.feed(packets5.ack(PUBACK, first.packet_id))
    far.scheduler.run()
    assert pump.payloads() == [b"second"], "this node can't know better yet"
    far.settle()
    for node in far, office:
        node.follow()
        assert payloads_in(node.broker.dispatcher.mailboxes.table) == []


@pytest.mark.sampled
@pytest.mark.parametrize("steps", [0, 1, 99])
def test_a_starting_node_learns_of_the_commands_that_are_added_and_ended_while_it_loads(nodes, steps):
    running, starting = nodes
    sender = running.connect5("sender")
    send(sender, "commands/pump/set", b"ended first", b"kept", b"ended last")
    starting.follow()
    tables = LargeTables(starting.storage)
    list(itertools.islice(tables.steps, steps))
    send(sender, "commands/pump/set", b"added", b"added and ended")
    for payload in b"ended first", b"ended last", b"added and ended":
        withdraw(running, payload)
    starting.follow()
    tables.finish()
    assert payloads_in(tables.commands) == [b"added", b"kept"]
    assert tables.commands.size == running.broker.dispatcher.mailboxes.table.size


@pytest.mark.slow
def test_a_command_and_a_withdrawal_outlive_the_retention_of_their_logs_while_no_node_runs(server, new_node):
    def stored_messages():
        streams = [one for account in server.state()["account_details"] for one in account["stream_detail"]]
        return sum(one["state"]["messages"] for one in streams if one["name"] in ("HW_log-commands", "HW_log-receipts"))

    node = new_node(topics=[entry | {"retention": "2s"} for entry in (COMMANDS, RECEIPTS)]).start()
    sender = node.client("sender")
    sender.publish("commands/pump/set", b"start")
    sender.publish("commands/valve/set", b"withdrawn")
    assert ask_mailbox(node, "DELETE", topic="commands/valve/#").json()["withdrawn"] == 1
    node.kill()
    wait_until(lambda: not stored_messages(), every=0.2, what="retention")
    assert [command["payload"] for command in waiting_at(node.start())] == ["start"]
