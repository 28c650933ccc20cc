"""Access rules with the claims of a token, and what follows from them for sessions, groups and wills."""

import random
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import Permission, RuleIndex
from highway.broker.access.claims import MAX_FILTERS
from highway.broker.operations.lag import session_lag
from highway.mqtt import ReasonCode
from tests.broker.access.token_site import APP, SESSION, Site, rule, token
from tests.broker.workers import configure, leave, publish, work, worker
from tests.harness import packets5
from tests.harness.depth import seeds

UNFIT = [None, "", "+", "#", "a/b", "a+", "%u", "%{other}", "$SYS", "a\0", "\ud800", True, 1.5, {"a": 1}, [], [[]]]
UNFIT += [{}, {"#": {}}]


def may(rules, claims, topic, client_id="page"):
    permissions = RuleIndex(rules).permissions_of("jwt-anna", client_id, "", None, claims)
    return permissions.may(Permission.SUBSCRIBE, topic.encode())


@pytest.mark.parametrize(
    ("name", "claims"),
    [
        ("customer", {"customer": "7"}),
        ("customer", {"customer": 7}),
        ("customer", {"customer": ["#", "5", 7]}),
        ("https://example.com/customer", {"https://example.com/customer": "7"}),
        ("realm_access.roles", {"realm_access": {"roles": ["7"]}}),
        ("resource_access.app.example.roles", {"resource_access": {"app.example": {"roles": ["7"]}}}),
    ],
)
def test_a_claim_fills_its_placeholder(name, claims):
    rules = [rule(f"c/%{{{name}}}/#")]
    assert [may(rules, claims, topic) for topic in ("c/7/a", "c/8/a", "c/+/a")] == [True, False, False]


@pytest.mark.parametrize("value", UNFIT)
def test_an_unfit_value_grants_nothing_and_denies_everything(value):
    claims = {"customer": value, "other": "acme"}
    topics = ["acme/x", "a/b/x", "/x", "+/x", "$SYS/x", "True/x", "true/x", "1.5/x", "jwt-anna/x", "a+/x"]
    assert not any(may([rule("%{customer}/#")], claims, topic) for topic in topics)
    denying = [rule("%{customer}/x", allow=False), rule("#")]
    assert [may(denying, claims, topic) for topic in ("acme/x", "acme/y")] == [False, True]
    assert value != "a/b" or not may(denying, claims, "a/b/x")


def test_a_client_without_a_token_has_no_claims():
    assert not may([rule("c/%{customer}/#")], None, "c/%{customer}/a")
    assert not may([rule("c/%{customer}", allow=False), rule("#")], None, "c/acme")


def test_names_and_claims_cannot_pose_as_each_other():
    assert not may([rule("%c/%{a}")], {"a": "x", "b": "y"}, "y/x", client_id="%{b}")
    assert not may([rule("%%{a}")], {"a": "c"}, "page")


def test_without_tokens_a_placeholder_is_literal_text():
    rules = [replace(rule("c/%{customer}"), fills_claims=False)]
    assert [may(rules, {"customer": "acme"}, topic) for topic in ("c/%{customer}", "c/acme")] == [True, False]


@pytest.mark.parametrize(
    ("claims", "is_allowed"),
    [
        ({"role": "admin", "verified": True}, True),
        ({"role": ["user", "admin"], "verified": True}, True),
        ({"role": "administrator", "verified": True}, False),
        ({"role": "admin", "verified": "true"}, False),
        ({"role": "admin"}, False),
        (None, False),
    ],
)
def test_a_rule_can_require_values(claims, is_allowed):
    assert may([rule("#", role="admin", verified=True)], claims, "a") == is_allowed
    assert may([rule("#", allow=False, role="admin", verified=True), rule("#")], claims, "a") != is_allowed


@pytest.mark.parametrize(
    ("name", "value", "required", "applies"),
    [
        ("scope", "openid read", "read", True),
        ("scp", "openid  read", "read", True),
        ("scp", ["openid", "read"], "read", True),
        ("scope", "openid read", "openid read", True),
        ("scope", ["openid read"], "read", True),  # as 0.10.0 has stored it
        ("scope", "openid readonly", "read", False),
        ("scope", "never\N{NO-BREAK SPACE}read", "read", False),
        ("customer", "acme north", "acme", False),
        ("roles", {"admin": {"1001": "acme.example"}, "viewer": {}}, "admin", True),
        ("roles", [{"admin": {"1001": "acme.example"}}], "admin", True),
        ("roles", {"admin": {"1001": "acme.example"}}, "1001", False),
        ("roles", {"admin": False}, "admin", False),
        ("roles", {"admin": {}, "viewer": True}, "admin", False),
    ],
)
def test_scopes_count_as_words_and_objects_of_objects_as_keys(name, value, required, applies):
    allowing = [rule("#", **{name: required})]
    for claims in {name: value}, RuleIndex(allowing).used_claims({name: value}):
        assert may(allowing, claims, "a") == applies
        assert may([rule("#", allow=False, **{name: required}), rule("#")], claims, "a") != applies
        assert may([rule(f"%{{{name}}}")], claims, required) == applies


