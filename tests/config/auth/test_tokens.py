"""The section `auth.jwt`: its errors, its written form, and what a reload would change."""

import pytest

from highway.config.changes.plan import make_plan
from highway.config.files.yaml_output import to_tree, to_yaml
from highway.config.tls.expiry import files_of_clients
from highway.errors import ConfigError
from tests.harness.certificates import Authority
from tests.harness.issuer import Key, key_set

ISSUER = "https://login.example/realms/app"
PROXY = "proxy: {url: 'http://proxy.example:3128'}"
ACL = "acl: [{allow: subscribe, topic: 'users/%u/#'}]"


def site(more="", issuer=ISSUER, acl=ACL):
    return f"auth:\n  jwt: {{issuer: '{issuer}', audience: highway, {more}}}\n  {acl}\n"


def test_an_issuer_and_an_audience_are_enough(load):
    settings = load(site())
    tokens = settings.auth.tokens
    assert (tokens.issuer, tokens.audience, tokens.prefix, tokens.user_claim) == (ISSUER, "highway", "jwt-", "sub")
    assert settings.auth.checks_names
    assert not settings.warnings


@pytest.mark.parametrize("host", ["127.0.0.1:8080", "localhost", "[::1]:8080"])
def test_loopback_needs_no_https(load, host):
    assert load(site(issuer=f"http://{host}/realms/app")).auth.tokens


def test_with_jwks_the_issuer_may_be_any_name(load):
    assert load(site("jwks: 'https://login.example/keys?p=app'", "our app")).auth.tokens.keys.file is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (site("audience_claim: ''"), "auth.jwt.audience_claim"),
        (site(PROXY, "http://127.0.0.1/app"), "auth.jwt.proxy: a proxy on another machine can't reach"),
        (site("proxy: {url: 'http://a:b@proxy.example'}"), "must not contain a password"),
        (site(acl=""), "2:3: auth.jwt: needs access rules in `auth.acl`"),
        (site(issuer="http://login.example"), "auth.jwt.issuer: this must begin with https://"),
        (site(issuer="http://localhost.example"), "auth.jwt.issuer: this must begin with https://"),
        (site(issuer="login.example"), "auth.jwt.issuer: this is not a URL"),
        (site(issuer="https://login.example:port"), "auth.jwt.issuer: this has an invalid host or port"),
        (site(issuer=f"{ISSUER}/.well-known/openid-configuration"), "auth.jwt.issuer: remove /.well-known"),
        (site("jwks: 'http://login.example/keys'"), "auth.jwt.jwks: this must begin with https://"),
        (site("jwks: 'https://me:hunter2@login.example/keys'"), "must not contain a user name or password"),
        (site("jwks: missing.json"), "missing.json can't be read"),
        (site("jwks: c.yaml"), "c.yaml: this is not a JSON object"),
        (site("jwks: encryption.json"), "no usable key: key 1 is not meant for signatures"),
        (site("cafile: c.yaml"), "c.yaml can't be used"),
        (site("cafile: c.yaml", "http://localhost"), "auth.jwt.cafile: has no effect"),
        (site('prefix: "a\\0"'), "auth.jwt.prefix:"),
        (f"auth: {{jwt: {{issuer: '{ISSUER}'}}, {ACL}}}", "audience"),
        ("listeners: {a: {auth: {jwt: true, anonymous: true}}}", "listeners.a.auth.jwt: needs the section `auth.jwt`"),
    ],
)
def test_a_mistake_is_the_only_error(load, tmp_path, text, problem):
    (tmp_path / "encryption.json").write_text(key_set(Key("first", use="enc")))
    with pytest.raises(ConfigError) as raised:
        load(text)
    (found,) = raised.value.problems
    assert problem in found
    assert "hunter2" not in found


def test_a_listener_is_only_called_unusable_if_it_declines_tokens(load):
    assert not load(site() + "listeners: {web: {auth: {anonymous: false}}}").warnings
    (warning,) = load(site() + "listeners: {web: {auth: {jwt: false}}}").warnings
    assert "no client could connect" in warning


def test_the_written_configuration_gives_the_same_settings(load, tmp_path):
    (tmp_path / "keys.json").write_text(key_set(Key("first")), encoding="utf-8-sig")
    settings = load(site("jwks: keys.json, prefix: ''") + "listeners: {a: {auth: {jwt: false, anonymous: true}}}")
    assert f"jwks: {tmp_path}/keys.json" in to_yaml(settings)
    assert load(to_yaml(settings)).auth == settings.auth


def test_a_site_without_tokens_writes_none_of_their_keys(load):
    assert "jwt" not in to_yaml(load("listeners: {a: {auth: {anonymous: true}}}"))


def test_the_expiry_of_the_cafile_is_watched(load, tmp_path):
    Authority(tmp_path)
    assert [file.key for file in files_of_clients(load(site("cafile: ca.pem")).file)] == [("auth", "jwt", "cafile")]


def test_a_plan_says_what_happens_to_clients_with_tokens(load, tmp_path):
    (tmp_path / "keys.json").write_text(key_set(Key("first")))
    old = load(site("jwks: keys.json"))
    (tmp_path / "keys.json").write_text(key_set(Key("second")))
    plan = make_plan(old, load(site("jwks: keys.json, prefix: web-", "other")))
    issuer, prefix, keys = map(str, plan.changes)
    assert issuer.endswith("-> other; connections whose tokens no longer fit end")
    assert "jwt- -> web-; clients with tokens are disconnected" in prefix
    assert "the keys have changed" in keys
    assert not plan.waiting


def test_a_file_of_keys_needs_no_proxy(load, tmp_path):
    (tmp_path / "keys.json").write_text(key_set(Key("first")))
    with pytest.raises(ConfigError, match=r"auth\.jwt\.proxy: has no effect"):
        load(site(f"jwks: keys.json, {PROXY}"))


def test_the_audience_claim_and_the_proxy_are_written_only_if_they_are_used(load):
    for more in "", "audience_claim: aud":
        assert to_tree(load(site(more)))["auth"]["jwt"].keys() == {"issuer", "audience", "prefix", "user_claim"}
    tokens = load(to_yaml(load(site(f"audience_claim: client_id, {PROXY}")))).auth.tokens
    assert (tokens.audience_claim, tokens.keys.proxy.address) == ("client_id", "proxy.example:3128")
