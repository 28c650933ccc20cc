"""The claims of stored users: whom they serve, when a change applies, and which stored messages a new value covers."""

from dataclasses import replace
from functools import partial
from itertools import product
from unittest.mock import Mock

import pytest

from highway.broker.access import authorisation
from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import Permission, RuleIndex
from highway.broker.access.stored_claims import StoredClaims
from highway.broker.operations.administration import reset_session, session_detail
from highway.broker.operations.lag import MAX_EXAMINED, session_lag
from highway.broker.operations.waiting import waiting_detail
from highway.mqtt.topics import intersection
from tests.broker.access.customer_site import OWN_DEVICES, Site, got, rule
from tests.broker.access_rules import ALL_OF_OPS, NOT_AUTHORIZED
from tests.broker.flood_protection.awaited_messages import flood
from tests.broker.permissions import TopicAuthoriser, observer_with
from tests.harness import packets5

WILL = ("d/p1/state", b"gone", 1, False)


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.create("anna", "p1", "p2")
    site.create("ben")
    return site


def permissions_with(claims, *rules):
    return RuleIndex(rules, has_stored_claims=True).permissions_of("anna", "phone", claims=claims)


def lag_of(site, client_id):
    return session_lag(site.broker.sessions[client_id]).messages


# Rules.


@pytest.mark.parametrize(
    ("claims", "allowed"),
    [
        ({"role": "x", "stored.role": "x", "stored": {"role": "x"}}, [b"token/x"]),
        (StoredClaims(role={"x": 0}), [b"stored/x"]),
    ],
)
def test_tokens_and_stored_users_do_not_satisfy_each_others_rules(claims, allowed):
    permissions = permissions_with(claims, rule("token/%{role}"), rule("stored/%{stored.role}"))
    assert [topic for topic in (b"token/x", b"stored/x") if permissions.may(Permission.PUBLISH, topic)] == allowed


def test_without_the_key_a_token_may_have_a_claim_named_stored():
    permissions = RuleIndex([OWN_DEVICES]).permissions_of("anna", "phone", claims={"stored": {"devices": "p1"}})
    assert permissions.may(Permission.PUBLISH, b"d/p1/set")


def test_a_deny_rule_with_a_tokens_placeholder_denies_a_stored_user_every_value():
    permissions = permissions_with(StoredClaims(devices={"p1": 0}), rule("d/%{x}/set", allow=False), OWN_DEVICES)
    assert not permissions.may(Permission.PUBLISH, b"d/p1/set")


@pytest.mark.parametrize(
    ("rules", "topic", "start_ms"),
    [
        ([OWN_DEVICES], "d/p1/flow", 30),
        ([OWN_DEVICES], "d/+/flow", 10),
        ([OWN_DEVICES, rule("d/#")], "d/p1/flow", 0),
        ([OWN_DEVICES, rule("d/#", "publish")], "d/p1/flow", 30),
        ([OWN_DEVICES, rule("d/#", allow=False), rule("#")], "d/p1/flow", 30),
        ([OWN_DEVICES, rule("d/#", role="support")], "d/p1/flow", 20),
        ([rule("d/%{stored.devices}/#", role="support")], "d/p2/flow", 20),
        ([rule("%{stored.role}/%{stored.devices}/%u")], "support/p1/anna", 30),
        ([OWN_DEVICES, rule("$highway/alarms/#")], "$highway/alarms/d/p1/flow", 30),
    ],
)
def test_a_topic_starts_when_the_first_rule_had_all_its_values(rules, topic, start_ms):
    permissions = permissions_with(StoredClaims(devices={"p1": 30, "p2": 10}, role={"support": 20}), *rules)
    assert permissions.start_ms(topic.encode()) == start_ms


@pytest.mark.parametrize(
    ("login", "code"),
    [
        ({"is_stored": True}, 1),
        ({"by_certificate": True}, 1),
        ({"by_password": True}, NOT_AUTHORIZED),
        ({}, NOT_AUTHORIZED),
    ],
)
def test_only_the_stored_secret_and_a_certificate_give_the_claims(site, login, code):
    site.broker.admission.authenticator.authenticate = lambda _, done: done(Identity("anna", "anna", **login))
    assert site.app("anna").subscribe(("d/p1/#", 1)) == [code]


def test_the_index_of_rules_omits_none_that_overlaps_a_filter():
    levels = ["", "a", "ab", "+", "$a", "ä"]
    filters = ["#", "$#", "a", *(f"{one}/{two}" for one, two in product(levels, [*levels, "#", "a/#"]))]
    for written in filters:
        permissions = permissions_with(None, rule(written))
        for asked in map(str.encode, filters):
            assert permissions.denies_all(Permission.SUBSCRIBE, asked) == (not intersection(written.encode(), asked))


