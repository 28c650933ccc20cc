"""A listener's `topic_prefix`: only the connection knows the short topics, in every packet and every `$` request."""

import json
from dataclasses import replace

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.gateway_states import gateway_of, state_topic_of
from highway.broker.access.topic_prefixes import TopicPrefixes
from highway.broker.settings import MailboxPattern
from highway.broker.special_topics import RESERVED
from highway.mqtt import PacketType, ReasonCode
from highway.storage import Durability
from tests.broker import bundles
from tests.broker.harness import BrokerHarness
from tests.broker.steps import EXPIRY, expire_all_messages
from tests.harness import packets, packets5
from tests.harness.authenticator import EveryoneAuthenticator

ALL = frozenset(Permission)


class Passwords(EveryoneAuthenticator):
    """Takes every user name for a checked one."""

    def authenticate(self, login, done):
        self.last_login = login
        done(Identity(login.username, login.username))


class Site(BrokerHarness):
    """Each user of the listener `tenants` is a tenant. `operator` sees the full topics."""

    def __init__(self, directory, **settings):
        entries = (b"t/+/own/#", "own", Durability.FAST), (b"#", "other", Durability.FAST)
        super().__init__(directory, entries, per_topic={"own": 9}, topic_prefixes={"tenants": "t/%u/"}, **settings)
        self.operator = self.connect5("operator")
        self.operator.subscribe(("#", 0))

    def start(self):
        self.logs = [replace(log, retention_ms=60_000) if log.name == "own" else log for log in self.logs]
        super().start()
        self.broker.admission.use_authenticator(Passwords())

    def reload(self, **settings):
        self.settings = replace(self.settings, **settings)
        self.broker.reconfigure(self.settings)
        self.settle()

    def tenant(self, name="a", client_id="s1", **options):
        return self.connect5(client_id, listener="tenants", username=name, password=b"secret", **options)

    def say(self, *topics, **options):
        """Publish each full topic's name on it."""
        sender = self.connect5("sender")
        for topic in topics:
            sender.send(packets5.publish(topic, topic.encode(), qos=1, packet_id=1, **options))


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def seen(client):
    return [(message.topic, message.payload.decode()) for message in client.drain()]


def replies(client):
    return [(message.topic, *message.all("response_topic")) for message in client.drain()]


# Packets.


def connect(site):
    will = {"will": ("state", b"gone", 0, False), "will_properties": {"response_topic": "re"}}
    tenant = site.tenant(client_id="", **will)
    assert f"t/a/#{tenant.connack.properties['assigned_client_identifier']}" in site.broker.clients
    tenant.drop()
    assert replies(site.operator) == [("t/a/state", "t/a/re")]


def publish(site):
    tenant, other = site.tenant(), site.tenant("b")
    for client in tenant, other, tenant:  # the last round takes the fast path
        client.send(packets5.publish("up", b"", response_topic="re"))
        client.send(packets5.publish("up", b"", topic_alias=1) + packets5.publish("", b"", topic_alias=1))
    assert replies(site.operator) == [
        one for name in "aba" for one in [(f"t/{name}/up", f"t/{name}/re"), (f"t/{name}/up",), (f"t/{name}/up",)]
    ]
    tenant.subscribe(("#", 0))
    site.say("t/a/down", response_topic="t/a/re")
    site.say("t/a/down", response_topic="elsewhere")
    assert replies(tenant) == [("down", "re"), ("down", "elsewhere")]


def subscribe(site):
    site.say("t/a/old", "t/b/old", "t/a", "t/a/", retain=True)
    tenant = site.tenant()
    tenant.subscribe(("#", 1))
    site.say("t/a/new", "t/b/new", "t/a", "t/a/", "new")
    assert seen(tenant) == [("old", "t/a/old"), ("new", "t/a/new")]


def unsubscribe(site):
    tenant, names = site.tenant(), ["x", "$share/g/x", "$replay/earliest/x"]
    tenant.subscribe(*((name, 1) for name in names))
    assert tenant.unsubscribe(*names, "t/a/x") == [0, 0, 0, ReasonCode.NO_SUBSCRIPTION_EXISTED]
    site.say("t/a/x")
    assert seen(tenant) == []


def acknowledgements(site):
    tenant = site.tenant(clean_start=False, **EXPIRY)
    tenant.subscribe(("x", 2))
    for qos in 1, 2:
        tenant.send(packets5.publish("x", b"%d" % qos, qos=qos, packet_id=qos))
    tenant.send(packets5.ack(0x62, 2))
    assert [ack.packet_id for ack in tenant.acks()] == [1, 2, 2]
    site.restart()
    assert seen(site.tenant("b", clean_start=False, **EXPIRY)) == []
    assert seen(site.tenant(clean_start=False, **EXPIRY)) == [("x", "1"), ("x", "2")]
    assert seen(site.tenant(clean_start=False, **EXPIRY)) == []


def ping(site):
    assert site.tenant().send(packets.PINGREQ).take() == [(0xD0, b"")]


