"""A bridge with the default backoff against brokers that have limits, or refuse a subscription. Time is simulated."""

import random
from contextlib import ExitStack

import pytest

from highway.bridge.subscriptions import BridgeSubscriptions
from highway.config import Source
from highway.config.forwarders.bridges import BridgeSection
from highway.mqtt import PropertyId, PublishPacket, publish_first_byte
from tests.bridge.clouds import AwsIotCore, Cloud, EventGrid
from tests.forwarding.refusing_site import Site
from tests.forwarding.refusing_targets import TARGETS

READINGS = "a/# out 1"
OVERLAPPING = ["c/door/# in 1", "c/# in 1"]


@pytest.fixture
def new_site(tmp_path, monkeypatch):
    def new_site(cloud, **keys):
        random.seed(0)  # for the jitter of the backoff
        monkeypatch.setitem(TARGETS, "cloud", cloud)
        return stack.enter_context(Site(tmp_path, "cloud", **keys))

    with ExitStack() as stack:
        yield new_site


def copies_of(site, topic):
    """Send a command, and return how often the gateway gets it."""
    before = site.forwarder.counters.received
    site.target.command(topic)
    site.run(1)
    return site.forwarder.counters.received - before


@pytest.mark.parametrize("counts_refusals", [False, True])
@pytest.mark.parametrize("cloud", [AwsIotCore, EventGrid])
def test_readings_and_commands_cross_after_each_login(new_site, cloud, counts_refusals):
    commands = {f"c/{number}": 1 for number in range(12)}
    site = new_site(cloud, topics=[READINGS, *(f"{topic} in 1" for topic in commands)])
    site.target.login_rate.counts_refusals = counts_refusals
    for _ in range(2):
        site.publish(*["a/1", "a/2"] * 200)
        site.drain(300)
        site.run(30)
        assert (site.target.subscriptions, site.forwarder.status()["error"]) == (commands, None)
        assert copies_of(site, "c/11") == 1
        site.target.disconnect()
    assert not site.target.violations


@pytest.mark.parametrize("cloud", [AwsIotCore, EventGrid])
def test_the_check_for_a_lost_session_keeps_the_login_rate(new_site, cloud):
    site = new_site(cloud, topics=[READINGS])
    site.broker.dispatcher.publish(PublishPacket(b"a/1", publish_first_byte(1, retain=True), b"7"), [])
    site.run(10)
    logins, site.target.subscriptions = site.target.logins, None
    site.target.disconnect()
    site.run(10)
    assert (site.target.taken, site.target.logins - logins) == ([7, 7], 2)


def test_a_will_is_adapted_within_the_login_rate(new_site):
    class WithoutRetain(AwsIotCore):
        def _log_in(self, packet, **more):
            answer = super()._log_in(packet, **more)
            return (b"\x20\3\0\x9a\0", True) if packet.will.retain else answer

    site = new_site(WithoutRetain, notifications="both", state_topic="state")
    site.run(5)
    assert (site.forwarder.state, site.target.logins) == ("connected", 2)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_link_that_returns_behind_a_proxy_gets_only_one_login(new_site, restarts):
    """A login that is accepted and closed would take the queued QoS 0 commands with it."""

    class BehindProxy(Cloud):
        down_until = 0
        accepted = 0

        def _log_in(self, packet, **more):
            if self._loop.time() < self.down_until:
                return b"", True
            self.accepted += 1
            return super()._log_in(packet, **more)

    site = new_site(BehindProxy, topics=OVERLAPPING, backoff="1s")
    for outages, outage_s in enumerate([1.2, 1.7, 2.2, 2.7, 3.2], 1):
        site.run(10)
        assert site.target.accepted == outages
        site.target.down_until = site.loop.time() + outage_s
        site.target.disconnect()
        if restarts:
            site.restart()


@pytest.mark.parametrize("restarts", [False, True])
def test_a_broker_without_the_session_gets_the_user_properties_despite_a_cut_login(new_site, restarts):
    """A Highway may have replaced the earlier broker, and can't deduplicate the messages of a plain client."""

    class BehindProxy(Cloud):
        cuts = 0

        def _log_in(self, packet, **more):
            if self.cuts:
                self.cuts -= 1
                return b"", True
            self.has_user_properties = PropertyId.USER_PROPERTY in packet.properties
            return super()._log_in(packet, **more)

    site = new_site(BehindProxy, topics=[READINGS])
    site.run(10)
    site.target.cuts, site.target.subscriptions = 1, None
    if restarts:
        site.restart()
    else:
        site.target.disconnect()
    site.run(30)
    assert (site.forwarder.state, site.target.cuts, site.target.has_user_properties) == ("connected", 0, True)


