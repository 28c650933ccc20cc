"""Properties, retained messages and commands are right on both sides of a bridge between two Highways."""

import shutil

import pytest

from tests.bridge.conftest import Forwarding, restore_in_place, save, wait_until_subscribed
from tests.bridge.messages import numbers, publish, retained, stored, subscriber
from tests.harness.broker_process import free_port, wait_until
from tests.harness.commands import highway
from tests.harness.log_reader import log_range
from tests.harness.raw_client5 import RawClient5

pytestmark = pytest.mark.slow

BOTH_WAYS = ['plant/# out 1 "" site7/', 'commands/# in 1 "" site7/']
OWN = [(name, "7") for name in ("sequence", "hops", "offset", "timestamp", "gap", "gap-reason")]


def set_rules(pair, *rules):
    pair.central.write_config({"auth": {"anonymous": True, "acl": [*rules]}})
    assert highway("reload", "--data-dir", pair.central.data).code == 0


def test_the_properties_of_publishers_cross_unchanged_in_both_directions(new_pair):
    pair = new_pair(topics=BOTH_WAYS)
    wait_until_subscribed(pair.central)
    office, machine = subscriber(pair.central, "site7/plant/#"), subscriber(pair.gateway, "commands/#")
    for sender, topic, receiver in ((machine, "plant/a", office), (office, "site7/commands/a", machine)):
        for payload in (b"in a bundle", bytes(10_000), bytes(10_001)):
            sender.publish(topic, payload, user_property=OWN)
            message = receiver.message()
            *own, hops, (last_name, _) = message.all("user_property")
            assert (message.payload, own, hops, last_name) == (payload, OWN, ("hops", "1"), "original-time")


def test_an_answer_with_the_copied_properties_of_a_message_crosses_the_bridge(new_pair):
    pair = new_pair(topics=BOTH_WAYS)
    wait_until_subscribed(pair.central)
    office, machine = subscriber(pair.central, "site7/plant/#"), subscriber(pair.gateway, "commands/#")
    copied = []
    for payload in numbers(3):
        for sender, topic, receiver in ((machine, "plant/a", office), (office, "site7/commands/a", machine)):
            sender.publish(topic, payload, user_property=copied)
            message = receiver.message()
            copied = message.all("user_property")
            assert (message.payload, copied[:-1]) == (payload, [("hops", "1")])


def test_a_refused_subscription_stops_no_reading_and_needs_only_permission_to_subscribe(new_pair):
    rules = [{"allow": "publish", "topic": "#"}]
    pair = new_pair(notifications="local")
    set_rules(pair, *rules)
    office = RawClient5.connected(pair.central.port, "office")
    office.publish("site7/commands/interval", b"60", retain=True, user_property=OWN[:4])
    pair.gateway.write_config({"bridges": {"up": {**pair.bridge, "topics": BOTH_WAYS}}})
    pair.command("reload", group=())
    publish(pair.gateway, "plant/a", b"1")
    status = pair.wait_for(lambda status: status["acknowledged"] and status["error"])
    assert status["error"] == "the other broker refused a subscription to 'site7/commands/#': not authorized"
    set_rules(pair, *rules, {"allow": "subscribe", "topic": "site7/commands/#"})
    assert subscriber(pair.gateway, "commands/#").message().all("user_property")[:4] == OWN[:4]
    assert (retained(pair.gateway, "commands/#"), pair.status()["error"]) == ([b"60"], None)
    pair.proxy.refuse()
    office.publish("site7/commands/a", b"from the bookmark")
    RawClient5.connected(pair.central.port, pair.status()["client"]).close()  # ends the session
    pair.proxy.flow()
    wait_until(lambda: stored(pair.gateway, "commands/a") == [b"from the bookmark"])


def test_no_command_is_taken_for_a_repetition_after_a_restore_of_the_centre(new_pair):
    pair = new_pair(topics=BOTH_WAYS)
    wait_until_subscribed(pair.central)
    machine = subscriber(pair.gateway, "commands/#")
    pair.proxy.refuse()
    publish(pair.central, "site7/commands/a", b"in the copy")
    saved = save(pair.central)
    pair.proxy.flow()
    publish(pair.central, "site7/commands/a", b"before")
    assert [message.payload for message in machine.messages(2)] == [b"in the copy", b"before"]
    restore_in_place(pair.central, saved)
    publish(pair.central, "site7/commands/a", b"after")
    assert machine.message().payload == b"after"


def test_a_topic_that_goes_both_ways_has_no_echo_and_ends_with_one_retained_value(new_pair):
    pair = new_pair(topics=["plant/# both 1"], max_hops=5)
    wait_until_subscribed(pair.central)
    pair.proxy.refuse()
    sides = (pair.central, pair.gateway)
    for side, payload in zip(sides, (b"centre", b"gateway"), strict=True):
        side.client("device").publish("plant/a", payload, retain=True)
    pair.proxy.flow()
    wait_until(lambda: b"centre" in stored(pair.gateway, "plant/a"))
    pair.wait_until_sent()
    assert [sorted(stored(side, "plant/a")) for side in sides] == [[b"centre", b"gateway"]] * 2
    assert [retained(side, "plant/a") for side in sides] == [[b"gateway"]] * 2


