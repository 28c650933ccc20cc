"""Warnings and errors about the claims in access rules, and about the readers of connection events and receipts."""

import pytest

from highway.config.sources import Source
from highway.errors import ConfigError

JWT = "jwt: {issuer: 'https://login.example/realms/app', audience: highway}"
LISTENERS = "listeners: {web: {port: 1884}, plant: {port: 1885, auth: {jwt: false, anonymous: true}}}"
EVENTS = "topics: [{topic: '#', log: all}, {topic: '$highway/connections/#', cleanup: compact}]"
URL_CLAIM = "%{https://example.com/customer}"


@pytest.fixture
def warnings_of(tmp_path):
    def warnings_of(rules=(), *sections, login=JWT):
        (tmp_path / "passwd").touch(0o600)
        (tmp_path / "urls").touch(0o600)
        (tmp_path / "urls").write_text("json://127.0.0.1")
        acl = "".join(f"\n    - {{{rule}}}" for rule in rules or ["allow: publish, topic: '%u'"])
        (tmp_path / "c.yaml").write_text("\n".join([f"auth:\n  {login}\n  acl:{acl}", *sections]))
        return Source(tmp_path / "c.yaml", environ={}).load().warnings

    return warnings_of


def assert_warns(warnings, expected):
    assert len(warnings) == (expected is not None), warnings
    assert all(expected in warning for warning in warnings), warnings


def test_required_claims_need_tokens(warnings_of):
    with pytest.raises(ConfigError, match=r"c\.yaml:4:.*claims: needs `auth\.jwt`"):
        warnings_of(["deny: publish, topic: a, claims: {role: guest}"], login="password_file: passwd")
    assert warnings_of(["allow: publish, topic: 'a/%{b'"], login="password_file: passwd") == ()


@pytest.mark.parametrize(
    ("rule", "warning"),
    [
        ("allow: publish, topic: a", "every account at the provider"),
        ("allow: publish, topic: a, anonymous: false, client: c, listener: web", "every account at the provider"),
        ('allow: publish, topic: a, user: ["jwt-*"]', None),
        ("allow: publish, topic: a, user: anna", None),
        ("allow: publish, topic: a, anonymous: true", None),
        ("allow: publish, topic: a, listener: plant", None),
        ("allow: publish, topic: a, claims: {role: admin}", None),
        ("allow: publish, topic: a/%c/%u.b", None),
        ("allow: publish, topic: a/%u.b", None),
        ("deny: publish, topic: a", None),
        (f"allow: publish, topic: 'c/{URL_CLAIM}/#'", None),
        ("allow: publish, topic: '%{a.b}-%{c}/#'", None),
        ("allow: publish, topic: '%{a}', anonymous: true", "anonymous clients have no token"),
        ("deny: publish, topic: '%{a}', anonymous: true", None),
        ("deny: publish, topic: a, claims: {a: b}, listener: plant", "listener plant accepts no tokens"),
        ("allow: publish, topic: '%{a}', user: anna", "begins with 'jwt-'"),
        ("allow: publish, topic: '%{a}', user: [jwt-ben, jwt-a*, j*]", None),
    ],
)
def test_a_rule_is_checked_against_the_tokens(warnings_of, rule, warning):
    assert_warns(warnings_of([rule], LISTENERS), warning)


@pytest.mark.parametrize(
    ("first", "second", "warning"),
    [
        ("allow: publish, topic: '#', claims: {role: admin}", "deny: publish, topic: a", None),
        ("allow: publish, topic: a, claims: {role: admin}", "allow: publish, topic: a, claims: {role: staff}", None),
        ("allow: publish, topic: a, claims: {a: 1, b: 2}", "deny: publish, topic: a, claims: {a: 1}", None),
        ("deny: publish, topic: a/#", "allow: publish, topic: a, claims: {role: admin}", "never matches"),
        ("allow: publish, topic: 'c/%{a}/#'", "allow: publish, topic: 'c/%{b}/#'", None),
        ("allow: publish, topic: 'c/%{a}/#'", "deny: publish, topic: c/+/#", None),
        ("allow: publish, topic: 'c/%{a}/#'", "deny: publish, topic: c/+/key, as_written: true", "protects nothing"),
        ("deny: publish, topic: c/+", f"allow: publish, topic: 'c/{URL_CLAIM}'", "never matches"),
        ("deny: publish, topic: c/+/+/#", f"allow: publish, topic: 'c/{URL_CLAIM}'", None),
        (f"allow: replay, topic: 'c/{URL_CLAIM}/#'", "deny: subscribe, topic: c/acme/key", "also delivers new"),
        ("allow: replay, topic: a, claims: {role: admin}", "deny: subscribe, topic: a, claims: {role: guest}", None),
        ("allow: [subscribe, replay], topic: '#', claims: {role: admin}", "deny: subscribe, topic: a", None),
    ],
)
def test_rules_are_compared_with_their_claims(warnings_of, first, second, warning):
    assert_warns(warnings_of([first, second]), warning)


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ("deny: publish, topic: 'c/%{customer/#'", "is not replaced"),
        ("deny: publish, topic: 'c/%{}/#'", "is not replaced"),
        ("deny: publish, topic: 'c/%{ customer }/#'", "write %{customer}"),
        ("deny: publish, topic: 'c/{customer}/#'", "%{NAME} for a claim"),
        ("deny: publish, topic: 'c/%customer/#'", "%{NAME} for a claim"),
        ("deny: publish, topic: a, client: '%{sub}'", "replaced only in `topic`"),
        ("deny: publish, topic: a, claims: {role: '*'}", "is not a pattern"),
    ],
)
def test_a_misspelt_claim_in_a_denial_is_an_error(warnings_of, rule, error):
    with pytest.raises(ConfigError) as raised:
        warnings_of([rule], LISTENERS)
    assert_warns(raised.value.problems, error)


