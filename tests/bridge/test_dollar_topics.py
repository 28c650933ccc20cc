"""Bridges forward topics that begin with `$` from the logs, and the broker's own values without them."""

import struct

import pytest

from highway.clock import SystemClock
from highway.storage import FLAG_RETAIN, Durability
from tests.bridge.conftest import wait_until_subscribed
from tests.bridge.messages import numbers, publish, retained, stored, subscriber
from tests.cli.data_directory import open_storage
from tests.harness.broker_process import wait_until

pytestmark = pytest.mark.slow

STATE = "$SYS/broker/connection/up/state"


def test_more_messages_wait_than_memory_should_hold_and_a_wildcard_forwards_none(new_pair):
    pair = new_pair(topics=[{"from": "$aws/#"}, {"from": "#", "to": "site7/%t"}])
    pair.proxy.refuse()
    payloads = [number.ljust(20_000) for number in numbers(300)]
    publish(pair.gateway, "$aws/a", *payloads)
    publish(pair.gateway, "$private/a", b"stays here")
    pair.gateway.restart()
    pair.proxy.flow()
    status = pair.wait_until_sent()
    assert (stored(pair.central, "$aws/a") == payloads, status["acknowledged"], status["lost"]) == (True, 300, 0)


def test_messages_of_the_centre_wait_for_the_gateway_and_keep_their_properties(new_pair):
    pair = new_pair(topics=["$aws/# in 1"])
    wait_until_subscribed(pair.central)
    machine = subscriber(pair.gateway, "$aws/#")
    pair.proxy.refuse()
    publish(pair.central, "$aws/a", b"same", b"same")
    pair.proxy.flow()
    found = [(one.payload, [name for name, _ in one.all("user_property")]) for one in machine.messages(2)]
    assert found == [(b"same", ["hops", "original-time"])] * 2


def test_the_brokers_own_values_are_forwarded_also_after_an_outage(new_pair):
    pair = new_pair(topics=[{"from": "$SYS/#", "to": "site7/%t"}], retain="drop")
    pair.wait_until_sent()
    wait_until(lambda: stored(pair.central, "site7/$SYS/broker/version") and stored(pair.central, f"site7/{STATE}"))
    pair.proxy.refuse()
    pair.wait_for(lambda status: status["state"] != "connected")
    pair.proxy.flow()
    wait_until(lambda: stored(pair.central, f"site7/{STATE}")[-2:] == [b"0", b"1"])


def test_a_bridge_that_starts_later_also_forwards_the_values_that_never_change(new_pair):
    pair = new_pair(retain="drop")
    wait_until(lambda: retained(pair.gateway, "$SYS/broker/version"))
    pair.gateway.write_config({"bridges": {"up": pair.bridge | {"topics": [{"from": "$SYS/#", "to": "site7/%t"}]}}})
    pair.command("reload", "--allow-trim", group=())
    wait_until(lambda: stored(pair.central, "site7/$SYS/broker/version"))


def test_a_certificate_from_before_a_restart_is_forwarded(new_pair):
    pair = new_pair(topics=["$sparkplug/# out 1"])
    pair.wait_until_connected()
    pair.proxy.refuse()
    pair.gateway.stop()
    pair.gateway.write_config({"bridges": {"up": pair.bridge}, "sparkplug_certificates": True})
    publish(pair.gateway.start(), "spBv1.0/G1/NBIRTH/E1", b"birth")
    pair.gateway.stop()
    pair.gateway.start()
    pair.proxy.flow()
    wait_until(lambda: retained(pair.central, "$sparkplug/#") == [b"birth"])


def test_what_an_earlier_release_has_queued_is_sent_first_and_once(new_pair):
    pair = new_pair(topics=["$aws/# out 1"])
    pair.wait_until_connected()
    pair.proxy.refuse()
    pair.gateway.stop()
    storage = open_storage(pair.gateway.data)
    head = struct.pack(">BQHI", FLAG_RETAIN, SystemClock().now_ms(), len(b"$aws/a"), 0)
    keys = [b"D/up\0" + number.to_bytes(8, "big") for number in range(300)]
    storage.put(
        [(key, head + b"$aws/a" + payload) for key, payload in zip(keys, numbers(300), strict=True)], Durability.SAFE
    )
    storage.settle()
    storage.close()
    pair.gateway.start().client("device").publish("$aws/a", b"new", retain=True)
    pair.proxy.flow()
    pair.wait_until_sent()
    assert stored(pair.central, "$aws/a") == [*numbers(300), b"new"]
    pair.gateway.stop()
    pair.gateway.start()
    assert (pair.wait_until_sent()["acknowledged"], retained(pair.central, "$aws/a")) == (0, [b"new"])
