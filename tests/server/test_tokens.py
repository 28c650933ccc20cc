"""Which tokens are valid, whose they are, and which keys of a key set count."""

import hmac
import json
import random
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from highway.config.auth.key_sets import MAX_KEYS, parse_key_set
from highway.config.auth.tokens import KeySource, TokenSettings
from highway.errors import KeySetError, ProtocolError
from highway.server.access.issuer_keys import IssuerKeys
from highway.server.access.tokens import MAX_TOKEN_BYTES, TokenChecker, read_token
from tests.harness.clock import ManualClock
from tests.harness.depth import seeds
from tests.harness.issuer import Key, key_set, to_base64, token_by_pyjwt

ISSUER = "https://login.example/realms/app"
NOW_S = 1_790_000_000
KEY = Key("first")
CLAIMS = {"iss": ISSUER, "aud": "highway", "sub": "anna", "exp": NOW_S + 600}


def claims(**changes):
    return {name: value for name, value in (CLAIMS | changes).items() if value is not None}


def checker_of(keys_text, **settings):
    source = KeySource(ISSUER, "/keys.json", file_text=keys_text)
    keys, clock = IssuerKeys(source, Path("/data")), ManualClock(NOW_S * 1000)
    return TokenChecker(TokenSettings(source, "highway", **settings), keys, clock, {"pump"}.__contains__)


def verdict(token, checker=None):
    """Return a token's identity, or the text of its refusal."""
    checker = checker or checker_of(key_set(KEY))
    try:
        parts = read_token(token, ISSUER)
        return checker.check(parts, "web") or checker.refuse_unknown_key(parts)
    except ProtocolError as error:
        refusal = error
    assert refusal.reason_code == 0x86
    assert refusal.detail.isprintable()
    assert not any(part.decode("latin-1") in refusal.detail for part in token.split(b".") if len(part) > 20)
    return refusal.detail


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["RS256", "RS512", "PS256", "ES256", "ES384", "ES512", "EdDSA"])
def test_a_valid_token_gives_its_user_claims_and_expiry(algorithm):
    key, content = Key("first", algorithm), claims(roles=["admin"])
    token = token_by_pyjwt(content, key.private, algorithm, {"kid": "first"})
    identity = verdict(token, checker_of(key_set(key)))
    assert (identity.user, identity.owner, identity.listener) == ("jwt-anna", "jwt-anna", "web")
    assert (identity.claims, identity.expires_ms, identity.by_password) == (content, (NOW_S + 600) * 1000, False)


@pytest.mark.parametrize(
    "changes",
    [
        {"aud": ["account", "highway"]},
        {"iat": NOW_S + 86_400},
        {"iat": "yesterday"},
        {"nbf": NOW_S + 30},
        {"exp": NOW_S + 0.5},
        {"exp": 10**400},
    ],
    ids=lambda changes: str(changes)[:30],
)
def test_harmless_claims_are_accepted(changes):
    assert verdict(KEY.sign(claims(**changes))).user == "jwt-anna"


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"iss": None}, "the token has no `iss`"),
        ({"iss": ISSUER + "/"}, f"`iss` is '{ISSUER}/', but auth.jwt.issuer is '{ISSUER}'"),
        ({"iss": [ISSUER]}, "auth.jwt.issuer"),
        ({"aud": None}, "the token has no `aud`"),
        ({"aud": "highway-test"}, "`aud` is 'highway-test', but auth.jwt.audience is 'highway'"),
        ({"aud": ["account"]}, "`aud` is ['account']"),
        ({"aud": {"highway": 1}}, "auth.jwt.audience"),
        ({"sub": None}, "the token has no `sub`"),
        *[({"sub": name}, "auth.jwt.user_claim") for name in ("", True, 1.5, ["anna"], "a\0b", "a\nb", "\ud800")],
        ({"exp": None}, "the token has no `exp`"),
        ({"exp": NOW_S}, "user 'jwt-anna': the token expired at 2026-09-21T14:13:20.000Z"),
        ({"exp": -(10**400)}, "expired at 1970"),
        ({"exp": str(NOW_S + 600)}, "Unix seconds"),
        ({"exp": True}, "Unix seconds"),
        ({"exp": float("nan")}, "not a signed JSON Web Token"),
        ({"nbf": NOW_S + 31}, "not valid before 2026-09-21T14:13:51.000Z"),
        ({"nbf": 10**400}, "not valid before 9999"),
        ({"nbf": "now"}, "Unix seconds"),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_wrong_claims_are_refused_with_the_reason(changes, reason):
    assert reason in verdict(KEY.sign(claims(**changes)))