@pytest.mark.parametrize(
    "rules",
    [
        ("allow: publish, topic: a, claims: {a: 1}", "deny: publish, topic: a, claims: {a: 1, b: 2}"),
        ("allow: publish, topic: 'c/%{a}/#'", "deny: publish, topic: 'c/%{a}/key'"),
    ],
)
def test_a_denial_that_a_rule_with_claims_hides_is_an_error(warnings_of, rules):
    with pytest.raises(ConfigError, match="never matches for publish"):
        warnings_of(rules)


@pytest.mark.parametrize(("value", "advice"), [("[a, b]", "a rule for each"), ("{a: b}", "with dots"), ("''", "empty")])
def test_a_required_claim_has_one_value(warnings_of, value, advice):
    with pytest.raises(ConfigError, match=rf"claims\.roles: .*{advice}"):
        warnings_of([f"allow: publish, topic: a, claims: {{roles: {value}}}"])


@pytest.mark.parametrize(
    ("topic", "advice"), [("c/%{customer}/#", "a value with a claim needs quotes"), ("%{a}/b", 'quotes: "%{a}/b"')]
)
def test_an_unquoted_claim_is_explained(warnings_of, topic, advice):
    with pytest.raises(ConfigError) as raised:
        warnings_of([f"allow: publish, topic: {topic}"])
    assert advice in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "warns"),
    [
        (["allow: subscribe, topic: $highway/#"], True),
        (["allow: fetch, topic: $#"], True),
        (["allow: subscribe, topic: $highway/connections/#", "allow: [subscribe, replay], topic: $#"], True),
        (["deny: subscribe, topic: $highway/connections/#, user: ben", "allow: subscribe, topic: $#"], True),
        (["allow: subscribe, topic: $highway/connections/#", "allow: subscribe, topic: $#"], False),
        (["deny: subscribe, topic: $highway/connections/#", "allow: [subscribe, replay], topic: $#"], False),
        (["allow: subscribe, topic: '#'", "allow: subscribe, topic: $highway/alarms/#"], False),
        (["allow: publish, topic: $#"], False),
    ],
)
def test_a_wider_rule_gets_a_warning_while_the_events_are_on(warnings_of, rules, warns):
    login = "password_file: passwd"
    assert_warns(warnings_of(rules, EVENTS, login=login), "includes the connection events" if warns else None)
    assert warnings_of(rules, "topics: [{topic: $highway/#}]", login=login) == ()


def notify(topic_filter):
    return f"sinks: {{mail: {{topics: ['{topic_filter}'], notify: {{urls: {{file: urls}}}}}}}}"


def bridge(keys):
    return f"bridges: {{up: {{addresses: ['127.0.0.1:1'], topics: [{{from: '$highway/connections/#', {keys}}}]}}}}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("section", "while_on", "while_off"),
    [
        (notify("$highway/#"), "also notifies of every connect", None),
        (notify("$highway/alarms/#"), None, None),
        (notify("$highway/connections/pump"), None, "the connection events are off"),
        (notify("$highway/connections"), "matches no connection event", "matches no connection event"),
        ("groups: {backend: {topic: '$highway/connections/#'}}", None, "the connection events are off"),
        ("groups: {backend: {topic: [jobs, '$highway/connections/+']}}", None, "the connection events are off"),
        ("groups: {backend: {topic: '$highway/#'}}", None, None),
        (bridge("direction: in"), "give them a prefix", None),
        (bridge("direction: out"), "give them a prefix", None),
        (bridge("to: site7/%t"), None, None),
    ],
)
def test_sinks_groups_and_bridges_are_checked_against_the_events(warnings_of, section, while_on, while_off):
    assert_warns(warnings_of((), section, EVENTS), while_on)
    assert_warns(warnings_of((), section), while_off)


RECEIPTS = "topics: [{topic: '#', log: all}, {topic: '$highway/receipts/#'}]"


@pytest.mark.parametrize(
    ("rules", "warns"),
    [
        (["allow: subscribe, topic: $highway/#"], True),
        (["allow: replay, topic: $highway/+/commands/north/vent"], True),
        (["deny: subscribe, topic: $highway/connections/#", "allow: subscribe, topic: $#"], True),
        (["deny: subscribe, topic: $highway/receipts/#", "allow: [subscribe, replay], topic: $#"], False),
        (["allow: subscribe, topic: $highway/receipts/commands/%u/#", "allow: subscribe, topic: '#'"], False),
    ],
)
def test_a_wider_rule_gets_a_warning_while_the_receipts_are_on(warnings_of, rules, warns):
    expected = "includes the receipts, with the payloads of commands" if warns else None
    assert_warns(warnings_of(rules, RECEIPTS, login="password_file: passwd"), expected)
    assert warnings_of(rules, login="password_file: passwd") == ()


@pytest.mark.parametrize(
    ("section", "while_on", "while_off"),
    [
        (notify("$highway/#"), "also notifies of every command's outcome", None),
        (notify("$highway/receipts/commands/#"), None, "the receipts are off"),
        (notify("$highway/receipts"), "matches no receipt", "matches no receipt"),
        ("groups: {backend: {topic: '$highway/receipts/#'}}", None, "the receipts are off"),
        (bridge("direction: out").replace("connections", "receipts"), "stores receipts refuses", None),
        (bridge("to: site7/%t").replace("connections", "receipts"), None, None),
    ],
)
def test_sinks_groups_and_bridges_are_checked_against_the_receipts(warnings_of, section, while_on, while_off):
    assert_warns(warnings_of((), section, RECEIPTS), while_on)
    assert_warns(warnings_of((), section), while_off)
