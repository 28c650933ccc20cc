"""dynamic-security.json becomes passwords and rules."""

import getpass
import json
import random
from collections import Counter
from itertools import product

import pytest

from highway.broker.access.authorisation import AclRule, Permission, RuleIndex
from highway.config.sources import Source
from highway.errors import ConfigError
from highway.importing.mosquitto import installation
from highway.importing.mosquitto.dynamic_security import read_dynamic_security
from highway.importing.mosquitto.roles import RoleRules
from tests.harness import packets
from tests.harness.broker_process import free_port
from tests.harness.depth import seeds
from tests.harness.raw_client import CONNACK, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.importing.installation import Installation, needs_broker
from tests.importing.sites import (
    FILTERS,
    HAS_FILE_PLUGINS,
    HASH,
    PASSWORD,
    PROBE,
    PROGRAM,
    ROLE_PLUGIN,
    TOPICS,
    random_roles,
)
from tests.importing.worlds import running

LINES = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file roles.json"
SEND, RECEIVE, LITERAL, PATTERN = "publishClientSend", "publishClientReceive", "subscribeLiteral", "subscribePattern"


def role(name, *entries, **keys):
    """Each entry is (type, topic), and a topic that begins with `!` is denied."""
    acls = [{"acltype": kind, "topic": topic.removeprefix("!"), "allow": topic[0] != "!"} for kind, topic in entries]
    return {"rolename": name, "acls": acls, **keys}


def user(name, *roles, **keys):
    return {"username": name, "encoded_password": HASH, "roles": [{"rolename": one} for one in roles], **keys}


def site_with(tmp_path, lines="", **content):
    site = Installation(tmp_path, f"{LINES}\n{lines}")
    (site.folder / "roles.json").write_text(json.dumps({"defaultACLAccess": {RECEIVE: True}, **content}))
    return site


def rules_of(*roles, name="anna", defaults=(RECEIVE,), **keys):
    """Return the rules of a user with some roles as texts, the notes, and whether they need wide subscriptions."""
    client = user(name, *(one["rolename"] for one in roles), **keys)
    content = {"defaultACLAccess": dict.fromkeys(defaults, True), "roles": roles, "clients": [client]}
    notes = []
    found = RoleRules(read_dynamic_security(json.dumps(content)), notes.append, with_anonymous=False)
    texts = [f"{rule.get('allow') or 'no ' + rule['deny']} {rule['topic']}" for rule in found.rules]
    return texts, " ".join(notes), found.needs_wide_subscriptions


def test_a_denial_that_looks_like_a_typing_mistake_is_imported(tmp_path):
    topics = {"lamps/*/off": False, "lamps/key": False, "lamps/#": True}
    acls = [
        {"acltype": "publishClientSend", "topic": topic, "allow": allow, "priority": -number}
        for number, (topic, allow) in enumerate(topics.items())
    ]
    content = {"roles": [{"rolename": "lamps", "acls": acls}], "clients": [user("anna", "lamps")]}
    rules = RoleRules(read_dynamic_security(json.dumps(content)), print, with_anonymous=False).rules
    loaded = Source(values={"auth": {"anonymous": True, "acl": rules}}, environ={}).load().file.auth.acl
    assert {rule.topic: rule.as_written for rule in loaded if rule.deny} == {"lamps/*/off": True, "lamps/key": None}


@pytest.mark.slow
def test_users_log_in_as_before_and_have_the_permissions_of_their_roles_and_groups(tmp_path):
    clients = [
        {"username": "anna", **PASSWORD, "roles": [{"rolename": "hall"}]},
        user("ben", clientid="ben-1"),
        user("off", "hall", disabled=True),
        user("a:b", "hall"),
    ]
    groups = [{"groupname": "staff", "roles": [{"rolename": "own"}], "clients": [{"username": "ben"}]}]
    roles = [role("hall", (PATTERN, "hall/#"), (SEND, "hall/end")), role("own", (SEND, "hall/%u/#"))]
    site = site_with(tmp_path, "password_file passwd", clients=clients, groups=groups, roles=roles)
    (site.folder / "passwd").write_text(f"off:{HASH}\ncarla:{HASH}\n")
    site.run_import()

    def admits(name):
        with RawClient(site.port) as client:
            client.send(packets.connect("x", **{"username": name, "password": b"secret"} if name else {}))
            return client.expect(CONNACK)[1] == 0

    with site.highway() as broker:
        assert [admits(name) for name in ("anna", "carla", "off", None)] == [True, True, False, False]
        anna = broker.client("anna", username="anna", password=b"secret")
        assert anna.subscribe(("#", 1), ("hall/#", 1), ("$replay/earliest/hall/#", 1)) == [0x80, 1, 0x80]
        for client_id, topic in product(("ben-2", "ben-1"), ("hall/anna/1", "hall/ben/1")):
            broker.client(client_id, username="ben", password=b"secret").publish(topic, client_id.encode())
        anna.publish("hall/end", b"")
        assert [(one.topic, one.payload) for one in anna.messages(2)] == [("hall/ben/1", b"ben-1"), ("hall/end", b"")]
    notes = " ".join(site.report.notes)
    assert "'a:b' CAN'T LOG IN" in notes
    assert "allow_anonymous" not in notes