def disconnect(site):
    site.tenant(will=("state", b"gone", 0, False)).send(packets5.disconnect())
    assert (seen(site.operator), "t/a/#s1" in site.broker.clients) == ([], False)


def auth(site):
    assert site.tenant().send(packets5.auth(0x19)).disconnected_with() == ReasonCode.PROTOCOL_ERROR


PACKETS = {
    connect: "CONNECT CONNACK",
    publish: "PUBLISH",
    acknowledgements: "PUBACK PUBREC PUBREL PUBCOMP",
    subscribe: "SUBSCRIBE SUBACK",
    unsubscribe: "UNSUBSCRIBE UNSUBACK",
    ping: "PINGREQ PINGRESP",
    disconnect: "DISCONNECT",
    auth: "AUTH",
}


# Topics that begin with `$`.


def subscribed(topic_filter, *expected):
    """Return a check of what a filter gets of two stored messages: another tenant's at offset 0, then its own."""

    def check(site):
        site.say("t/b/x", "t/a/x")
        tenant = site.tenant()
        tenant.subscribe((topic_filter, 1))
        assert seen(tenant) == list(expected)

    check.__name__ = topic_filter
    return check


def ordinary(topic):
    def check(site):
        tenant = site.tenant()
        tenant.subscribe((topic.partition("/")[0] + "/#", 0))
        site.advance(60)  # the broker publishes its own `$SYS` values
        tenant.send(packets5.publish(topic, b"1"))
        assert (seen(tenant), seen(site.operator)) == ([(topic, "1")], [(f"t/a/{topic}", "1")])

    check.__name__ = topic
    return check


def share(site):
    members = [site.tenant(name) for name in "ab"]
    for member in members:
        member.subscribe(("$share/g/#", 1))
    site.say("t/a/x", "t/b/x", "t/a", "t/a/y")
    assert [seen(member) for member in members] == [[("x", "t/a/x"), ("y", "t/a/y")], [("x", "t/b/x")]]


def fetch_by_publish(site):
    site.say("t/b/x", "t/a/x")
    tenant = site.tenant()
    tenant.subscribe(("re", 0))
    for offset in 0, 1:
        tenant.send(packets5.publish(f"$fetch/{offset}/x", b"", response_topic="re"))
    assert seen(tenant) == [("re", ""), ("re", "t/a/x")]


def fetch_at_the_maximum_packet_size(site):
    site.say("t/a/x", response_topic="t/a/re")
    size = len(packets5.publish("$fetch/0/x", b"t/a/x", qos=1, packet_id=1, response_topic="re"))
    tenant = site.tenant()
    tenant.client.recipient.max_packet_bytes = size  # the CONNACK is larger
    tenant.subscribe(("$fetch/0/x", 1))
    assert replies(tenant) == [("$fetch/0/x", "re")]


def range_(site):
    site.say("t/b/own/x", "t/b/own/x", "t/a/own/x")
    tenant = site.tenant()
    tenant.subscribe(("$range/own/x", 0))
    ((topic, payload),) = seen(tenant)
    assert (topic, json.loads(payload)["high_watermark"]) == ("$range/own/x", 1)


def gap(site):
    tenant = site.tenant(clean_start=False, session_expiry_interval=9000)
    tenant.subscribe(("#", 1), ("$gap/#", 1))
    tenant.drop()
    site.say("t/a/own/x", "t/b/own/x")
    expire_all_messages(site)
    assert [topic for topic, _ in seen(site.tenant(clean_start=False))] == ["$gap/own/own/x"]


def end(site):
    site.say("t/a/own/x", "t/b/own/x")
    tenant = site.tenant()
    tenant.subscribe(("$end/#", 0))
    tenant.subscribe(("own/x", 0), user_property=[("replay-from", "earliest"), ("replay-until", "latest")])
    assert [topic for topic, _ in seen(tenant)] == ["own/x", "$end/own/own/x"]


def bridge(site):
    for name in "aba":  # equal producers and sequences
        site.tenant(name, user_property=[("bridge", "2"), ("bridge", "3")]).send(
            bundles.bundle_of([name.encode()], topic=b"up")
        )
    assert seen(site.operator) == [("t/a/up", "a"), ("t/b/up", "b")]


REQUESTS = {
    b"$SYS/": [ordinary("$SYS/x")],
    b"$CONTROL/": [ordinary("$CONTROL/x")],
    b"$highway/": [ordinary("$highway/alarms/x")],
    b"$share/": [share, subscribed("$share/g/$replay/earliest/#", ("$replay/earliest/x", "t/a/x"))],
    b"$replay/": [subscribed("$replay/earliest/#", ("$replay/earliest/x", "t/a/x"))],
    b"$log/": [subscribed("$log/0/+/#", ("$log/0/1/x", "t/a/x"))],
    b"$fetch/": [
        subscribed("$fetch/1/x", ("$fetch/1/x", "t/a/x")),
        subscribed("$fetch/0/x"),
        fetch_by_publish,
        fetch_at_the_maximum_packet_size,
    ],
    b"$range/": [range_],
    b"$gap/": [gap],
    b"$end/": [end],
    b"$bridge": [bridge],
}


