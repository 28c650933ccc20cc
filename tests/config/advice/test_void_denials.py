"""A deny rule that misses what it names is an error, unless it has `as_written`. Correct denials always load."""

import json
import random
import re
from dataclasses import replace
from itertools import product

import pytest

from highway.broker.access.authorisation import AclRule, Permission, RuleIndex, UserPrefix
from highway.config.advice.rule_warnings import rule_findings
from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source
from highway.errors import ConfigError
from tests.harness.commands import highway
from tests.harness.depth import seeds

BOTH = ["publish", "subscribe"]
ALL = {"allow": BOTH, "topic": "#"}
DENY = {"deny": "subscribe", "topic": "payroll/#"}
JWT = {"jwt": {"issuer": "https://login.example", "audience": "highway"}}
GUESTS = DENY | {"claims": {"role": "guest"}}
AT_A, AT_B = (ALL | {"listener": name} for name in "ab")
TWO_LISTENERS = {"listeners": {"a": {}, "b": {"port": 1884}}}
OWN = ALL | {"topic": "devices/%u/#"}
FIRMWARE = {"deny": "publish", "topic": "devices/+/firmware"}
TENANTS = {"port": 1884, "topic_prefix": "tenants/%u/"}


@pytest.fixture
def load(tmp_path):
    def load(rules, auth=None, **settings):
        (tmp_path / "passwd").touch(0o600)
        auth = {"password_file": "passwd", "acl": rules, **(auth or {})}
        (tmp_path / "c.yaml").write_text(json.dumps({"auth": auth, **settings}, indent=1))
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load


