"""The shortcuts in the comparison of filters agree with the topics that the filters match."""

import random
from itertools import combinations, product

import pytest

from highway.bridge.overlaps import covers, find_overlap
from highway.mqtt import matches
from tests.harness.depth import seeds

# Some levels begin with others, and `-` sorts before `/`. No filter has `other`.
LEVELS = ["a", "a-b", "ab", "", "$a"]
TOPICS = ["/".join(levels) for depth in (1, 2, 3) for levels in product([*LEVELS, "other"], repeat=depth)]
FILTERS = [
    *("/".join(levels) for depth in (1, 2) for levels in product([*LEVELS, "+"], repeat=depth)),
    *(f"{level}/#" for level in LEVELS),
    "#",
]
MATCHED = {one: {topic for topic in TOPICS if matches(one.encode(), topic.encode())} for one in FILTERS if one}


@pytest.mark.parametrize("seed", seeds(3))
def test_an_overlap_is_found_if_there_is_one(seed):
    chance = random.Random(seed)
    for _ in range(300):
        chosen = chance.sample(list(MATCHED), chance.randint(0, 6))
        pairs = [{one, other} for one, other in combinations(chosen, 2) if MATCHED[one] & MATCHED[other]]
        found = find_overlap(chosen)
        assert set(found) in pairs if found else not pairs, chosen


def test_a_filter_covers_another_only_if_it_matches_all_its_topics():
    for wide, narrow in product(MATCHED, repeat=2):
        assert covers(wide, narrow) == (MATCHED[wide] >= MATCHED[narrow]), (wide, narrow)