# A change applies at once.


def test_a_connection_loses_a_topic_that_it_has_published_on(site):
    anna = site.app("anna")
    command = packets5.publish("d/p1/set", b"on", qos=1, packet_id=1)
    anna.send(command).send(command)
    site.change("anna", remove=["p1"])
    assert [ack.reason_code == NOT_AUTHORIZED for ack in anna.send(command).acks()] == [False, False, True]
    assert not anna.link.closed


@pytest.mark.parametrize(("removed", "published"), [("p1", []), ("p2", ["gone"])])
def test_a_will_is_checked_with_the_current_claims(site, removed, published):
    site.change("ben", add=["p1"])
    ben = site.app("ben", "d/p1/#")
    anna = site.app("anna", will=WILL)
    site.change("anna", remove=[removed])
    anna.drop()
    assert got(ben) == published


def test_a_connect_that_awaits_a_plugin_notices_a_change(site):
    plugin = TopicAuthoriser()
    site.broker.admission.authenticator.observer = observer_with(plugin)
    anna = site.app("anna", will=WILL)
    site.change("anna", remove=["p1"])
    plugin.answer(site)
    assert packets5.parse_connack(*anna.take()[0]).reason_code == NOT_AUTHORIZED


@pytest.mark.parametrize("loser", ["anna", "carl"])
def test_a_group_keeps_messages_for_the_offline_member_that_still_has_the_device(site, loser):
    site.reload(acl_grants_wide=True)
    site.create("carl", "p1", "p2")
    for user in "anna", "carl":
        site.app(user, "$share/g/d/#").drop()
    ben = site.app("ben", "$share/g/d/#")
    site.send("p9", "makes the group index its offline members")
    (keeper,) = {"anna", "carl"} - {loser}
    site.change(loser, remove=["p1"], add=["p3"])
    site.send("p1", "kept")
    site.send("p3", "gained")
    assert (got(ben), got(site.app(loser)), got(site.app(keeper))) == ([], ["gained"], ["kept"])


def test_a_reload_that_sets_the_key_gives_offline_members_their_claims(site):
    names = site.settings.stored_claims
    site.reload(acl_grants_wide=True, stored_claims=frozenset())
    site.app("anna", "$share/g/d/#").drop()
    site.app("ben", "$share/g/d/#")
    site.reload(stored_claims=names)
    site.send("p1", "hers")
    assert got(site.app("anna")) == ["hers"]


# Messages from before a value was added.


def lend(site, *texts, backlog=False):
    site.change("anna", remove=["p1"])
    site.send("p1", *texts)
    site.change("anna", add=["p1"], backlog=backlog)


@pytest.mark.slow
@pytest.mark.parametrize("is_online", [True, False])
@pytest.mark.parametrize("remedy", [None, "backlog", "replay"])
def test_the_other_owners_readings_need_replay_or_backlog(site, remedy, is_online):
    if remedy == "replay":
        site.reload(acl=(*site.settings.acl, rule("d/%{stored.devices}/#", "replay")))
    anna = site.app("anna", "d/p1/#")
    if not is_online:
        anna.drop()
    lend(site, *["lent"] * 20, backlog=remedy == "backlog")
    site.send("p1", "back")
    if not is_online:
        site.restart()
        anna = site.app("anna")
    assert got(anna) == ["lent"] * (20 if remedy else 0) + ["back"]


def test_the_buyer_does_not_get_the_sellers_delayed_message(tmp_path):
    site = Site(tmp_path, delays={"other": 5000})
    site.create("ben")
    site.send("p1", "seller")
    site.change("ben", add=["p1"])
    ben = site.app("ben", "d/p1/#")
    site.send("p1", "buyer")
    site.advance(6)
    assert got(ben) == ["buyer"]


def test_a_rewound_session_does_not_get_the_sellers_readings(site):
    site.send("p1", "seller")
    site.change("ben", add=["p1"])
    site.send("p1", "buyer")
    ben = site.app("ben", "d/p1/#")
    reset_session(site.broker, "ben", "earliest", lambda _: None)
    site.settle()
    assert got(ben) == ["buyer"]


# Lag, and missed messages.


@pytest.mark.parametrize(("topic_filter", "count"), [("d/p1/#", MAX_EXAMINED + 1), ("d/+/#", 3)])
def test_the_lag_omits_the_other_owners_readings(site, topic_filter, count):
    site.reload(acl_grants_wide=True)
    site.app("anna", topic_filter).drop()
    lend(site, *["lent"] * count)
    site.send("p1", "back")
    assert lag_of(site, "anna") == 1


