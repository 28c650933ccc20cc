"""Errors and warnings about `auth.stored_claims`, and about rules whose claims have no source."""

import json

import pytest

from highway.errors import ConfigError
from tests.harness.customers import OWN_DEVICES, auth_in

JWT = {"issuer": "https://login.example", "audience": "highway"}


@pytest.fixture
def warnings_with(load, tmp_path):
    def warnings_with(rule, **keys):
        auth = auth_in(tmp_path, acl=[rule if "deny" in rule else OWN_DEVICES | rule]) | keys
        return load(json.dumps({"auth": {key: value for key, value in auth.items() if value is not None}})).warnings

    return warnings_with


@pytest.mark.parametrize(
    ("rule", "keys", "error"),
    [
        ({"deny": "publish", "topic": "d/%{stored.devices}"}, {}, "a deny rule can't use"),
        ({"deny": "publish", "topic": "#", "claims": {"stored.role": "guest"}}, {}, "a deny rule can't use"),
        ({"topic": "d/%{stored.device}"}, {}, "doesn't list 'device'; it has devices, role"),
        ({"claims": {"role": "x"}}, {"jwt": JWT}, "both stored claims and the token's claim 'role'"),
        ({"claims": {"stored.role": "x"}}, {"stored_claims": None}, "needs `auth.jwt` or `auth.stored_claims`"),
        ({}, {"password_file": None}, "needs `auth.password_file`"),
        ({}, {"acl": None}, "rules in `auth.acl`"),
        ({}, {"stored_claims": ["stored.devices"]}, "only rules write `stored.`"),
    ],
)
def test_a_wrong_use_of_stored_claims_is_an_error(warnings_with, rule, keys, error):
    with pytest.raises(ConfigError, match=error):
        warnings_with(rule, **keys)


@pytest.mark.parametrize(
    ("rule", "keys", "words"),
    [
        ({}, {"stored_claims": None}, "not replaced without `auth.stored_claims`"),
        ({"topic": "c/%{customer}/#"}, {"stored_claims": None}, "not replaced without `auth.jwt`"),
        ({"topic": "d/%{devices}/#"}, {}, "nobody has the claim `devices`"),
        ({"topic": "d/%{stored.devices/#"}, {}, "is not replaced"),
        ({"claims": {"stored.role": True}}, {}, "never matches"),
        ({"anonymous": True}, {"anonymous": True}, "anonymous clients have no stored claims"),
    ],
)
def test_a_rule_that_nobody_can_satisfy_gets_a_warning(warnings_with, rule, keys, words):
    (warning,) = warnings_with(rule, **keys)
    assert words in warning


@pytest.mark.parametrize("jwt", [None, JWT])
def test_a_correct_rule_gets_no_warning(warnings_with, jwt):
    assert not warnings_with({"user": ["app-*"], "claims": {"stored.role": 7}}, jwt=jwt)
