"""In a cluster, `mailbox_qos` and `mailbox_full` apply at every node."""

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, receipt_rows


def test_a_node_learns_both_options_from_the_cluster(new_node):
    settings = {"topics": [COMMANDS, RECEIPTS], "limits": {"max_mailbox_bytes": "64KiB"}}
    one = new_node(**settings).start()
    one.edit(topics=[COMMANDS | {"mailbox_qos": 0, "mailbox_full": "drop"}, RECEIPTS])
    assert one.run("reload").code == 0
    two = new_node(**settings).start()

    with two.client("sender") as sender, two.client("pump") as pump:
        for _ in range(3):  # the mailbox has room for two
            sender.publish("commands/pump/set", bytes(12_000))
        wait_until(lambda: [receipt["status"] for _, receipt in receipt_rows(one)] == ["refused"])
        assert pump.subscribe(("commands/pump/#", 0)) == [0]
        assert packets.parse_publish(*pump.read_packet()).qos == 0


def test_a_qos_0_device_gets_an_unacknowledged_command_again_at_another_node(new_node):
    one, two = (new_node(topics=[COMMANDS, RECEIPTS]).start() for _ in range(2))
    with one.client("sender") as sender:
        sender.publish("commands/pump/set", b"on")

    for node in one, two:
        with node.client("pump") as pump:
            assert pump.subscribe(("commands/pump/#", 0)) == [0]
            command = packets.parse_publish(*pump.read_packet())
            assert (command.payload, command.qos) == (b"on", 1)