@pytest.mark.parametrize(("value", "user"), [("anna@example.com", "web:anna@example.com"), (42, "web:42")])
def test_the_user_is_the_prefix_and_the_chosen_claim(value, user):
    checker = checker_of(key_set(KEY), prefix="web:", user_claim="https://example.com/id")
    assert verdict(KEY.sign(claims(sub=None) | {"https://example.com/id": value}), checker).user == user


@pytest.mark.parametrize(("prefix", "name"), [("", "pump"), ("pu", "mp")])
def test_a_token_cannot_have_the_name_of_a_user_with_a_password(prefix, name):
    assert "user 'pump' has a password" in verdict(KEY.sign(claims(sub=name)), checker_of(key_set(KEY), prefix=prefix))


def test_a_token_may_have_16_kib():
    tokens = [KEY.sign(claims(padding="x" * length)) for length in range(12_000, 12_120, 3)]
    fitting = [token for token in tokens if len(token) <= MAX_TOKEN_BYTES]
    assert verdict(fitting[-1]).user == "jwt-anna"
    assert "the limit is 16,384" in verdict(tokens[len(fitting)])


@pytest.mark.parametrize("algorithm", ["none", "None", "", None, ["ES256"]], ids=repr)
def test_a_token_without_a_signature_is_refused(algorithm):
    unsigned = KEY.sign(CLAIMS, alg=algorithm).rpartition(b".")[0] + b"."
    assert "the token's algorithm is" in verdict(unsigned)


def test_neither_a_public_key_nor_a_published_secret_verifies_hmac():
    key = Key("first", "RS256", alg=None)
    secret = key.private.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signed = key.sign(CLAIMS, alg="HS256").rpartition(b".")[0]
    token = signed + b"." + to_base64(hmac.digest(secret, signed, "sha256"))
    shared = {"kty": "oct", "kid": "first", "alg": "HS256", "k": to_base64(secret).decode()}
    for entry in key.entry, shared:
        assert "algorithm is 'HS256'" in verdict(token, checker_of(json.dumps({"keys": [entry]})))


def test_the_key_decides_the_algorithm():
    token = Key("first", "PS256").sign(CLAIMS)
    assert "'PS256', which its key doesn't allow" in verdict(token, checker_of(key_set(Key("first", "RS256"))))
    assert "'PS256', which its key doesn't allow" in verdict(token, checker_of(key_set(Key("first", alg=None))))
    assert verdict(token, checker_of(key_set(Key("first", "RS256", alg=None)))).user == "jwt-anna"


@pytest.mark.parametrize("name", ["jwk", "x5c", "x5u"])
def test_a_token_cannot_supply_its_key(name):
    own = Key("own")
    assert f"its own key in `{name}`" in verdict(own.sign(CLAIMS, **{name: own.entry}))


def test_only_the_configured_claim_names_the_audience():
    cognito = checker_of(key_set(KEY), audience_claim="client_id")
    token = KEY.sign(claims(aud=None, client_id="highway"))
    assert verdict(token, cognito).user == "jwt-anna"
    assert "set auth.jwt.audience_claim to client_id" in verdict(token)
    assert "`client_id` is 'other'" in verdict(KEY.sign(claims(client_id="other")), cognito)
    assert "has no `client_id`" in verdict(KEY.sign(CLAIMS), cognito)


def test_the_key_of_an_object_is_no_user_name():
    checker = checker_of(key_set(KEY), user_claim="device.serial")
    assert "needs a printable name" in verdict(KEY.sign(claims(device={"serial": {"7": {}}})), checker)


def test_a_critical_extension_is_refused():
    assert "`crit`" in verdict(KEY.sign(CLAIMS, crit=["b64"], b64=False))


def test_the_signature_of_another_key_is_refused():
    assert verdict(Key("first").sign(CLAIMS)) == "the token's signature is wrong"
    assert verdict(Key("other").sign(CLAIMS)) == "the token's key 'other' is not among the issuer's signing keys"


def test_tokens_and_keys_need_no_key_id():
    unnamed = Key("unnamed", kid=None)
    checker = checker_of(key_set(Key("other"), KEY, unnamed))
    assert verdict(KEY.sign(CLAIMS, kid=None), checker).user == "jwt-anna"
    assert verdict(unnamed.sign(CLAIMS), checker).user == "jwt-anna"
    assert "not among" in verdict(Key("foreign").sign(CLAIMS, kid=None), checker)


@pytest.mark.slow
def test_deeply_nested_values_are_refused():
    for depth in (*range(850, 1000), 5000):
        assert isinstance(verdict(KEY.sign(b'{"iss":' + b"[" * depth + b"]" * depth + b"}")), str)