def test_messages_on_dollar_topics_go_both_ways_and_outlast_an_outage_and_a_kill(new_pair):
    pair = new_pair(topics=["$shadow/# both 1"])
    pair.proxy.refuse()
    office = subscriber(pair.central, "$shadow/update")
    publish(pair.gateway, "$shadow/update", *numbers(3))
    machine = subscriber(pair.gateway.restart(), "$shadow/#")
    pair.proxy.flow()
    assert [message.payload for message in office.messages(3)] == numbers(3)
    pair.wait_until_sent()
    office.publish("$shadow/accepted", b"yes")
    assert machine.message().payload == b"yes"
    pair.gateway.stop()
    pair.gateway.start()
    assert pair.wait_until_sent()["acknowledged"] == 0


def test_commands_that_the_centre_deletes_during_an_outage_are_counted_as_lost(new_pair):
    pair = new_pair(topics=BOTH_WAYS, notifications="local")
    wait_until_subscribed(pair.central)
    pair.proxy.refuse()
    pair.central.write_config({"topics": [{"topic": "site7/#", "log": "site7", "retention": "1s"}]})
    assert highway("reload", "--data-dir", pair.central.data).code == 0
    publish(pair.central, "site7/commands/a", *numbers(3))
    wait_until(lambda: log_range(pair.central.port, "site7/commands/a")["log_start_offset"] == 3, every=0.2)
    pair.proxy.flow()
    assert pair.wait_for(lambda status: status["lost"] >= 3)["lost"] == 3


def test_a_message_expires_while_it_waits_for_the_link(new_pair):
    pair = new_pair()
    pair.proxy.refuse()
    office, device = subscriber(pair.central, "site7/#"), RawClient5.connected(pair.gateway.port, "device")
    device.publish("plant/gate", b"lasts", message_expiry_interval=1000)
    device.publish("plant/gate", b"open now", retain=True, message_expiry_interval=1)
    wait_until(lambda: not retained(pair.gateway, "plant/gate"), every=0.2)
    pair.proxy.flow()
    assert pair.wait_until_sent()["expired"] == 1
    (message,) = office.waiting_messages()
    assert 900 < message.all("message_expiry_interval")[0] < 1000


def test_commands_pass_three_tiers_if_the_middle_one_allows_two_hops(new_pair, new_gateway):
    regional = new_pair(topics=["site7/plant/# out 1", "site7/commands/# in 1"], max_hops=2)
    gateway = new_gateway(regional.process.port, topics=BOTH_WAYS)
    wait_until_subscribed(regional.central)
    wait_until_subscribed(regional.process)
    office, machine = subscriber(regional.central, "site7/plant/#"), subscriber(gateway.process, "commands/#")
    office.publish("site7/commands/a", b"close")
    machine.publish("plant/a", b"closed")
    assert (machine.message().payload, office.message().payload) == (b"close", b"closed")


def test_a_centre_that_has_lost_its_data_gets_the_retained_messages(new_pair):
    pair = new_pair()
    pair.gateway.client("device").publish("plant/a", b"open", retain=True)
    pair.wait_until_sent()
    pair.central.kill()
    shutil.rmtree(pair.central.data)
    pair.central.start()
    assert subscriber(pair.central, "site7/#").message().payload == b"open"


def test_after_a_seek_the_centre_stores_what_it_lacks_and_keeps_the_newer_retained_value(new_pair):
    pair = new_pair()
    device = pair.gateway.client("device")
    pair.proxy.refuse()
    device.publish("plant/a", b"open", retain=True)
    device.publish("plant/a", b"closed", retain=True)
    pair.command("seek", "up", "--to", "1", "--skip")
    pair.proxy.flow()
    pair.wait_until_sent()
    pair.command("seek", "up", "--to", "earliest")
    pair.wait_until_sent()
    assert (stored(pair.central), retained(pair.central, "site7/#")) == ([b"closed", b"open"], [b"closed"])


def test_lost_counts_the_forwarded_topics_during_the_outage_and_after_a_restart(tmp_path):
    bridge = {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "plant/#", "exclude": ["plant/debug"]}]}
    log = {"topic": "#", "log": "all", "retention": "1s"}
    gateway = Forwarding(tmp_path / "gateway", topics=[log], bridges={"up": bridge})
    with gateway.process:
        for topic in ("office/a", "plant/debug", "plant/a"):
            publish(gateway.process, topic, *numbers(10))
        assert gateway.wait_for(lambda status: status["lost"] and not status["lag_records"])["lost"] == 10
    with gateway.process:
        assert gateway.status()["lost"] == 10


def test_an_isolated_broker_starts_no_bridge_also_after_a_reload(new_pair):
    pair = new_pair()
    pair.gateway.stop()
    pair.gateway.program = ["sh", "-c", 'exec "$@" --isolated', "sh", *pair.gateway.program]
    pair.gateway.start()
    pair.command("reload", group=())
    assert pair.command("list", "--json") == ""
