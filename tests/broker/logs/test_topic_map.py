import time

import pytest
from hypothesis import given, strategies as st

from highway.broker.topic_tables import TopicMap
from tests.broker.naive_matcher import naive_matches, topic_filters, topic_names


def test_a_topic_comes_before_those_below_it():
    store: TopicMap[bytes] = TopicMap()
    for name in (b"1/2/3/4/5/6/7", b"1/2/3/4", b"1"):
        store.set(name, b"value")
    assert store.find(b"#") == [b"1", b"1/2/3/4", b"1/2/3/4/5/6/7"]


@pytest.mark.slow
@given(
    st.lists(st.tuples(topic_names, st.none() | st.binary(max_size=4)), max_size=40),
    st.lists(topic_filters, min_size=1, max_size=8),
)
def test_retained_messages_agree_with_a_dict_and_the_plain_matching_rules(
    steps: list[tuple[bytes, bytes | None]], filters: list[bytes]
) -> None:
    store: TopicMap[bytes] = TopicMap()
    model: dict[bytes, bytes] = {}
    for name, value in steps:
        if value is None:
            store.delete(name)
            model.pop(name, None)
        else:
            store.set(name, value)
            model[name] = value
        assert store.get(name) == model.get(name)
    assert len(store) == len(model)
    for topic_filter in filters:
        assert sorted(store.find(topic_filter)) == sorted(name for name in model if naive_matches(topic_filter, name))


@pytest.mark.slow
@given(st.lists(topic_names, unique=True))
def test_no_nodes_are_left_after_everything_is_deleted(names: list[bytes]) -> None:
    store: TopicMap[bytes] = TopicMap()
    for name in names:
        store.set(name, b"x")
    for name in names:
        store.delete(name)
    assert store._roots == ({}, {})


@pytest.mark.slow
def test_30_000_levels_need_no_recursion_and_little_time() -> None:
    started = time.process_time()
    store: TopicMap[bytes] = TopicMap()
    deep = b"/" * 30_000
    for name in (deep, deep + b"a", deep + b"b"):
        store.set(name, b"x")
    assert len(store.find(b"#")) == 3
    assert store.find(b"+/" * 30_000 + b"a") == [deep + b"a"]
    for name in (deep, deep + b"a", deep + b"b"):
        store.delete(name)
    assert store._roots == ({}, {})
    assert time.process_time() - started < 2.0


@pytest.fixture(scope="module")
def topics_100_000() -> TopicMap[bytes]:
    store: TopicMap[bytes] = TopicMap()
    for number in range(100_000):
        store.set(b"r/%d/x" % number, b"payload")
    return store


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic_filter", "hits"), [(b"other/+/y", 0), (b"r/7/+", 1), (b"+/7/x", 1), (b"r/7/x", 1), (b"+/7/y", 0)]
)
def test_a_lookup_among_100_000_topics_takes_less_than_5_ms(
    topics_100_000: TopicMap[bytes], topic_filter: bytes, hits: int
) -> None:
    fastest = float("inf")
    for _ in range(5):
        start = time.thread_time()
        assert len(topics_100_000.find(topic_filter)) == hits
        fastest = min(fastest, time.thread_time() - start)
    assert fastest < 0.005


def test_a_filter_of_many_plus_levels_visits_each_node_once() -> None:
    store: TopicMap[bytes] = TopicMap()
    for number in range(4**8 // 8):
        store.set(b"/".join(b"%d" % (number >> shift & 3) for shift in range(0, 16, 2)), b"")
    start = time.thread_time()
    assert len(store.find(b"+/+/+/+/+/+/+/+")) == 4**8 // 8
    assert time.thread_time() - start < 1.0