@pytest.mark.parametrize(
    ("entries", "how", "expected", "note"),
    [
        ([(RECEIVE, "a/#")], {}, [], ""),
        ([(PATTERN, "a/#")], {"defaults": ()}, [], ""),
        ([(PATTERN, "a/#"), (RECEIVE, "!a/1")], {}, ["no subscribe a/1", "subscribe a/#"], ""),
        ([(PATTERN, "!a/1"), (PATTERN, "a/#")], {}, ["no subscribe a/1", "subscribe a/#"], "wider filter"),
        ([(LITERAL, "!#"), (PATTERN, "#")], {}, ["subscribe #"], "exactly '#' is now granted"),
        ([(SEND, "!a/#"), (SEND, "a/1"), (SEND, "$CONTROL/#")], {}, [], ""),
        ([(SEND, "!a/#")], {"defaults": [SEND]}, ["no publish a/#", "publish #", "publish $#"], ""),
        ([(SEND, "%u/%c")], {}, ["publish anna/%c"], ""),
        ([(SEND, "%u/%c")], {"clientid": "a-1"}, ["publish anna/a-1"], ""),
        ([(SEND, "a/%u"), (SEND, "%u/a")], {"name": "+"}, [], ""),
        ([(SEND, "%u/a")], {"name": "$SYS"}, [], ""),
        ([(SEND, "a/%u")], {"name": "%c"}, [], "don't stand for names"),
        ([(SEND, "a/x-%u"), (LITERAL, "a/%u")], {}, [], "don't stand for names"),
        ([(PATTERN, "!$share/#"), (PATTERN, "$share/g/a"), (PATTERN, "b")], {}, ["subscribe b"], ""),
        ([(PATTERN, "$share/+/a/#")], {}, ["subscribe a/#"], ""),
    ],
)
def test_a_rule_allows_no_topic_that_the_plugin_denied(entries, how, expected, note):
    rules, notes, _ = rules_of(role("r", *entries), **how)
    assert rules == expected
    assert note in notes if note else not notes


def test_a_subscription_that_is_wider_than_its_messages_stays_possible():
    wide = role("r", (PATTERN, "a/#"), (RECEIVE, "+/1"))
    assert rules_of(wide, defaults=()) == (["subscribe a/1"], "", True)
    assert rules_of(wide) == (["subscribe a/1", "subscribe a/#"], "", False)


def test_a_role_without_wildcards_ends_the_literal_ones_of_later_roles():
    rules, notes, _ = rules_of(role("a", (PATTERN, "a/#"), allowwildcardsubs=False), role("b", (LITERAL, "b/#")))
    assert (rules, "may now subscribe with wildcards" in notes) == (["subscribe a/#"], True)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"clients": [user("anna", disabled="true")]}, r"clients\[0\].disabled: true or false is expected"),
        ({"roles": [role("r", (SEND, "a/#/b"))]}, r"roles\[0\].acls\[0\].topic: 'a/#/b' is not a valid"),
        ({"roles": [role("r", ("publish", "a"))]}, "'publish' is an unknown type"),
        ({"clients": [user("\ud800")]}, "has a character that MQTT forbids"),
        ({}, "is it the right file"),
    ],
)
def test_a_wrong_file_is_refused_with_the_place(tmp_path, content, expected):
    site = site_with(tmp_path, **content)
    with pytest.raises(ConfigError, match=expected):
        site.run_import()
    assert not site.target.exists()


