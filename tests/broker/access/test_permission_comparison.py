"""Whether one client has all permissions of another, against trying every topic."""

import random
from itertools import product

import pytest

from highway.broker.access.authorisation import AclRule, Permission, RuleIndex
from highway.broker.access.permission_comparison import has_all_permissions
from highway.foundations.matching import DOLLAR_TOPICS

pytestmark = pytest.mark.slow

TOPICS = [b"/".join(levels) for depth in (1, 2, 3) for levels in product((b"a", b"b", b"c"), repeat=depth)]
TOPICS += [b"$x/a", b"$y"]
FILTERS = [DOLLAR_TOPICS, b"$x/#", b"#", b"a", b"a/#", b"b/#", b"a/+", b"+/b", b"a/b", b"+/b/#"]


def test_a_client_has_all_permissions_of_another_exactly_if_no_topic_is_allowed_only_to_that_one():
    chance, answers = random.Random(1), set()
    for _ in range(500):
        rules = []
        for _ in range(4):
            permissions = frozenset(chance.sample(list(Permission), 2))
            listener = chance.choice([None, "own", "other"])
            rules.append(AclRule(chance.random() < 0.7, permissions, chance.choice(FILTERS), listener=listener))
        own, other = (RuleIndex(rules).permissions_of(None, "id", listener) for listener in ("own", "other"))
        expected = all(own.may(*asked) or not other.may(*asked) for asked in product(Permission, TOPICS))
        assert has_all_permissions(own, other) == expected, rules
        answers.add(expected)
    assert answers == {True, False}
