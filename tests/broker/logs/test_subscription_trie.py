import time

import pytest
from hypothesis import given, strategies as st

from highway.broker.topic_tables import TopicMap
from highway.mqtt.topics import intersection
from tests.broker.naive_matcher import naive_matches, topic_filters, topic_names

pytestmark = pytest.mark.slow


@given(
    st.lists(st.tuples(st.booleans(), topic_filters, st.integers())),
    st.lists(topic_names, min_size=1, max_size=8),
)
def test_matching_agrees_with_the_plain_rules_after_any_changes(
    steps: list[tuple[bool, bytes, int]], names: list[bytes]
) -> None:
    trie: TopicMap[tuple[bytes, int]] = TopicMap()
    model: dict[bytes, tuple[bytes, int]] = {}
    for adds, topic_filter, value in steps:
        if adds:
            trie.set(topic_filter, (topic_filter, value))
            model[topic_filter] = topic_filter, value
        elif model.pop(topic_filter, None) is not None:
            trie.delete(topic_filter)
    for name in names:
        expected = [value for topic_filter, value in model.items() if naive_matches(topic_filter, name)]
        assert sorted(trie.match(name)) == sorted(expected)


@given(st.lists(topic_filters, unique=True), topic_filters)
def test_filters_are_found_that_match_a_common_topic(filters: list[bytes], wanted: bytes) -> None:
    index: TopicMap[bytes] = TopicMap()
    for topic_filter in filters:
        index.set(topic_filter, topic_filter)
    assert sorted(index.find(wanted)) == sorted(f for f in filters if intersection(f, wanted) is not None)


@given(st.lists(topic_filters, unique=True))
def test_no_nodes_are_left_after_everything_is_removed(filters: list[bytes]) -> None:
    trie: TopicMap[None] = TopicMap()
    for topic_filter in filters:
        trie.set(topic_filter, None)
    for topic_filter in filters:
        trie.delete(topic_filter)
    assert trie._roots == ({}, {})
    assert not trie


@pytest.mark.parametrize(
    ("topic_filter", "topic_name", "matches"),
    [
        (b"#", b"$SYS/broker/uptime", False),
        (b"+/#", b"$SYS/broker/uptime", False),
        (b"+/broker/uptime", b"$SYS/broker/uptime", False),
        (b"$SYS/#", b"$SYS/broker/uptime", True),
        (b"$SYS/+/uptime", b"$SYS/broker/uptime", True),
        (b"a/#", b"a", True),
        (b"a/#", b"a/", True),
        (b"+", b"", True),
        (b"+/+", b"/x", True),
        (b"/+", b"/x", True),
        (b"+", b"/x", False),
        (b"a/+/#", b"a", False),
    ],
)
def test_examples_of_the_specification_match(topic_filter: bytes, topic_name: bytes, *, matches: bool) -> None:
    trie: TopicMap[int] = TopicMap()
    trie.set(topic_filter, 1)
    assert trie.match(topic_name) == ([1] if matches else [])


def test_adding_a_filter_again_replaces_its_value() -> None:
    trie: TopicMap[str] = TopicMap()
    trie.set(b"a/+", "old")
    trie.set(b"a/+", "new")
    assert trie.match(b"a/b") == ["new"]


def test_30_000_levels_need_no_recursion_and_little_time() -> None:
    trie: TopicMap[int] = TopicMap()
    deep = b"/".join([b"+"] * 30_000)
    trie.set(deep, 1)
    assert trie.match(b"/" * 29_999) == [1]
    trie.delete(deep)
    assert trie._roots == ({}, {})


def seconds_for_1000_matches(trie: TopicMap[None], topic_name: bytes) -> float:
    fastest = float("inf")
    for _ in range(5):
        start = time.thread_time()
        for _ in range(1000):
            trie.match(topic_name)
        fastest = min(fastest, time.thread_time() - start)
    return fastest


def test_a_match_costs_the_same_among_100_000_filters() -> None:
    small: TopicMap[None] = TopicMap()
    large: TopicMap[None] = TopicMap()
    for trie, count in ((small, 10), (large, 100_000)):
        for number in range(count):
            trie.set(b"device/%d/+" % number, None)
            trie.set(b"exact/%d/x" % number, None)
    few, many = (seconds_for_1000_matches(trie, b"device/none/x") for trie in (small, large))
    # A factor of 3 is allowed. The rest is a margin for a busy machine.
    assert many < 5 * few + 0.005
