"""A bridge finds subscriptions and commands in its session that it wouldn't have asked for."""

import pytest

from tests.bridge.commands import in_loop
from tests.bridge.connected_gateway import ConnectedGateway
from tests.bridge.peers import running
from tests.harness.broker_process import free_port
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.slow

COMMANDS = [("c/door", b"%d" % number) for number in range(300)]


def send_commands(port, qos):
    with RawClient.connected(port, "office") as office:
        for topic, payload in COMMANDS:
            office.publish(topic, payload, qos=qos)


@pytest.mark.parametrize("protocol", [5, "3.1.1"])
@pytest.mark.parametrize(("item", "stored"), [("c/# in 2", COMMANDS), ("readings/# out 1", [])])
@in_loop
async def test_queued_qos_2_commands_are_taken_once(tmp_path, protocol, item, stored):
    port = free_port()
    with running("mosquitto", tmp_path, port), ConnectedGateway(tmp_path / "gateway", port) as gateway:
        with RawClient.connected(port, "site7", clean=False) as earlier:
            earlier.subscribe(("c/#", 2))
        send_commands(port, qos=2)
        await gateway.start_bridge(topics=[item], protocol=protocol)
        await gateway.connect()
        assert (gateway.stored, gateway.logins) == (stored, 1)
        await gateway.stop_bridge()
        with RawClient.connected(port, "site7", clean=False) as later:
            assert (later.session_present, later.waiting_messages()) == (True, [])


@pytest.mark.sampled
@pytest.mark.parametrize("make", ["mosquitto", "nats-server"])
@pytest.mark.parametrize("topics", [["c/door in 1", "c/# in 1"], ["c/# in 1"]], ids=["added", "replaced"])
@in_loop
async def test_a_wider_filter_loses_no_command_that_waits_for_the_narrow_one(tmp_path, make, topics):
    port = free_port()
    # With a small window, most commands still wait at the other broker when the new filter is granted.
    window = "max_inflight_messages 5"
    if make == "nats-server":
        window = f'mqtt {{listen: "127.0.0.1:{port}", max_ack_pending: 5}}'
    with running(make, tmp_path, port, window), ConnectedGateway(tmp_path / "gateway", port) as gateway:
        await gateway.start_bridge(topics=["c/door in 1"], protocol="3.1.1")
        await gateway.connect()
        await gateway.disconnect()
        send_commands(port, qos=1)
        await gateway.start_bridge(topics=topics, protocol="3.1.1")
        await gateway.connect()
        await gateway.wait_for({COMMANDS[-1]: 1})
        assert gateway.stored == COMMANDS
        await gateway.stop_bridge()
