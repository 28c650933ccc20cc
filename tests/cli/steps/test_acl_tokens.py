"""`highway acl test` with a token or claims."""

import json
import shlex

import pytest
from click.shell_completion import BashComplete

from highway.cli.commands.acl import acl
from tests.harness.commands import highway
from tests.harness.guides import ROOT, blocks, commands_of
from tests.harness.issuer import Issuer, Key

CONFIGURATION = """\
auth:
  acl:
    - {deny: subscribe, topic: "c/+/%{hidden}"}
    - {allow: subscribe, topic: "c/%{customer}/#"}
    - {allow: publish, topic: "c/#", claims: {realm_access.roles: admin}}
    - {allow: replay, topic: "$highway/connections/%{https://example.com/devices}"}
    - {allow: replay, topic: "c/%{customer}/#", user: jwt-ben}
  jwt: {issuer: "ISSUER", audience: highway}
listeners:
  plant: {port: 1884, auth: {jwt: false, anonymous: true}}
  web: {port: 1885}
"""


@pytest.fixture
def issuer():
    with Issuer() as running:
        yield running


@pytest.fixture
def acl_test(issuer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "highway.yaml").write_text(CONFIGURATION.replace("ISSUER", issuer.url))
    return lambda *words, **options: highway("acl", "test", "-c", "highway.yaml", *words, **options)


@pytest.mark.parametrize("way", ["option", "file", "stdin"])
def test_a_token_gives_the_user_and_the_claims(acl_test, issuer, tmp_path, way):
    token = issuer.token(customer="acme", hidden="key")
    (tmp_path / "token").write_text(f"{token.decode()}\r\n", "utf-16")  # as PowerShell writes it
    words = {"option": ["--token", token.decode()], "file": ["--token-file", "token"], "stdin": ["--token-file", "-"]}
    ran = acl_test(*words[way], "subscribe", "c/acme/a/b", stdin=token + b"\n")
    verdict, login = ran.out.decode().splitlines()
    assert (ran.code, verdict, ran.err) == (0, "allowed: highway.yaml:4:7: allow c/acme/#", "")
    assert login.startswith("  the token is valid for user 'jwt-anna' until ")


def test_a_refused_token_is_explained_but_not_shown(acl_test, issuer):
    for token, words, why in (
        (issuer.token(exp=1000), [], "the token expired at 1970"),
        (issuer.token(key=Key("other")), [], "not among the issuer's signing keys"),
        (b"Bearer " + issuer.token(), [], "without `Bearer`"),
        (issuer.token(), ["--listener", "plant"], "listener plant accepts no tokens"),
    ):
        ran = acl_test("--token-file", "-", "--json", *words, "subscribe", "c/acme/a", stdin=token)
        told = json.loads(ran.out)
        assert (ran.code, told["allowed"], told["rule"]) == (6, False, None)
        assert why in told["reason"]
        assert token[-20:] not in ran.out + ran.err.encode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("claims", "request_", "note"),
    [
        ({}, "subscribe c/acme/a/b", "4:7: allow c/%{customer}/#: the claim `customer` is missing or empty"),
        ({"customer": "a/b"}, "subscribe c/a/b/c", "`customer` has 'a/b', but a topic level needs"),
        ({"customer": True}, "subscribe c/true/a/b", "`customer` has true, but"),
        ({"customer": ["bolt", 7]}, "subscribe c/acme/a/b", "the claims give only 'c/bolt/#', 'c/7/#'"),
        ({"customer": list(range(1001))}, "subscribe c/1000/a/b", "995 more; a rule gives at most 1,000 filters"),
        ({"customer": "acme"}, "subscribe c/acme/a", "`hidden` is missing or empty, so the rule denies every value"),
        ({}, "publish c/a", "requires 'admin' in the claim `realm_access.roles`, which is missing"),
        ({"realm_access": {"roles": ["guest"]}}, "publish c/a", "`realm_access.roles`, which has 'guest'"),
        ({}, "replay $highway/connections/pump", "the claim `https://example.com/devices` is missing"),
    ],
)
def test_a_rule_that_gave_nothing_is_explained(acl_test, claims, request_, note):
    ran = acl_test("--claims", json.dumps({"sub": "anna"} | claims), *request_.split())
    _, user, explanation = ran.out.decode().splitlines()
    assert (ran.code, user) == (6, "  the user is 'jwt-anna'")
    assert note in explanation


