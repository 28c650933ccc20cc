"""A long list of access rules gives the same decisions as a short one, at the same cost."""

import random

import pytest

from highway.broker.access import authorisation
from highway.broker.access.authorisation import AclRule, Permission, RuleIndex
from tests.harness.depth import seeds
from tests.harness.timing import calls_of

EVERYTHING = frozenset(Permission)


@pytest.mark.interpreted("counts calls")
@pytest.mark.parametrize("denied", [b"site/%d/secret", b"site/+/secret%d", b"+/%d/secret/#", b"%%c/%d/secret"])
def test_a_new_topic_costs_the_same_with_ten_times_the_rules(denied):
    def calls_with(count):
        rules = [AclRule(False, EVERYTHING, denied % number) for number in range(count)]
        permissions = RuleIndex([*rules, AclRule(True, EVERYTHING, b"#")]).permissions_of(None, "site")
        assert permissions.may(Permission.PUBLISH, b"first")
        return calls_of(lambda: [permissions.may(Permission.REPLAY, b"site/%d/t" % number) for number in range(50)])

    assert calls_with(1000) < 1.1 * calls_with(100)


@pytest.mark.interpreted("counts calls")
def test_the_login_of_a_user_with_own_rules_and_claims_costs_the_same_with_ten_times_the_common_rules():
    def calls_with(count):
        common = [AclRule(False, EVERYTHING, b"site/%d/secret" % number) for number in range(count)]
        own = [AclRule(True, EVERYTHING, b"%{home}/#", fills_claims=True), AclRule(True, EVERYTHING, b"%c", user="a")]
        index = RuleIndex([*common, *own])

        def log_in(user, client_id):
            permissions = index.permissions_of(user, client_id, claims={"home": "site"})
            assert [permissions.may(Permission.PUBLISH, b"site/1/%b" % one) for one in (b"t", b"secret")] == [1, 0]

        log_in("first", "first")
        return calls_of(lambda: log_in("a", "no/level"))

    assert calls_with(1000) < 1.1 * calls_with(100)


def random_filter(chance, levels):
    topic_filter = [chance.choice(levels) for _ in range(chance.randint(1, 3))]
    return b"/".join([*topic_filter[: chance.randint(0, 2)], b"#"] if chance.random() < 0.2 else topic_filter)


@pytest.mark.parametrize("seed", seeds(8))
def test_the_index_changes_no_decision(seed, monkeypatch):
    chance, plain = random.Random(seed), [b"a", b"b", b"", b"$a", b"5%", b"$SYS"]
    filters = [random_filter(chance, [*plain, b"+", b"%c", b"%u", b"$%c", b"x%u"]) for _ in range(25)]
    rules = [
        AclRule(
            chance.random() < 0.5,
            frozenset(chance.sample(list(Permission), 2)),
            topic_filter,
            user=chance.choice([None, None, None, "a"]),
            listener=chance.choice([None, None, None, "x", "y"]),
            anonymous=chance.choice([None, None, None, True, False]),
        )
        for topic_filter in [*filters, b"$#", b"#"]
    ]
    names = [
        (chance.choice([None, "a", "b/a", "$a", "+"]), chance.choice(["a", "b", "a+", "5%", "#"])) for _ in range(6)
    ]
    topics = [random_filter(chance, [*plain, b"+", b"xa", b"$b"]) for _ in range(15)]

    def decisions(few_rules):
        monkeypatch.setattr(authorisation, "_FEW_RULES", few_rules)
        index = RuleIndex(rules)
        clients = [index.permissions_of(*name, listener) for name in names for listener in ("", "x", "z")]
        return [
            (client.deciding_rule(permission, topic), client.denies_all(permission, topic))
            for client in clients
            for permission in Permission
            for topic in topics
        ]

    assert decisions(0) == decisions(1000)
