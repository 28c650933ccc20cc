"""The `auth: acl:` section of the configuration."""

import re

import pytest
import yaml

from highway.broker.access.authorisation import AclRule, Permission, deciding_rule
from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source, shipped_text
from highway.errors import ConfigError

RULES = """\
auth:
  anonymous: true
  acl:
    - {allow: publish, topic: "highway/%c/#"}
    - {deny: [subscribe, replay], topic: "highway/+/secret", client: probe}
    - {allow: [subscribe, fetch], user: dashboard, topic: "$SYS/#"}
"""


def rules(*lines):
    return "auth:\n  anonymous: true\n  acl:\n" + "".join(f"    - {line}\n" for line in lines)


def test_rules_are_converted_for_the_broker(load):
    assert load(RULES).broker.acl == (
        AclRule(True, frozenset({Permission.PUBLISH}), b"highway/%c/#"),
        AclRule(False, frozenset({Permission.SUBSCRIBE, Permission.REPLAY}), b"highway/+/secret", client="probe"),
        AclRule(True, frozenset({Permission.SUBSCRIBE, Permission.FETCH}), b"$SYS/#", user="dashboard"),
    )


def test_a_missing_and_an_empty_list_of_rules_differ(load):
    assert load("auth: {anonymous: true}\n").broker.acl is None
    settings = load("auth: {anonymous: true, acl: []}\n")
    assert settings.broker.acl == ()
    assert any("clients may do nothing" in warning for warning in settings.warnings)


def test_the_reaction_to_a_denied_publish_can_be_configured(load):
    assert not load("auth: {anonymous: true}\n").broker.acl_denied_closes
    assert load("auth: {anonymous: true, acl_denied: close}\n").broker.acl_denied_closes


def test_rules_about_user_names_without_passwords_cause_a_warning(load):
    warnings = load(rules("{allow: publish, topic: a, user: u}", "{allow: publish, topic: a/%u}", RULE)).warnings
    assert [re.findall(r"acl\[\d\]", warning) for warning in warnings] == [["acl[0]"], ["acl[1]"]]
    assert all("user name that nothing checks" in warning for warning in warnings)


RULE = "{allow: publish, topic: a/%c}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("acl:", "c.yaml:3:7: auth.acl: the value is missing"),
        ("acl: {}", "auth.acl: a list is expected here (items that begin with '-'), not '{}'"),
        ("acls: []", "c.yaml:3:3: auth.acls: unknown key; did you mean 'acl'?"),
        ("acl_denied: no", "auth.acl_denied: 'no' is not a valid value: 'drop' or 'close' is expected"),
        ("acl: [a]", "auth.acl[0]: a section with keys of its own is expected here, not 'a'"),
    ],
)
def test_mistakes_in_the_section_are_reported(text, expected, load):
    with pytest.raises(ConfigError) as caught:
        load(f"auth:\n  anonymous: true\n  {text}\n")
    assert expected in str(caught.value)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("{topic: a}", "exactly one of `allow` and `deny` is expected"),
        ("{allow: publish, deny: publish, topic: a}", "exactly one of `allow` and `deny` is expected"),
        (
            "{allow: publsh, topic: a}",
            "'publsh' is not a valid value: 'publish', 'subscribe', 'replay' or 'fetch' is expected",
        ),
        ("{allow: [publish, 1], topic: a}", "'1' is not a valid value"),
        ("{allow: , topic: a}", "the value is missing"),
        ("{allow: [], topic: a}", "nothing is listed here"),
        ("{allow: publish}", "this key is missing, and has no default"),
        ("{allow: publish, topic: }", "the value is missing"),
        ('{allow: publish, topic: ""}', "an empty text is not a valid value"),
        (
            '{allow: publish, topic: "ie#"}',
            "'ie#' is not a valid topic filter: a '#' that is not alone in the last level",
        ),
        ("{allow: replay, topic: $replay/7d/a}", "rights are about topics; write what follows $replay/"),
        ("{allow: subscribe, topic: $share/g/a}", "rights are about topics; write what follows $share/"),
        ("{allow: publish, topic: a, user: }", "the value is missing"),
        (
            "{allow: publish, topic: a, client: 12}",
            "text is expected here, not 12; put a number, true or false in quotes",
        ),
        ("{allow: publish, topic: a, users: b}", "unknown key; did you mean 'user'?"),
    ],
)
def test_mistakes_in_a_rule_are_reported(rule, expected, load):
    with pytest.raises(ConfigError) as caught:
        load(rules(RULE, rule))
    assert expected in str(caught.value)
    assert "auth.acl[1]" in str(caught.value)
    assert re.match(r"[^:]+c\.yaml:5:\d+: ", str(caught.value).splitlines()[-1])