@pytest.mark.interpreted("counts the calls of a compiled function")
def test_the_lag_of_a_dealer_compares_each_subscription_with_few_rules(site, monkeypatch):
    devices = [f"{number:02}" for number in range(50)]
    site.change("ben", add=devices)
    site.app("ben", *(f"d/{device}/#" for device in devices)).drop()
    for device in devices:
        site.send(device, "1")
    site.change("ben", remove=devices[:1])
    monkeypatch.setattr(authorisation, "intersection", counted := Mock(wraps=intersection))
    assert lag_of(site, "ben") == 49
    assert counted.call_count < 3 * len(devices)


def deny_p1(site, cause):
    if cause == "sale":
        site.change("anna", remove=["p1"])
    else:
        site.reload(acl=(ALL_OF_OPS, rule("d/p2/#")))


@pytest.mark.parametrize("is_paused", [True, False])
@pytest.mark.parametrize(("cause", "lag"), [("sale", 1), ("wrong rule", 4)])
def test_a_denied_subscription_lags_by_its_own_messages_unless_it_is_revoked(site, cause, lag, is_paused):
    anna = site.app("anna", "d/p1/#", "d/p2/#")
    deny_p1(site, cause)
    if not is_paused:
        anna.drop()
    site.send("p1", "1", "2", "3")
    if is_paused:
        anna.drop()
    site.send("p2", "hers")
    site.send("p9", "of another customer")
    assert lag_of(site, "anna") == lag


def waiting_for(site, client_id):
    results = []
    site.broker.core.lookups.run("operator", partial(waiting_detail, site.broker.sessions[client_id]), results.append)
    site.settle()
    return [message["topic"] for message in results[0]["waiting"]]


@pytest.mark.parametrize("others", [["d/p2/#"], ["d/+/#"], ["d/p2/#", "d/+/flow"]])
def test_the_buyers_readings_are_not_listed_or_counted_as_waiting_for_the_seller(site, others):
    site.reload(acl_grants_wide=others != ["d/p2/#"])
    site.app("anna", "d/p1/#", *others).drop()
    site.change("anna", remove=["p1"])
    for device in ("p2", "p1", "p1", "p2"):
        site.send(device, "1")
    assert waiting_for(site, "anna") == ["d/p2/flow"] * 2
    assert lag_of(site, "anna") == 2


@pytest.mark.slow
def test_copies_of_the_buyers_readings_do_not_crowd_out_those_that_wait_for_the_seller(tmp_path):
    site = Site(tmp_path, OWN_DEVICES, rule("camera"))
    site.logs = [replace(site.logs[0], segment_bytes=4096, flush_bytes=2048, retention_bytes=16_384)]
    site.restart()
    site.create("anna", "p1", "p2")
    site.app("anna", "d/p1/#", "d/p2/#").drop()
    site.change("anna", remove=["p1"])
    site.send("p2", "first")
    site.send("p1", *["1"] * MAX_EXAMINED)
    site.send("p2", "last")
    flood(site)
    assert waiting_for(site, "anna") == ["d/p2/flow"] * 2
    assert lag_of(site, "anna") == 2


def test_the_messages_that_a_wrong_rule_denies_are_listed_as_waiting(site):
    site.app("anna", "d/p1/#", "d/p2/#").drop()
    deny_p1(site, "wrong rule")
    site.send("p1", "1")
    assert waiting_for(site, "anna") == ["d/p1/flow"]


def test_a_revoked_subscription_is_shown_as_paused_until_its_device_is_bought_back(site):
    def states():
        return [(one["paused"], one["revoked"]) for one in session_detail(site.broker.sessions["anna"])["filters"]]

    site.app("anna", "d/p1/#", "d/p2/#").drop()
    site.change("anna", remove=["p1"])
    assert states() == [(True, True), (False, False)]
    site.change("anna", add=["p1"])
    assert states() == [(False, False), (False, False)]


def test_a_loss_before_the_subscription_does_not_excuse_a_wrong_rule(site):
    site.change("anna", remove=["p2"])
    site.advance(1)
    site.app("anna", "d/p1/#")
    deny_p1(site, "wrong rule")
    site.send("p1", "1", "2")
    assert lag_of(site, "anna") == 2


@pytest.mark.parametrize(("cause", "is_missed"), [("sale", False), ("wrong rule", True)])
def test_deleted_messages_count_as_missed_unless_the_subscription_is_revoked(site, cause, is_missed):
    site.logs = [replace(site.logs[0], retention_ms=10_000)]
    site.restart()
    site.app("anna", "d/p1/#", "d/p2/#").drop()
    deny_p1(site, cause)
    site.send("p1", "1", "2")
    for _ in range(6):
        site.advance(60)
    assert site.storage.logs["other"].log_start_offset == 2
    site.send("p2", "hers")
    assert got(site.app("anna")) == ["hers"]
    assert bool(site.broker.core.counters.gap_messages) == is_missed