@pytest.mark.slow
def test_lists_give_a_limited_number_of_filters():
    claims = {"a": list(range(100)), "b": list(range(MAX_FILTERS // 100 + 1))}
    assert [may([rule("%{a}/%{b}")], claims, topic) for topic in ("0/0", "99/10")] == [True, False]
    assert not may([rule("%{a}/%{b}", allow=False), rule("#")], claims, "99/10")


@pytest.mark.parametrize("seed", seeds(3))
def test_no_value_grants_a_level_other_than_itself(seed):
    rng = random.Random(seed)
    pieces = ["a", "c", "u", "/", "+", "#", "%", "$", "{", "}", "x", "\0", ""]
    for _ in range(500):
        value, level = ("".join(rng.choices(pieces, k=rng.randint(1, 3))) for _ in range(2))
        for topic_level in (level, "page", "jwt-anna"):
            assert not may([rule("c/%{x}/t")], {"x": value}, f"c/{topic_level}/t") or topic_level == value


def test_the_clients_of_one_customer_share_their_permissions():
    index = RuleIndex([rule("c/%{customer}/#")])
    first, second = (index.permissions_of(name, name, "", None, {"customer": "acme", "sub": name}) for name in "ab")
    assert first is second


# In the broker.


@pytest.fixture
def site(tmp_path):
    rules = APP, rule("jobs/%{customer}/#")
    return Site(tmp_path, acl=rules, checks_names=True, acl_grants_wide=True)


@pytest.mark.parametrize("passing", ["advance", "step"])
def test_the_expiry_ends_the_connection_and_a_fresh_token_gets_what_was_missed(site, passing):
    page = worker(site, "page", group="jobs/acme/#", **SESSION, **token("acme"))
    getattr(site.clock, passing)(98)
    site.advance(1.5)
    assert not page.link.closed
    site.advance(0.5)
    assert page.disconnected_with() == ReasonCode.MAXIMUM_CONNECT_TIME
    publish(site, [1], "jobs/acme/a")
    page = site.connect5("page", **SESSION, **token("acme"))
    assert work(page) == [1]


def test_the_expiry_of_a_replaced_connection_leaves_the_new_one_alone(site):
    site.connect5("page", **token("acme"))
    site.advance(50)
    renewed = site.connect5("page", **token("acme"))
    site.advance(99)
    assert not renewed.link.closed


@pytest.mark.parametrize("end", ["lost", "kill", "new rule"])
def test_a_will_is_checked_with_the_claims_of_its_token(site, end):
    watcher = worker(site, "watcher", group="jobs/#", **SESSION)
    rules = site.settings.acl
    if end == "new rule":
        configure(site, acl=(rules[0], rule("jobs/#")))
    device = site.connect5("device", will=("jobs/acme/state", b"1", 1, False), **token("acme"))
    configure(site, acl=rules)
    site.advance(2)
    assert not any(b"hidden" in value for _, value in site.storage.meta.items())
    if end == "kill":
        site.kill()
        site.advance(31)
        watcher = site.connect5("watcher", **SESSION)
    else:
        device.drop()
    assert work(watcher) == [1]


def test_an_offline_session_is_judged_by_the_stored_claims(site):
    leave(worker(site, "bolt", **SESSION, **token("bolt")))
    leave(worker(site, "page", group="jobs/#", **SESSION, **token("acme")))
    site.restart()
    acme = worker(site, "acme", **token("acme"))
    for number, customer in enumerate(["bolt", "nobody", "acme"]):
        publish(site, [number], f"jobs/{customer}/a")
    assert session_lag(site.broker.sessions["page"])[:2] == (1, False)
    assert work(acme) == [2]
    assert work(site.connect5("bolt", **SESSION, **token("bolt"))) == [0]
    assert not any(b"hidden" in value for _, value in site.storage.meta.items())


def test_a_narrower_token_pauses_a_subscription_and_a_wider_one_gets_the_messages_from_between(site):
    configure(site, acl_grants_wide=False)
    leave(worker(site, "page", group="jobs/acme/#", **SESSION, **token("acme")))
    narrower = site.connect5("page", **SESSION, **token("bolt"))
    publish(site, [1], "jobs/acme/a")
    assert work(narrower) == []
    narrower.send(packets5.disconnect(0))
    assert work(site.connect5("page", **SESSION, **token("acme"))) == [1]
