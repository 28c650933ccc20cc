"""The claims of stored users over HTTP, and in `highway users` and `highway acl test`."""

import json
import re
import uuid

import pytest

from highway.cli.steps import stored_users
from highway.config.auth.passwords import random_secret
from tests.harness.access import SiteBroker, add_users, ask_users
from tests.harness.commands import highway
from tests.harness.customers import ENTRY, auth_in, change, claims_of, create
from tests.harness.issuer import Issuer


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("claims")
    add_users(folder / "passwd", "office")
    add_users(folder / "staff")
    listeners = {"local": {}, "staff": {"auth": {"password_file": "staff"}}}
    with SiteBroker(folder, listeners, auth=auth_in(folder), topics=[ENTRY]) as broker:
        broker.logins = create(broker, plant=[], anna="p1", ben=[])
        yield broker
        assert not broker.lines("Traceback|ERROR")


def test_a_change_is_answered_listed_and_logged_and_can_be_repeated(site):
    create(site, carl=["b", 7])
    entry = {"name": "carl", "add": {"devices": ["a", "a"], "role": "support"}, "remove": {"devices": "b"}}
    assert change(site, entry, dry_run="true") == []
    assert claims_of(site, "carl") == {"devices": ["7", "b"]}
    answer = {"name": "carl", "claims": {"devices": ["7", "a"], "role": ["support"]}}
    assert change(site, entry) == change(site, entry) == change(site, answer) == [answer]
    assert {user["name"]: user["claims"] for user in ask_users(site, "GET users").json()}["carl"] == answer["claims"]
    site.wait_for_line(r"change by \(socket\): claims changed: 'carl' \+devices='a' \+role='support' -devices='b'$")


def test_the_log_has_each_changed_value_after_its_user_in_lines_of_limited_length(site):
    old, new = ([str(uuid.UUID(int=start + number)) for number in range(150)] for start in (0, 1000))
    create(site, acme=old, bolt=[])
    change(site, {"name": "acme", "claims": {"devices": new}}, {"name": "bolt", "add": {"devices": "last"}})
    site.wait_for_line(r"'bolt' \+devices='last'")
    lines = site.lines("claims changed: 'acme' ")
    logged = re.findall(r" ([+-])devices='([\w-]{36})'", "".join(lines))
    assert logged == [(sign, value) for sign, values in (("+", old), ("+", new), ("-", old)) for value in values]
    assert max(map(len, lines)) < 4200


@pytest.mark.parametrize(
    ("entry", "status", "words"),
    [
        *(
            ({"add": {"devices": value}}, 400, "user 'ben': claim 'devices': ")
            for value in ("", "#", "a+", "a/b", "%u", "$SYS", "p1\r", "\ud800", None, True, 1.5, [["a"]], {"a": {}})
        ),
        ({"add": {"device": "p1"}}, 400, "doesn't list 'device'; it has devices, role"),
        ({"remove": {"device": "p1"}}, 400, "doesn't list 'device'"),
        ({"add": {"\ud800": "p1"}}, 400, "doesn't list"),
        ({"claims": None}, 400, "user 'ben': claims must be a JSON object"),
        ({"claims": {}, "add": {}}, 400, "either `claims`"),
        ({"add": {"devices": 1}, "remove": {"devices": "1"}}, 400, "'1' is in both"),
        ({}, 400, "entry 2 must be"),
        ({"add": {}, "delete": {}}, 400, "entry 2 must be"),
        ({"add": {}, "secret": "ignored otherwise"}, 400, "entry 2 must be"),
        ({"name": "anna", "add": {}}, 400, "given twice"),
        ({"name": "nobody", "add": {}}, 404, "'nobody'"),
        ({"name": "office", "add": {}}, 409, "a password file has the user 'office'"),
        ({"add": {"devices": list(range(501))}}, 413, "user 'ben': a user has at most 500"),
        ({"add": {"devices": "x" * 8192}}, 413, "8 KiB"),
    ],
)
def test_a_bad_entry_is_named_and_nothing_changes(site, entry, status, words):
    answer = ask_users(site, "POST users/claims", [{"name": "anna", "claims": {}}, {"name": "ben", **entry}])
    assert answer.status == status
    assert words in answer.json()["detail"]
    assert claims_of(site, "anna") == {"devices": ["p1"]}