@pytest.mark.parametrize(
    ("subscription", "code", "permission", "topic"),
    [
        ("$replay/-1/$highway/connections/pump", 0, "replay", "$highway/connections/pump"),
        ("$log/earliest/+/$highway/connections/pump", 0, "replay", "$highway/connections/pump"),
        ("$share/workers/c/acme/a/b", 0, "subscribe", "c/acme/a/b"),
        ("$share/workers/$replay/2h/c/acme/a/b", 6, "replay", "c/acme/a/b"),
        ("$fetch/7/c/acme/a/b", 6, "fetch", "c/acme/a/b"),
    ],
)
def test_a_subscription_is_tested_for_the_permission_that_it_needs(acl_test, subscription, code, permission, topic):
    claims = {"sub": "anna", "customer": "acme", "hidden": "key", "https://example.com/devices": ["pump"]}
    ran = acl_test("--claims", json.dumps(claims), "subscribe", subscription)
    note = f"  this subscription needs the permission `{permission}` for '{topic}'"
    assert (ran.code, ran.out.decode().splitlines()[1]) == (code, note)


def test_an_invalid_subscription_is_a_usage_error(acl_test):
    ran = acl_test("--claims", "{}", "subscribe", "$replay/c/acme")
    assert ran.code == 2
    assert "<from> is earliest" in ran.err


def test_the_guide_shows_the_real_output_and_its_files_give_no_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs" / "tokens.md").read_text("utf-8")
    (tmp_path / "passwd").touch(0o600)
    for text in (ROOT / "examples" / "web-app" / "highway.yaml").read_text(), blocks(page, "yaml")[0]:
        (tmp_path / "highway.yaml").write_text(text)
        assert highway("config", "check", "highway.yaml")[::2] == (0, "")
    ((command, expected),) = commands_of(blocks(page, "console")[0])
    assert highway(*shlex.split(command)[1:]).out.decode().splitlines() == expected


def test_only_the_rules_of_the_user_are_explained(acl_test):
    def notes(user):
        return json.loads(acl_test(user, "replay", "c/acme/a", "--claims", "{}", "--json").out)["notes"]

    assert notes("jwt-anna") == ["the user is 'jwt-anna'"]
    assert notes("jwt-ben")[1].startswith("highway.yaml:7:7: ")


def test_the_user_claim_can_be_nested(acl_test, issuer, monkeypatch):
    monkeypatch.setenv("HIGHWAY__AUTH__JWT__USER_CLAIM", "device.serial")
    for serial, user in (7, "jwt-7"), ("a", "jwt-a"), (["a", "b"], ""), (True, ""), ({}, ""), (None, ""):
        token = issuer.token(device={"serial": serial}).decode()
        assert json.loads(acl_test("--token", token, "--json", "publish", "a").out)["user"] == user


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "give USER ACTION TOPIC"),
        (["anna", "ben"], "give USER ACTION TOPIC"),
        (["--claims", "customer=acme"], "write a JSON object"),
        (["--claims", "{}", "--token", "a"], "only one of"),
        (["--token-file", "nothing"], "nothing can't be read"),
    ],
)
def test_wrong_usage_is_explained(acl_test, words, message):
    ran = acl_test(*words, "publish", "a")
    assert (ran.code, ran.out) == (2, b"")
    assert message in ran.err


@pytest.mark.parametrize("words", [["anna", "publish"], ["anna", "publish", "a", "b"]])
def test_a_wrong_number_of_arguments_is_not_called_a_wrong_action(acl_test, words):
    ran = acl_test(*words)
    assert ran.code == 2
    assert "give USER ACTION TOPIC" in ran.err


@pytest.mark.parametrize("words", [["anna"], ["--token", "a"]])
def test_the_shell_completes_the_action(words):
    offered = BashComplete(acl, {}, "acl", "_COMPLETE").get_completions(["test", *words], "p")
    assert [item.value for item in offered] == ["publish"]
