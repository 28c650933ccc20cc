"""A claim that the rules gain while a client is offline is unknown: it loses nothing, and reveals nothing."""

import random
from dataclasses import replace
from itertools import product

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import Permission, RuleIndex
from highway.broker.access.unknown_claims import could_publish
from highway.broker.client_caches import ClientCaches
from highway.broker.delivery.groups.offline_members import OfflineMembers, Principal
from highway.broker.operations.lag import session_lag
from highway.broker.settings import BrokerSettings
from tests.broker.access.token_site import APP, SESSION, Site, rule, token
from tests.broker.workers import configure, leave, publish, work, worker
from tests.harness.depth import seeds

OWN = rule("jobs/%{customer}/#")
FOR_MEMBERS = rule("jobs/%{customer}/#", role="member")
WILL = {"will": ("jobs/acme/hall-7", b"1", 1, False), "will_properties": {"will_delay_interval": 10}}
by_reload_or_restart = pytest.mark.parametrize("how", ["reload", "restart"])


def site_with(directory, *rules):
    return Site(directory, acl=(APP, *rules), checks_names=True, acl_grants_wide=True)


def change_rules(site, how, *rules):
    if how == "reload":
        configure(site, acl=(APP, *rules))
    else:
        site.settings = replace(site.settings, acl=(APP, *rules))
        site.restart()


@pytest.mark.slow
@by_reload_or_restart
@pytest.mark.parametrize("earlier", [OWN, rule("jobs/#")], ids=["another claim", "no claim"])
@pytest.mark.parametrize(("role", "jobs"), [("member", [1]), ("guest", [])])
def test_a_job_waits_until_the_token_of_its_member_decides(tmp_path, how, earlier, role, jobs):
    site = site_with(tmp_path, earlier)
    leave(worker(site, "acme", **SESSION, **token("acme", role=role)))
    change_rules(site, how, FOR_MEMBERS)
    other = worker(site, "bolt", **token("bolt", role="member"))
    publish(site, [1], "jobs/acme/a")
    publish(site, [2], "jobs/bolt/a")
    assert work(other) == [2]
    assert work(site.connect5("acme", **SESSION, **token("acme", role=role))) == jobs
    assert work(other) == []


def test_no_job_waits_for_a_member_whose_token_lacked_the_claim(tmp_path):
    site = site_with(tmp_path, FOR_MEMBERS)
    leave(worker(site, "acme", **SESSION, **token("acme")))
    site.restart()
    assert site.broker.sessions["acme"].claims == {"customer": ["acme"], "role": []}
    other = worker(site, "bolt", **token("bolt", role="member"))
    publish(site, [1], "jobs/acme/a")
    assert work(other) == []
    assert work(site.connect5("acme", **SESSION, **token("acme", role="member"))) == []


def test_the_lag_includes_what_an_unknown_claim_may_allow(tmp_path):
    site = site_with(tmp_path, OWN)
    leave(worker(site, "page", group="jobs/#", **SESSION, **token("acme")))
    change_rules(site, "reload", FOR_MEMBERS)
    publish(site, [1], "jobs/acme/a")
    publish(site, [2], "jobs/bolt/a")
    assert session_lag(site.broker.sessions["page"])[:2] == (1, True)


@pytest.mark.slow
@by_reload_or_restart
@pytest.mark.parametrize("earlier", [OWN, rule("jobs/#")], ids=["another claim", "no claim"])
@pytest.mark.parametrize(("later", "wills"), [(FOR_MEMBERS, [1]), (rule("other/#", role="member"), [])])
def test_a_will_stays_allowed_unless_no_value_allows_it(tmp_path, how, earlier, later, wills):
    site = site_with(tmp_path, earlier)
    leave(worker(site, "watcher", group="jobs/#", **SESSION))
    site.connect5("pump", **WILL, **SESSION, **token("acme", role="member")).drop()
    change_rules(site, how, later)
    site.advance(11)
    assert work(site.connect5("watcher", **SESSION)) == wills


def test_a_will_is_dropped_if_the_token_is_known_to_lack_the_new_claim(tmp_path):
    site = site_with(tmp_path, OWN)
    watcher = worker(site, "watcher", group="jobs/#")
    pump = site.connect5("pump", **WILL, **SESSION, **token("acme"))
    change_rules(site, "reload", FOR_MEMBERS)
    pump.drop()
    site.advance(11)
    assert work(watcher) == []


@pytest.mark.parametrize(
    ("rules", "is_possible"),
    [
        ([rule("c/+/pump-%{https://example.com/hall}/#")], True),
        ([rule("c/%{customer}/%c-%{hall}")], True),
        ([rule("c/%{blocked}/#", allow=False), rule("#")], True),
        ([rule("c/+/valve-%{hall}")], False),
        ([rule("c/%{hall}/%{hall}")], False),
        ([rule("c/%{hall}/%{customer}")], False),
        ([rule("c/#", allow=False, role="member"), rule("#", role="member")], False),
    ],
)
def test_a_will_needs_values_that_fit_its_topic_and_all_rules(rules, is_possible):
    identity = Identity("jwt-pump", "jwt-pump", claims={"customer": ["acme"]})
    assert could_publish(RuleIndex(rules), identity, "pump", b"c/acme/pump-7") == is_possible
    assert not could_publish(RuleIndex(rules), replace(identity, claims=None), "pump", b"c/acme/pump-7")


@pytest.mark.parametrize("seed", seeds(3))
def test_the_verdicts_agree_with_trying_every_token(seed):
    rng = random.Random(seed)
    levels = ["a", "b", "+", "%{x}", "%{y}", "%{stored}"]
    conditions = [{}, {}, {"x": "a"}, {"y": "b"}, {"stored": "b"}]
    values = [[], ["a"], ["b"], ["c"], ["a", "b"]]
    stored = {"stored": ["a"]}
    for _ in range(40):
        filters = ["/".join(rng.choices(levels, k=2)) for _ in range(4)]
        rules = [rule(one, allow=rng.random() < 0.6, **rng.choice(conditions)) for one in filters]
        settings = BrokerSettings(acl=(*rules, rule("elsewhere/%{x}")))
        tokens = (stored | {"x": x, "y": y} for x, y in product(values, values))
        is_possible = any(settings.may_allow("anna", "pump", Permission.PUBLISH, b"a/b", one) for one in tokens)
        assert could_publish(settings.rules, Identity("anna", "anna", claims=stored), "pump", b"a/b") == is_possible
        members = OfflineMembers(ClientCaches())
        members.add("pump", Principal("anna", "pump", Permission.SUBSCRIBE, stored))
        assert members.may_get(settings, b"a/b") or not is_possible
