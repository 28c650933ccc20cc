"""Whether one client has all rights of another, against trying every topic."""

import random
from itertools import product

from highway.broker.access.authorisation import AclRule, Right, RuleIndex
from highway.broker.access.rights_comparison import has_all_rights
from highway.matching import DOLLAR_TOPICS

TOPICS = [b"/".join(levels) for depth in (1, 2, 3) for levels in product((b"a", b"b", b"c"), repeat=depth)]
TOPICS += [b"$x/a", b"$y"]
FILTERS = [DOLLAR_TOPICS, b"$x/#", b"#", b"a", b"a/#", b"b/#", b"a/+", b"+/b", b"a/b", b"+/b/#"]


def test_a_client_has_all_rights_of_another_exactly_if_no_topic_is_allowed_only_to_that_one():
    chance, answers = random.Random(1), set()
    for _ in range(500):
        rules = []
        for _ in range(4):
            rights = frozenset(chance.sample(list(Right), 2))
            listener = chance.choice([None, "own", "other"])
            rules.append(AclRule(chance.random() < 0.7, rights, chance.choice(FILTERS), listener=listener))
        own, other = (RuleIndex(rules).rights_of(None, "id", listener) for listener in ("own", "other"))
        expected = all(own.may(*asked) or not other.may(*asked) for asked in product(Right, TOPICS))
        assert has_all_rights(own, other) == expected, rules
        answers.add(expected)
    assert answers == {True, False}
