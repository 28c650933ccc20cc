"""`clean_session`, `resubscribe` and `local_state_topic`, with which a bridge behaves like one of mosquitto."""

import pytest

from tests.bridge.messages import publish, retained, stored, subscriber
from tests.harness.broker_process import wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.mosquitto import Mosquitto, mosquitto_pub
from tests.importing.installation import needs_broker

pytestmark = pytest.mark.slow


def test_a_clean_session_fetches_nothing_of_an_outage_and_reports_no_loss(new_pair):
    pair = new_pair(topics=["valve/# in 1"], clean_session=True)
    valve = subscriber(pair.gateway, "valve/#")

    def connect_and_command(payload):
        """Only a retained command shows when the bridge has subscribed."""
        with pair.central.client("operator") as operator:
            operator.publish("valve/mode", payload, retain=True)
            pair.proxy.flow()
            assert valve.message().payload == payload
            operator.publish("valve/1", b"live")
            assert valve.message().payload == b"live"

    connect_and_command(b"first")
    pair.proxy.refuse()
    pair.wait_for(lambda status: status["state"] != "connected")
    publish(pair.central, "valve/1", b"stale")
    connect_and_command(b"second")
    status = pair.status()
    assert (status["sessions_lost"], status["error"]) == (0, None)


@needs_broker
@pytest.mark.parametrize("protocol", ["3.1.1", 5])
def test_resubscribing_fetches_a_value_that_the_other_broker_did_not_queue(new_gateway, protocol, tmp_path):
    central = Mosquitto(tmp_path, "other").start()
    try:
        with FaultProxy(central.port) as proxy:
            mosquitto_pub(central.port, "-r", "-t", "plant/mode", "-m", "old")
            gateway = new_gateway(proxy.port, topics=["plant/# in 1"], protocol=protocol, resubscribe=True)
            wait_until(lambda: retained(gateway.process, "plant/mode") == [b"old"])
            proxy.refuse()
            gateway.wait_for(lambda status: status["state"] != "connected")
            mosquitto_pub(central.port, "-r", "-t", "plant/mode", "-m", "new")
            central.settle()
            proxy.flow()
            wait_until(lambda: retained(gateway.process, "plant/mode") == [b"new"])
    finally:
        central.kill()


def test_the_local_state_is_a_stored_message_that_the_bridge_does_not_carry(new_pair):
    state = {"state_topic": "plant/link", "local_state_topic": "plant/link"}
    pair = new_pair(topics=["plant/# both 1"], clean_session=True, **state)
    wait_until(lambda: retained(pair.central, "plant/link") == [b"1"])
    pair.wait_until_sent()
    pair.proxy.refuse()
    wait_until(lambda: retained(pair.central, "plant/link") == [b"0"] == retained(pair.gateway, "plant/link"))
    with pair.central.client("operator") as operator:
        operator.publish("plant/z", b"behind the state", retain=True)
    pair.proxy.flow()
    wait_until(lambda: stored(pair.gateway, "plant/z") and retained(pair.central, "plant/link") == [b"1"])
    pair.wait_until_sent()
    assert stored(pair.gateway, "plant/link") == [b"0", b"1", b"0", b"1"]
    assert stored(pair.central, "plant/link") == [b"1", b"0", b"1"]


def test_the_state_is_0_after_a_crash_until_the_bridge_connects(new_pair):
    pair = new_pair()
    pair.wait_until_connected()
    pair.gateway.stop()
    pair.gateway.write_config({"bridges": {"up": pair.bridge}, "topics": [{"topic": "a", "durability": "SAFE"}]})
    pair.gateway.start()
    pair.wait_until_connected()
    publish(pair.gateway, "a", b"syncs the state")
    pair.gateway.kill()
    pair.proxy.refuse()
    assert retained(pair.gateway.start(), "$SYS/broker/connection/up/state") == [b"0"]