# Key sets.


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ({"use": "enc"}, "not meant for signatures"),
        ({"use": None, "key_ops": ["encrypt"]}, "not meant for signatures"),
        ({"key_ops": "verify"}, "not meant for signatures"),
        ({"alg": "ECDH-ES"}, "unsupported"),
        ({"alg": "ES384"}, "unsupported"),
        ({"d": "AQAB"}, "private key"),
        ({"x": "AQAB"}, "damaged"),
        ({"kid": 1}, "not text"),
    ],
)
def test_an_unusable_key_verifies_nothing_and_spoils_no_other_key(members, reason):
    key = Key("odd", **members)
    assert reason in parse_key_set(key_set(key)).fault
    checker = checker_of(key_set(key, KEY))
    assert "not among" in verdict(key.sign(CLAIMS), checker)
    assert verdict(KEY.sign(CLAIMS), checker).user == "jwt-anna"


@pytest.mark.parametrize("members", [{"use": None}, {"use": None, "key_ops": ["verify"]}, {"alg": None}])
def test_the_optional_members_of_a_key_may_be_missing(members):
    key = Key("plain", **members)
    assert verdict(key.sign(CLAIMS), checker_of(key_set(key))).user == "jwt-anna"


def test_a_short_rsa_key_is_unusable():
    assert "has 1,024 bits" in parse_key_set(key_set(Key("short", "RS256", bits=1024))).fault


@pytest.mark.parametrize(
    "text", ["", "<html>", "[]", '{"keys": {}}', "[" * 100_000, key_set(*[KEY] * (MAX_KEYS + 1))], ids=len
)
def test_anything_but_a_key_set_is_an_error(text):
    with pytest.raises(KeySetError):
        parse_key_set(text)


# Mutations.

ODD_VALUES = [None, True, 0, -1, 1e308, 10**400, "", "A", "AA", "\0", "\ud800", "é", "none", "HS256", "RS256", "ES256"]
ODD_VALUES += [
    "RSA",
    "EC",
    "OKP",
    "oct",
    "P-256",
    "Ed448",
    "_" * 43,
    "A" * 43,
    "_" * 3000,
    [],
    [[]],
    ["a"],
    {},
    {"a": 1},
]
ALGORITHMS = ["RS256", "PS256", "ES256", "EdDSA"]


def mutated_bytes(chance, data):
    start = chance.randrange(len(data) + 1)
    removed = chance.choice([0, 1, 1, 2, 30, len(data)])
    return (
        data[:start]
        + chance.choice([b"", b".", b"=", b" ", b"A", b"_", b"+", chance.randbytes(1)])
        + data[start + removed :]
    )


def mutated_members(chance, members, more_names=()):
    members = dict(members)
    for name in chance.sample([*members, *more_names], chance.randint(1, 2)):
        members[name] = chance.choice(ODD_VALUES)
        if chance.random() < 0.2:
            del members[name]
    return members


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_no_mutated_token_is_admitted(algorithm, seed):
    chance, key = random.Random(seed), Key("first", algorithm)
    checker, token = checker_of(key_set(key)), key.sign(CLAIMS)
    assert verdict(token, checker).user == "jwt-anna"
    for _ in range(400):
        parts, index = token.split(b"."), chance.randrange(2)
        members = mutated_members(chance, read_token(token, ISSUER)[index], ["crit", "jwk", "nbf"])
        parts[index] = to_base64(json.dumps(members).encode())
        for mutant in {mutated_bytes(chance, token), b".".join(parts)} - {token}:
            assert isinstance(verdict(mutant, checker), str), mutant


@pytest.mark.parametrize("seed", seeds(4))
def test_no_signed_token_with_a_mutated_required_claim_is_admitted(seed):
    chance, checker = random.Random(seed), checker_of(key_set(KEY))
    for _ in range(400):
        members = mutated_members(chance, CLAIMS, ["nbf"])
        found = verdict(KEY.sign(members), checker)
        if not isinstance(found, str):  # some odd values are valid names or times
            assert (members["iss"], members["aud"], found.user) == (ISSUER, "highway", f"jwt-{members['sub']}")
            assert members["exp"] > NOW_S


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.filterwarnings("ignore:invalid character .* Base64:FutureWarning")  # from PyJWT on Python 3.15
def test_no_mutated_key_set_admits_a_forged_token(algorithm, seed):
    chance, key, forger = random.Random(seed), Key("first", algorithm), Key("forger", algorithm)
    forged = [forger.sign(CLAIMS, kid="first"), forger.sign(CLAIMS, kid=None)]
    for _ in range(150):
        entry = mutated_members(chance, key.entry, ["key_ops", "crv", "d"])
        damaged = mutated_bytes(chance, key_set(key).encode()).decode("latin-1")
        for text in json.dumps({"keys": [entry, chance.choice(ODD_VALUES)]}), damaged:
            try:
                checker = checker_of(text)
            except KeySetError:
                continue
            assert all(isinstance(verdict(token, checker), str) for token in forged), text
