"""The health problem of messages that are skipped between third-party brokers, and its advice."""

import pytest

from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.server.health.relays import Relay, send_relayed, third_party_bridge
from tests.server.health.running_site import DAY_S
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [pytest.mark.slow, IGNORE_PGPY]

OF_BRIDGE, OF_CLIENT = ProblemKind.RELAY_SKIPPED, ProblemKind.CLIENT_RELAY_SKIPPED


@pytest.mark.parametrize("is_node", [False, True])
def test_with_max_hops_the_problem_ends_and_a_seek_sends_what_was_skipped(site, is_node):
    relay = Relay(site, is_node=is_node)
    with RawClient.connected(relay.ports["cloud"], "reader") as reader:
        reader.subscribe(("meter/+", 0))
        relay.measure(b"1", b"1")
        site.wait_for_counter("cloud", "looped", 2)
        assert len(site.settled_mails("Bridge cloud skips")) == 1

        relay.reload(plant={"max_hops": 2}, max_hops=2)
        assert not site.found(OF_BRIDGE)
        site.command("bridge", "seek", "cloud", "--to", "2h")
        relay.measure(b"2")
        assert [message.payload for message in reader.messages(3)] == [b"1", b"1", b"2"]
    assert not site.found(OF_BRIDGE)
    wait_until(lambda: site.mails("Bridge cloud is no longer reported"), what="the all-clear")


@pytest.mark.parametrize("keys", [{"max_hops": 1}, {"topics": [{"from": "meter/+", "exclude": ["meter/1"]}]}])
def test_skipping_that_is_wanted_is_no_problem(site, keys):
    relay = Relay(site)
    relay.measure(b"1")
    site.wait_for_counter("cloud", "looped", 1)
    relay.reload(**keys)
    relay.measure(b"2")
    site.wait_for_counter("plant", "received", 3)
    site.publish({"kwh": 1}, topic="meter/2")
    site.wait_for_counter("cloud", "acknowledged", 1)
    assert not site.found(OF_BRIDGE)


def test_the_problem_outlasts_a_restart_and_ends_a_day_after_the_last_skip(site):
    relay = Relay(site, keepalive="12h")
    relay.measure(b"1")
    site.wait_for_counter("cloud", "looped", 1)
    site.pass_time(3600)
    relay.measure(b"2")
    site.wait_for_counter("cloud", "looped", 2)
    site.stop()
    site.pass_time(DAY_S - 600)
    site.restart()
    assert site.found(OF_BRIDGE)
    site.pass_time(600)
    assert not site.found(OF_BRIDGE)


@pytest.mark.parametrize("is_node", [False, True])
def test_the_problem_of_a_client_outlasts_a_restart_and_ends_with_a_new_max_hops(site, is_node):
    relay = Relay(site, is_node=is_node)
    with third_party_bridge(site.running.port):
        send_relayed(site.running.port)
        wait_until(lambda: site.mails("The delivery to a third-party broker's bridge skips"))
    site.restart()
    assert site.found(OF_CLIENT)
    wait_until(lambda: "cloud" in site.reloader.bridges.by_name)
    relay.reload(plant={"max_hops": 2})
    assert not site.found(OF_CLIENT)