def load_last_good(settings, folder):
    (folder / "last-good.yaml").write_text(to_yaml(settings), "utf-8")
    return Source(folder / "last-good.yaml", environ={}).load()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "settings", "expected"),
    [
        ([ALL, DENY], {}, "never matches for subscribe: the rule at .*c.yaml:5:4 comes first"),
        ([ALL, DENY | {"topic": "#"}], {}, "move this rule above it"),
        ([ALL | {"topic": "+/#"}, DENY | {"topic": "#"}], {}, "move this rule above it"),
        ([ALL | {"allow": "subscribe"}, DENY | {"deny": BOTH}], {}, "never matches for subscribe"),
        ([ALL | {"allow": "publish"}, {"deny": BOTH, "topic": "#", "user": "a"}], {}, "never matches for publish"),
        ([DENY | {"user": "a"}, ALL | {"user": "b"}, DENY | {"user": ["a", "b"]}], {}, "user 'b': never matches"),
        ([AT_A, AT_B, DENY], TWO_LISTENERS, "the rules at .*c.yaml:5:4 and .*c.yaml:13:4 come first"),
        ([ALL | {"anonymous": False}, ALL | {"anonymous": True}, DENY], {"auth": {"anonymous": True}}, "come first"),
        ([ALL | {"topic": "payroll"}, ALL | {"topic": "payroll/+/#"}, DENY], {}, "come first"),
        ([OWN, FIRMWARE], {}, "protects nothing: the rule at .* comes first and allows devices/%u/firmware"),
        ([ALL | {"topic": "a/#"}, ALL | {"topic": "b/#"}, DENY | {"topic": "+/secret"}], {}, "allows a/secret"),
        ([DENY | {"listener": "lokal"}], {}, "no listener 'lokal', only local; correct the name"),
        ([DENY | {"user": "a", "anonymous": True}], {}, "remove `anonymous: true`"),
        ([DENY | {"topic": "payroll/*"}], {}, "is not a wildcard"),
        ([DENY | {"topic": "payroll/"}], {}, "write 'payroll/#'"),
        ([DENY | {"topic": "payroll/{username}"}], {}, "write %u"),
        ([DENY | {"user": "guest-*"}], {}, r"write \[guest-\*\]"),
        ([DENY | {"user": ["a", "b\xa0"]}], {}, "type it again"),
        ([DENY | {"client": "a,b"}], {}, "one name, not several"),
        ([GUESTS | {"user": "anna"}], {"auth": JWT}, "begins with 'jwt-'"),
        ([GUESTS | {"claims": {"role": "*"}}], {"auth": JWT}, "is not a pattern"),
        ([GUESTS], {"auth": {"stored_claims": ["role"]}}, "nobody has the claim `role`"),
        ([DENY], {"listeners": {"a": TENANTS}}, r"write 'tenants/\+/payroll/#'"),
        ([DENY | {"listener": "a"}], {"listeners": {"a": TENANTS, "b": {}}}, "need the full topic"),
    ],
)
def test_a_void_denial_loads_only_as_written(load, tmp_path, rules, settings, expected):
    with pytest.raises(ConfigError) as raised:
        load(rules, **settings)
    (problem,) = raised.value.problems
    assert re.search(rf"c\.yaml:\d+:\d+: auth\.acl\[{len(rules) - 1}\].*{expected}.*`as_written: true`", problem)

    accepted = load([*rules[:-1], rules[-1] | {"as_written": True}], **settings)
    assert any(re.search(expected, warning) for warning in accepted.warnings)
    assert to_yaml(accepted).count("as_written") == 1
    assert load_last_good(accepted, tmp_path).broker.acl == accepted.broker.acl


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "settings"),
    [
        ([ALL | {"allow": "publish"}, {"deny": BOTH, "topic": "#"}], {}),
        ([ALL | {"allow": "publish"}, DENY | {"topic": "#"}, {"deny": BOTH, "topic": "#"}], {}),
        ([ALL | {"user": "boss"}, DENY, ALL], {}),
        ([DENY, ALL, DENY | {"user": "guest"}], {}),
        ([AT_A, DENY, AT_B], TWO_LISTENERS),
        ([ALL | {"listener": "local"}, DENY, ALL], {}),  # the other listener was closed
        ([DENY, AT_A, AT_B, DENY], TWO_LISTENERS),
        ([AT_A | {"allow": "publish"}, AT_B | {"allow": "publish"}, {"deny": BOTH, "topic": "#"}], TWO_LISTENERS),
        ([OWN, ALL | {"topic": "+/status"}, {"deny": BOTH, "topic": "#"}], {}),
        ([OWN, {"deny": BOTH, "topic": "devices/#"}], {}),
        ([OWN, FIRMWARE, ALL | {"user": "office"}], {}),
        ([OWN | {"user": "updater"}, FIRMWARE], {}),
        ([FIRMWARE, OWN, FIRMWARE | {"user": "guest"}], {}),
        ([DENY | {"topic": "a/u"}, ALL, DENY | {"topic": "a/%u", "user": "u"}], {}),
        ([DENY | {"topic": "a/%u"}, ALL, DENY | {"topic": "a/b", "anonymous": True}], {}),
        ([DENY, {"allow": "replay", "topic": "payroll/#"}], {}),
        ([DENY, {"allow": ["subscribe", "replay"], "topic": "#"}, DENY | {"deny": "replay"}], {}),
        ([DENY | {"anonymous": True}, ALL], {}),
        ([ALL | {"topic": "a/%u"}, DENY | {"topic": "a/%u", "anonymous": True}, ALL], {}),
        ([ALL | {"topic": "a/%{b}"}, DENY | {"topic": "a/%{b}", "anonymous": True}, ALL], {"auth": JWT}),
        ([ALL, DENY | {"topic": "$SYS/#"}], {}),
        ([ALL, DENY | {"topic": "$SYS/#", "user": "$SYS"}], {}),
        ([DENY | {"user": "CN=anna,O=plant", "topic": "/home/living room/+"}], {}),
        ([DENY, ALL | {"topic": "lamps/*/off"}, ALL | {"topic": "payroll/a", "listener": "gone"}], {}),
        ([GUESTS | {"listener": "a"}], {"auth": JWT, "listeners": {"a": {"auth": {"jwt": False}}, "b": {"port": 1}}}),
        ([DENY, ALL], {"listeners": {"a": TENANTS, "b": {}}}),
        ([DENY, ALL], {"listeners": {"a": TENANTS, "b": {"topic_prefix": "payroll/"}}}),
        ([DENY | {"topic": "$SYS/#"}, DENY | {"topic": "tenants/+/payroll/#"}, ALL], {"listeners": {"a": TENANTS}}),
        ([DENY | {"user": "room // 7"}], {}),  # without quotes, this would be taken for a comment
    ],
)
def test_a_correct_denial_loads_and_so_does_its_last_good_copy(load, tmp_path, rules, settings):
    loaded = load(rules, **settings)
    assert "as_written" not in to_yaml(loaded), "an unset key is omitted"
    assert load_last_good(loaded, tmp_path).broker.acl == loaded.broker.acl


def test_the_error_names_the_earliest_rule_that_hides_a_denial(load):
    allows = [ALL | {"allow": "subscribe"}, ALL | {"allow": "publish"}]
    with pytest.raises(ConfigError, match=r"for subscribe: the rule at .*c\.yaml:5:4 comes first"):
        load([*allows, DENY | {"deny": BOTH}])
    assert load([DENY | {"deny": BOTH}, *allows]).warnings == ()