@pytest.mark.parametrize(
    ("line", "body", "query"),
    [
        ("POST users/claims", None, {}),
        ("POST users/claims", None, {"name": "anna"}),
        ("POST users/claims", ["anna"], {}),
        ("POST users/claims", {"name": "anna", "claims": {}}, {}),
        ("POST users/claims", [], {"backlog": "yes"}),
        ("GET users/claims", None, {}),
        ("GET users/claims", None, {"name": "anna", "claim": "role"}),
        ("POST users/rotate", [{"name": "anna", "claims": {}}], {}),
        ("POST users", ["new", {"name": "newer", "claims": {"devices": "#"}}], {}),
    ],
)
def test_a_malformed_request_is_refused(site, line, body, query):
    before = ask_users(site, "GET users").json()
    assert ask_users(site, line, body, **query).status == 400
    assert ask_users(site, "GET users").json() == before


def test_the_limit_counts_the_values_that_a_user_has_already(site):
    create(site, dealer=list(range(500)))
    assert ask_users(site, "POST users/claims", [{"name": "dealer", "add": {"role": "x"}}]).status == 413
    change(site, {"name": "dealer", "add": {"role": "x"}, "remove": {"devices": 0}})


def test_a_claim_that_is_no_longer_listed_can_be_kept_or_removed_but_not_extended(site):
    create(site, former=[])
    (answer,) = change(site, {"name": "former", "add": {"role": "a"}})
    site.reload(auth=auth_in(site.directory, stored_claims=["devices"]))
    entries = answer, {"add": {"role": "b"}}, {"remove": {"role": "a"}}
    statuses = [ask_users(site, "POST users/claims", [{"name": "former", **entry}]).status for entry in entries]
    site.reload(auth=auth_in(site.directory))
    assert statuses == [200, 400, 200]


# highway users


def set_users(site, records, *words):
    return highway("users", "set", "--stored", *words, "--data-dir", site.data, stdin=json.dumps(records).encode())


def test_the_command_changes_and_shows_claims_and_warns_of_an_absent_value(site):
    create(site, dora="old")
    ran = site.run("users", "claims", "dora", "--add", "devices=a=b", "--remove", "devices=old", "--remove", "role=x")
    assert (ran.code, ran.out, ran.err) == (0, b"devices=a=b\n", "warning: 'dora' didn't have role=x\n")
    assert json.loads(site.run("users", "claims", "dora", "--json").out) == {
        "name": "dora",
        "claims": {"devices": ["a=b"]},
    }


@pytest.mark.parametrize("is_online", [False, True])
def test_the_session_of_a_seller_shows_nothing_as_waiting_for_the_sold_device(site, is_online):
    name = f"seller-{is_online}"
    app = site.client(name, clean=False, **create(site, **{name: [name, "kept"]})[name])
    app.subscribe((f"d/{name}/#", 1), ("d/kept/#", 1))
    if not is_online:
        app.disconnect()
    change(site, {"name": name, "remove": {"devices": name}})
    site.client("plant", **site.logins["plant"]).publish(f"d/{name}/flow", b"of the buyer")
    shown = site.run("sessions", "show", name).out.decode()
    (line,) = [line for line in shown.splitlines() if f"d/{name}/# (QoS" in line]
    assert line.endswith("paused: revoked by a change of the user's claims")


@pytest.mark.parametrize(
    ("words", "code"), [("anna --add p1", 2), ("anna --add devices=#", 2), ("anna --backlog", 2), ("nobody", 3)]
)
def test_the_command_refuses_wrong_arguments(site, words, code):
    assert site.run("users", "claims", *words.split()).code == code


