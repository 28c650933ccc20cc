"""The tree of topic records finds what the plain matching rules find."""

from unittest.mock import patch

import pytest
from hypothesis import given, strategies as st

from highway.broker.logs import topic_tree
from highway.broker.logs.router import Route
from highway.broker.logs.topic_tree import TopicTree
from tests.broker.naive_matcher import naive_matches

pytestmark = pytest.mark.slow

LEVELS = st.sampled_from([b"a", b"b", b"", b"$c"])
NAMES = st.lists(LEVELS, min_size=1, max_size=4).map(b"/".join).filter(bool)
FILTERS = st.builds(
    lambda levels, end: b"/".join(levels + end),
    st.lists(LEVELS | st.just(b"+"), max_size=4),
    st.sampled_from([[], [b"#"]]),
).filter(bool)


@given(st.lists(NAMES, min_size=30, max_size=120), st.lists(FILTERS, min_size=5), st.integers(1, 9))
def test_a_filter_finds_each_matching_record_once_although_levels_share_a_hash(names, topic_filters, children):
    with patch.multiple(topic_tree, MAX_TUPLE=4, MAX_CHILDREN=children**3):
        check(names, topic_filters)


def check(names, topic_filters):
    tree, routes = TopicTree(), [Route(name) for name in names]
    for route in routes:
        tree.add(route)
    assert sorted(map(id, tree)) == sorted(map(id, routes))
    for topic_filter in topic_filters:
        expected = [route for route in routes if naive_matches(topic_filter, route.topic_name)]
        assert sorted(map(id, tree.match(topic_filter))) == sorted(map(id, expected))