@pytest.mark.parametrize(
    ("topics", "subscriptions"),
    [
        (OVERLAPPING, {"c/#": 1}),
        (["c/door/# in 0", "c/+/1 in 1", "c/# in 1"], {"c/#": 1}),
        (["c/door/# in 1", "c/# in 0"], {"c/door/#": 1, "c/#": 0}),
        (["c/door/# in 1", "c/+/1 in 1"], {"c/door/#": 1, "c/+/1": 1}),
        (["c in 1", "c/door in 1", "c/# in 1"], {"c": 1, "c/#": 1}),
        (["$c/door in 1", "# in 1"], {"$c/door": 1, "#": 1}),
    ],
)
def test_a_filter_is_left_out_only_for_a_wider_one_with_at_least_its_qos(new_site, topics, subscriptions):
    site = new_site(Cloud, topics=topics)
    site.run(3)
    assert site.target.subscriptions == subscriptions


@pytest.mark.parametrize(
    ("address", "is_aws"),
    [("a1-ats.iot.eu-west-1.amazonaws.com:8883", True), ("ec2-1.compute.amazonaws.com:1883", False)],
)
def test_no_filter_is_left_out_at_aws_iot_core(address, is_aws):
    """Only an exact filter gets a retained message there."""
    section = BridgeSection(addresses=[address], topics=["c/config in 1", "c/# in 1"])
    subscriptions = BridgeSubscriptions(section, None, None, None)
    subscriptions._choose_filters()
    assert ("c/config" in subscriptions.wanted) == is_aws


def test_a_wide_filter_keeps_its_qos_until_the_narrow_one_is_subscribed(new_site, tmp_path):
    """Otherwise, an outage right after the login would find no subscription that keeps the commands."""

    class Silent(Cloud):
        """It answers no ping, so a wait for its backlog never ends."""

        answers_pings = False

        def _answer(self, first_byte, body):
            return (b"", False) if first_byte == 0xC0 and not self.answers_pings else super()._answer(first_byte, body)

    site = new_site(Silent, topics=OVERLAPPING)
    site.run(3)
    edited = {"addresses": site.forwarder.section.addresses, "topics": ["c/door/# in 1", "c/# in 0"]}
    values = {"bridges": {"up": site._bridge_keys() | edited}}
    site._settings = Source(values=values, data_dir=tmp_path / "site", environ={}).load()
    site.restart()
    site.run(3)
    assert site.target.subscriptions == {"c/#": 1}
    site.target.answers_pings = True
    site.target.disconnect()
    site.run(20)
    assert site.target.subscriptions == {"c/door/#": 1, "c/#": 0}


def test_a_narrow_filter_is_subscribed_only_while_the_wide_one_is_refused(new_site):
    class Forbidding(Cloud):
        def __init__(self, loop):
            super().__init__(loop)
            self.forbidden = {"c/#"}

    site = new_site(Forbidding, topics=OVERLAPPING)
    site.run(1)
    assert (site.target.subscriptions, copies_of(site, "c/door/1")) == ({"c/door/#": 1}, 1)
    site.target.forbidden.clear()
    site.run(10)
    assert (site.target.subscriptions, copies_of(site, "c/door/1")) == ({"c/#": 1}, 1)
    assert (site.target.logins, site.forwarder.status()["error"]) == (1, None)


def test_a_refused_unsubscribe_is_repeated_at_the_next_login(new_site, tmp_path):
    site = new_site(EventGrid, topics=[f"c/{number} in 1" for number in range(8)])
    site.run(20)
    bridge = site._bridge_keys() | {"addresses": site.forwarder.section.addresses, "topics": ["c/0 in 1"]}
    site._settings = Source(values={"bridges": {"up": bridge}}, data_dir=tmp_path / "site", environ={}).load()
    site.restart()
    site.run(20)
    assert len(site.target.subscriptions) > 1
    site.target.disconnect()
    site.run(20)
    assert site.target.subscriptions == {"c/0": 1}