def permissions_in_mosquitto(port, name):
    """Return the topics that a user may publish on, and those that it gets by any subscription."""
    login = {} if name is None else {"username": name, "password": b"secret"}
    with RawClient5.connected(port, "1", **login) as client:
        published = {topic for topic in TOPICS if client.publish(topic, b"") < 0x80}
        client.subscribe(*((topic, 0) for topic in (*FILTERS, *TOPICS, "+/" + (name or "x"))))
        with RawClient5.connected(port, PROBE, username=PROBE, password=b"secret") as probe:
            for topic in TOPICS:
                probe.publish(topic, b"")
        return published, {message.topic for message in client.waiting_messages()}


@needs_broker
@pytest.mark.skipif(ROLE_PLUGIN is None, reason="mosquitto's plugin for dynamic security is not installed")
@pytest.mark.parametrize("seed", seeds(5))
def test_random_roles_give_the_topics_that_the_plugin_gives(seed, tmp_path):
    chance, port, notes = random.Random(seed), free_port(), []
    content = random_roles(chance)
    for one in content["roles"][2:] if HAS_FILE_PLUGINS else ():  # only 2.1 knows these
        one["allowwildcardsubs"] = chance.random() < 0.8
        chance.choice(one["acls"])["topic"] = chance.choice(["+/%u", "a/%c", "+/%c"])
    (tmp_path / "roles.json").write_text(json.dumps(content))
    lines = f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nallow_anonymous true\nplugin {ROLE_PLUGIN}"
    (tmp_path / "m.conf").write_text(f"{lines}\nplugin_opt_config_file roles.json\nset_tcp_nodelay true\n")
    found = RoleRules(read_dynamic_security(json.dumps(content)), notes.append, with_anonymous=True)
    rules = RuleIndex(
        AclRule(
            "allow" in rule,
            frozenset([Permission[(rule.get("allow") or rule["deny"]).upper()]]),
            rule["topic"].encode(),
            rule.get("user"),
            anonymous=rule.get("anonymous"),
        )
        for rule in found.rules
    )
    with running(PROGRAM, tmp_path / "m.conf", port):
        for name in ("anna", "ben", None):
            published, received = permissions_in_mosquitto(port, name)
            permissions = rules.permissions_of(name, "1")
            assert {topic for topic in TOPICS if permissions.may(Permission.PUBLISH, topic.encode())} == published
            readable = {topic for topic in TOPICS if permissions.may(Permission.SUBSCRIBE, topic.encode())}
            if not HAS_FILE_PLUGINS:  # in 2.0, a subscribePattern `#` includes `$`, which the import says
                readable, received = readable - {"$own/1"}, received - {"$own/1"}
            assert readable <= received
            assert readable == received or any("by a wider filter" in note or "one client id" in note for note in notes)


def places_in(value):
    for key in value if isinstance(value, dict) else range(len(value)):
        yield value, key
        if isinstance(value[key], dict | list):
            yield from places_in(value[key])


@pytest.mark.slow
def test_random_damage_gives_valid_rules_or_an_error(tmp_path, monkeypatch):
    async def store_nothing(*_):
        pass

    monkeypatch.setattr(installation, "store_state", store_nothing)
    monkeypatch.setattr(installation, "record_run", lambda *_: None)
    texts = [
        "",
        "#",
        "$#",
        "+/%c",
        "%u",
        "$share",
        "$share/g/$log",
        "a\nb: [",
        "${A}",
        "\ud800",
        "\0",
        "x" * 70_000,
        "r1",
        "anna",
    ]
    values = [None, True, -1, 10**30, 1.5, float("nan"), [], {}, [[]], [{}], *texts, *texts]
    outcomes, site = Counter(), site_with(tmp_path)
    for seed in seeds(500):
        chance = random.Random(seed)
        content = random_roles(chance)
        for parent, key in chance.sample(list(places_in(content)), chance.randint(1, 2)):
            parent[key] = chance.choice(values)
        text = json.dumps(content)
        if seed % 5 == 0:
            at = chance.randrange(len(text))
            text = (
                text[:at]
                + chance.choice(["", '"', "\\", "[" * 5000, "9" * 5000])
                + text[at + chance.choice([0, 1, 10**6]) :]
            )
        try:
            RoleRules(read_dynamic_security(text), lambda _: None, with_anonymous=True)
        except ValueError as error:
            assert type(error) is ValueError  # noqa: PT017
            outcomes["refused"] += 1
            continue
        outcomes["read"] += 1
        if outcomes["read"] % 10 == 0:  # what the reader accepts must give a valid configuration
            (site.folder / "roles.json").write_text(text)
            site.target = tmp_path / str(seed)
            site.run_import()
    assert min(outcomes["refused"], outcomes["read"]) > 0