def test_every_packet_type_and_every_reserved_topic_has_a_check():
    assert set(" ".join(PACKETS.values()).split()) == {kind.name for kind in PacketType}
    assert set(RESERVED) <= REQUESTS.keys(), "decide what it means below a prefix: see access/topic_prefixes.py"


@pytest.mark.slow
@pytest.mark.parametrize("check", [*PACKETS, *(check for checks in REQUESTS.values() for check in checks)])
def test_a_client_with_a_prefix_sees_only_its_short_topics(site, check):
    check(site)


# Logins and reloads.


def test_other_listeners_lose_only_the_ids_that_a_prefix_can_produce(site):
    assert site.connect5("t/a/#s1").connack.reason_code == ReasonCode.CLIENT_IDENTIFIER_NOT_VALID
    for client_id in ("archive-t/a/#", "t/a/b/#s1", "t/a/#"):
        assert site.connect5(client_id).connack.reason_code == 0


@pytest.mark.parametrize("login", [{}, {"username": "token"}, {"username": "a/b", "password": b"x"}])
def test_a_login_without_a_proven_name_that_fits_a_level_is_refused(site, login):
    assert site.connect5("s1", listener="tenants", **login).connack.reason_code == ReasonCode.NOT_AUTHORIZED
    assert list(site.broker.core.devices.refusals) == ["t/?/#s1"]


def test_rules_get_the_full_topic_and_the_id_as_sent(site):
    site.reload(acl=(AclRule(True, ALL, b"t/%u/%c/#"), AclRule(True, ALL, b"#", client="operator")))
    tenant = site.tenant().send(b"".join(packets5.publish(topic, b"", qos=1, packet_id=1) for topic in ("s1/x", "x")))
    assert [ack.reason_code for ack in tenant.acks()] == [0, ReasonCode.NOT_AUTHORIZED]


def test_a_rule_without_the_prefix_disconnects_mqtt_3_instead_of_dropping_its_reading(site, caplog):
    site.reload(acl=(AclRule(True, ALL, b"up"),))
    meter = site.unsettled(packets.connect("s1", username="a", password=b"x"), "tenants")
    meter.send(packets.publish("up", b"1", qos=1, packet_id=1))
    assert ([first for first, _ in meter.take()], meter.link.closed) == ([0x20], True)
    assert "only without the listener's topic_prefix" in caplog.text


def test_a_changed_prefix_disconnects_and_the_old_session_waits_for_its_return(site):
    tenant = site.tenant(clean_start=False, **EXPIRY)
    tenant.subscribe(("down", 1))
    site.reload(topic_prefixes={"tenants": "typo/%u/"})
    assert tenant.disconnected_with() == ReasonCode.ADMINISTRATIVE_ACTION
    site.say("t/a/down")
    assert not site.tenant(clean_start=False, **EXPIRY).connack.session_present
    site.reload(topic_prefixes={"tenants": "t/%u/"})
    assert seen(site.tenant(clean_start=False, **EXPIRY)) == [("down", "t/a/down")]
    assert not site.operator.link.closed


@pytest.mark.interpreted("watches the calls of a compiled function")
def test_a_plugin_refreshes_its_own_client_and_no_namesake(site, monkeypatch):
    refreshed = []
    monkeypatch.setattr(site.broker.admission, "_refresh_permissions_of", lambda one: refreshed.append(one.client_id))
    site.connect5("s1")
    site.tenant()
    login = site.broker.admission.authenticator.last_login
    login.refresh_client(login.client_id)
    assert refreshed == ["t/a/#s1"]


def test_tenants_with_one_client_id_each_get_their_own_commands(site):
    site.change_entries("other", expires_after_s=60, mailbox=MailboxPattern.parse("t/+/cmd/%c"))
    site.say("t/a/cmd/s1", "t/b/cmd/s1")
    listed = site.broker.dispatcher.mailboxes.of_device("t/b/#s1", "b")
    assert [command.message.topic_name for command in listed] == [b"t/b/cmd/s1"]
    tenants = [site.tenant(name) for name in "ab"]
    for tenant in tenants:
        tenant.subscribe(("#", 1))
    assert [seen(tenant) for tenant in tenants] == [[("cmd/s1", "t/a/cmd/s1")], [("cmd/s1", "t/b/cmd/s1")]]


@pytest.mark.parametrize("client_id", ["gw", "t/a/#gw"])
def test_a_state_topic_names_its_gateway_only_below_a_configured_prefix(client_id):
    prefixes = TopicPrefixes(["t/%u/"])
    topic_name = state_topic_of(prefixes, client_id)
    assert gateway_of(prefixes, topic_name) == client_id
    assert gateway_of(prefixes, b"site7/" + topic_name) is None