def test_a_topic_that_yaml_reads_as_a_comment_is_reported(load):
    with pytest.raises(ConfigError, match="quotes"):
        load("auth:\n  anonymous: true\n  acl:\n    - allow: publish\n      topic: #\n")


def test_rules_can_be_written_and_read_again(load):
    settings = load(RULES + "  acl_denied: close\n")
    again = load(to_yaml(settings)).broker
    assert (again.acl, again.acl_denied_closes) == (settings.broker.acl, True)
    assert "acl" not in yaml.safe_load(to_yaml(load("auth: {anonymous: true}\n")))["auth"]


def test_the_examples_of_the_shipped_file_are_valid(tmp_path):
    text = shipped_text("highway.yaml").replace("  # acl:", "  acl:").replace("  #   - {", "    - {")
    (tmp_path / "topics.yaml").write_text("[]")
    path = tmp_path / "highway.yaml"
    path.write_text(text)
    acl = Source(path, environ={}).load().broker.acl
    assert acl is not None
    assert len(acl) == 4
    # A client chooses its client id itself, so it must not get the permissions of another device by it.
    rule = deciding_rule(acl, "A1", "B2", Permission.PUBLISH, b"highway/B2/telemetry")
    assert rule is None
    rule = deciding_rule(acl, "A1", "B2", Permission.PUBLISH, b"highway/A1/telemetry")
    assert rule is not None
    assert rule.allow


def test_a_list_of_users_may_have_prefixes_and_a_single_name_has_none(load):
    text = rules(
        "{deny: publish, topic: a, user: [probe-7*, probe-1], client: c}",
        "{allow: publish, topic: a, user: [anna, probe-*]}",
        "{allow: publish, topic: a, user: old-*}",
        "{allow: publish, topic: b, user: ['*']}",
    )
    settings = load(text)
    assert load(to_yaml(settings)).broker.acl == settings.broker.acl
    index = settings.broker.rules
    users = [None, "anna", "annabel", "probe", "probe-", "probe-1", "probe-12", "probe-71", "old-1", "old-*"]

    def allowed(client, topic):
        return [user for user in users if index.permissions_of(user, client).may(Permission.PUBLISH, topic)]

    assert allowed("c", b"a") == ["anna", "probe-", "probe-12", "old-*"]
    assert allowed("d", b"a") == ["anna", "probe-", "probe-1", "probe-12", "probe-71", "old-*"]
    assert allowed("c", b"b") == users[1:]
    assert [rule.allow for rule in index.own_rules("probe-71", "c", Permission.PUBLISH)] == [False, True, True]
    assert any("for a prefix, write [old-*]" in warning for warning in settings.warnings)


@pytest.mark.parametrize(
    ("user", "expected"),
    [("[]", "nothing is listed"), ("[a, 7]", "in quotes"), ("['*-7']", "only stand at the end"), ("7", "in quotes")],
)
def test_mistakes_in_a_list_of_users_are_reported(load, user, expected):
    with pytest.raises(ConfigError, match=rf"auth\.acl\[0\]\.user: .*{expected}"):
        load(rules(f"{{allow: publish, topic: a, user: {user}}}"))


def test_an_error_names_the_user_of_a_list_that_a_prefix_hides(load):
    text = rules("{allow: publish, topic: a, user: [x, y, probe-*]}", "{deny: publish, topic: a, user: [b, probe-7*]}")
    with pytest.raises(ConfigError, match=r"auth\.acl\[1\]: user 'probe-7\*': never matches for publish"):
        load(text)