def test_a_short_denial_is_found_among_the_rules_of_an_embedding_program():
    values = {"listeners": {"a": {"topic_prefix": "site/"}}, "auth": {"anonymous": True, "acl": [DENY, ALL]}}
    with pytest.raises(ConfigError, match=r"acl\[0\]: .*write 'site/payroll/#'"):
        Source(values=values, environ={}).load()


def test_as_written_is_refused_in_an_allow_rule(load):
    with pytest.raises(ConfigError, match="`as_written` is only for `deny` rules"):
        load([ALL | {"as_written": True}])


def test_an_import_marks_only_the_denials_that_would_be_refused(tmp_path):
    lines = ["user anna", "topic deny plain", "topic deny lamps/*/off", "topic a/*", "user Doe, Jo", "topic deny b"]
    lines += ["user a+b", "topic #", "pattern deny old/", "pattern read news/#"]
    (tmp_path / "acl").write_text("\n".join(lines))
    (tmp_path / "passwd").touch(0o600)
    (tmp_path / "c.yaml").write_bytes(highway("acl", "import", tmp_path / "acl").out + b"  password_file: passwd\n")
    rules = Source(tmp_path / "c.yaml", environ={}).load().file.auth.acl
    assert [rule.topic for rule in rules if rule.as_written] == ["lamps/*/off", "b", "news/#", "old/"]


# The comparison with the broker's evaluation. The requests have a name of each kind that no rule has.

FILTERS = [b"#", b"a/#", b"a/+", b"+/u", b"a/u", b"a", b"a/%u", b"a/%c", b"%u/#", b"$#", b"$s/#", b"+/#"]
LEVELS = b"a", b"u", b"uu", b"c", b"v"
TOPICS = [
    first + rest for first in (*LEVELS, b"$s", b"$t") for rest in (b"", b"/u/v", *(b"/" + level for level in LEVELS))
]
CLIENTS = list(product([None, "u", "uu", "v"], ["c", "v"], ["x", "y"]))


def random_rule(chance, number):
    return AclRule(
        allow=chance.random() < 0.5,
        permissions=frozenset(chance.sample(list(Permission), chance.randint(1, 3))),
        topic_filter=chance.choice(FILTERS),
        user=chance.choice([None, None, None, "u", UserPrefix("u")]),
        client=chance.choice([None, None, None, "c"]),
        where=str(number),
        listener=chance.choice([None, None, None, "x"]),
        anonymous=chance.choice([None, None, None, None, True, False]),
    )


def decisions(rules, denial, permission):
    """Return the deciding rule for each request that a denial names."""
    alone, together = RuleIndex([replace(denial, permissions=frozenset([permission]))]), RuleIndex(rules)
    found = []
    for client in CLIENTS:
        if client[0] is None and b"%u" in denial.topic_filter and not denial.anonymous:
            continue  # the rule also restricts anonymous clients, but was written for users
        named, real = alone.permissions_of(*client), together.permissions_of(*client)
        found += [real.deciding_rule(permission, topic) for topic in TOPICS if named.deciding_rule(permission, topic)]
    return found


def allowed(rules):
    index = RuleIndex(rules)
    return [index.permissions_of(*client).may(*asked) for client in CLIENTS for asked in product(Permission, TOPICS)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_refusals_agree_with_the_evaluation_of_random_rules(seed):
    chance, refusals = random.Random(seed), 0
    for _ in range(500):
        rules = [random_rule(chance, number) for number in range(chance.randint(2, 5))]
        denial = rules[-1] = replace(rules[-1], allow=False)
        if denial.user and denial.anonymous:
            continue  # it names no request
        findings = [found for index, found in rule_findings(rules, ["x", "y"]) if rules[index] is denial]
        outcomes = [decisions(rules, denial, permission) for permission in denial.permissions]
        if any(found.is_void for found in findings):
            refusals += 1
            hidden = [set(deciding) for deciding in outcomes if all(rule is not denial for rule in deciding)]
            if "protects nothing" in findings[0].text:
                assert allowed(rules) == allowed(rules[:-1]), f"a denial that works is refused: {rules}"
                assert any(rule.allow for deciding in outcomes for rule in deciding), f"nothing is open: {rules}"
                continue
            assert hidden, f"a denial that works is refused: {rules}"
            is_repeated = all(len(winners) == 1 and not winners.pop().allow for winners in hidden)
            assert not is_repeated, f"a repeated denial is refused: {rules}"
        elif not any(b"%" in rule.topic_filter for rule in rules):
            winners = {rule for deciding in outcomes for rule in deciding}
            assert not all(rule.allow for rule in winners), f"a void denial is accepted: {rules}"
    assert refusals > 20