@pytest.mark.slow
@pytest.mark.parametrize("command", ["claims", "set"])
@pytest.mark.parametrize(("flags", "first"), [((), b"new"), (("--backlog",), b"waiting")])
def test_only_the_flag_backlog_brings_waiting_messages(site, command, flags, first):
    name = f"{command}-{len(flags)}"
    login = create(site, **{name: name})[name]
    app, plant = site.client(name, **login), site.client("plant", **site.logins["plant"])
    app.subscribe((f"d/{name}/#", 1))
    change(site, {"name": name, "claims": {}})
    plant.publish(f"d/{name}/flow", b"waiting")
    if command == "set":
        set_users(site, [{"name": name, "secret": login["password"].decode(), "claims": {"devices": name}}], *flags)
    else:
        site.run("users", "claims", name, "--add", f"devices={name}", *flags)
    plant.publish(f"d/{name}/flow", b"new")
    assert app.message().payload == first


def test_an_import_sets_claims_before_secrets_and_leaves_omitted_claims_alone(site):
    create(site, eva="former", finn="kept")
    records = [
        {"name": name, "secret": random_secret(), "claims": {"devices": name}} for name in ("eva", "finn", "gus")
    ]
    del records[1]["claims"]
    assert set_users(site, records).code == 0
    assert [claims_of(site, name)["devices"] for name in ("eva", "finn", "gus")] == [["eva"], ["kept"], ["gus"]]
    rotation = site.stderr.index(site.wait_for_line("secrets rotated: 'eva'"))
    assert site.stderr.index(site.wait_for_line("-devices='former'")) < rotation


@pytest.mark.parametrize("name", ["ben", "unborn"])
@pytest.mark.parametrize("claims", [{"devices": "a/b"}, {"device": "p1"}])
def test_an_import_with_a_wrong_claim_in_its_last_request_changes_nothing(site, monkeypatch, name, claims):
    monkeypatch.setattr(stored_users, "_REQUEST_BYTES", 1)
    before = ask_users(site, "GET users").json()
    records = [{"name": "anna", "claims": {}}, {"name": name, "claims": claims}]
    ran = set_users(site, [record | {"secret": random_secret()} for record in records])
    assert ran.code != 0
    assert repr(name) in ran.err
    assert ask_users(site, "GET users").json() == before


@pytest.mark.slow
def test_an_import_may_exceed_the_size_of_a_request(tmp_path):
    claims = {"devices": ["x" * 8000]}
    with SiteBroker(tmp_path, auth=auth_in(tmp_path)) as broker:
        assert (
            set_users(broker, [{"name": f"u{n}", "secret": random_secret(), "claims": claims} for n in range(600)]).code
            == 0
        )
        assert claims_of(broker, "u599") == claims


# highway acl test


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("anna subscribe d/p1/#", 0, "allow d/p1/#"),
        ("anna subscribe d/p2/#", 6, "the claims give only 'd/p1/#'"),
        ("ben subscribe d/p1/#", 6, "`stored.devices` is missing"),
        ("nobody subscribe d/p1/#", 6, "there is no stored user 'nobody'"),
        ("--listener staff anna subscribe d/p1/#", 6, "a password file checks 'anna'"),
        ("--data-dir /nonexistent anna subscribe d/p1/#", 6, "--claims tests without a broker"),
        ('--data-dir /nonexistent --claims {"devices":"p2"} anna subscribe d/p2/#', 0, "allow d/p2/#"),
        ('--claims {"device":"p2"} anna subscribe d/p2/#', 2, "doesn't list 'device'"),
        ('--claims {"devices":"p2"} subscribe d/p2/#', 2, "give USER"),
    ],
)
def test_rules_are_tested_with_the_brokers_claims_or_with_given_ones(site, words, code, said):
    ran = highway("acl", "test", "-c", site.config, *words.split())
    assert said in ran.out.decode() + ran.err
    assert ran.code == code


def test_a_tested_token_has_no_stored_claims(tmp_path):
    with Issuer() as issuer:
        config = SiteBroker(tmp_path, auth=issuer.auth() | auth_in(tmp_path)).config
    imitation = json.dumps({"sub": "anna", "devices": "p1", "stored": {"devices": "p1"}})
    logins = [imitation], [imitation, "jwt-anna"], ['{"devices": "p1"}', "anna"]
    codes = [highway("acl", "test", "-c", config, "--claims", *login, "subscribe", "d/p1/#").code for login in logins]
    assert codes == [6, 6, 0]
