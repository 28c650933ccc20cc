"""Topic entries that overlap, repeat a filter or share a log name."""

from itertools import product

import pytest
from hypothesis import given, strategies as st
from pydantic import ValidationError

from highway.config.advice.validation_errors import add_model_problems
from highway.config.files.yaml_loader import Document, Node, load_yaml
from highway.config.problems import Mark
from highway.config.schema import ConfigFile
from highway.config.topics.topic_entries import Coverage, check_topic_entries, log_name
from highway.mqtt.topics import matches

LEVELS = ["a", "b", "+"]
FILTERS = st.lists(st.sampled_from(LEVELS), min_size=0, max_size=3).flatmap(
    lambda levels: st.sampled_from([levels, [*levels, "#"]])
).filter(bool).map("/".join)  # fmt: skip
# "c" stands for every level that no filter names. Names have up to one level more than the longest filter without "#".
NAMES = ["/".join(levels) for depth in range(1, 5) for levels in product("abc", repeat=depth)]


def covered(*wide, narrow):
    coverage = Coverage()
    for topic_filter in wide:
        coverage.add(topic_filter)
    return coverage.find(narrow)


@pytest.mark.parametrize(
    ("wide", "narrow", "expected"),
    [
        (["#"], "a/b", "#"),
        (["a/#"], "a", "a/#"),
        (["a/#"], "a/+/c", "a/#"),
        (["a/+"], "a/b", "a/+"),
        (["+/#"], "#", "+/#"),
        (["#"], "+/#", "#"),
        (["a", "a/+/#"], "a/#", "a/+/#"),
        (["a/b"], "a/+", None),
        (["a/+/#"], "a/#", None),
        (["a", "a/+"], "a/#", None),
        (["a/#"], "+/#", None),
        ([], "a", None),
    ],
)
def test_a_filter_covered_by_several_others_is_found(wide, narrow, expected):
    assert covered(*wide, narrow=narrow) == expected


@pytest.mark.slow
@given(FILTERS, FILTERS)
def test_a_filter_covers_another_exactly_if_it_matches_all_its_names(wide, narrow):
    escaping = [
        name for name in NAMES if matches(narrow.encode(), name.encode()) and not matches(wide.encode(), name.encode())
    ]
    assert (covered(wide, narrow=narrow) is not None) == (not escaping)


@pytest.mark.slow
@given(st.lists(FILTERS, max_size=5), FILTERS)
def test_a_covered_filter_matches_no_other_names(wide, narrow):
    if covered(*wide, narrow=narrow) is not None:
        for name in NAMES:
            if matches(narrow.encode(), name.encode()):
                assert any(matches(topic_filter.encode(), name.encode()) for topic_filter in wide)


@pytest.mark.slow
def test_thousands_of_entries_are_compared_quickly():
    coverage = Coverage()
    for number in range(20_000):
        topic_filter = f"site/{number}/+/telemetry"
        assert coverage.find(topic_filter) is None
        coverage.add(topic_filter)
    assert coverage.find("site/7/x/telemetry") == "site/7/+/telemetry"


@pytest.mark.parametrize(
    ("topic_filter", "name"),
    [
        ("highway/+/telemetry", "highway-telemetry"),
        ("highway/A1/#", "highway-a1"),
        ("#", "all"),
        ("+", "all"),
        ("/x", "x"),
        ("Maße/°C", "ma-e-c"),
        ("a/" * 60 + "b", ("a-" * 60)[:64]),
    ],
)
def test_a_log_without_a_name_is_named_after_its_filter(topic_filter, name):
    assert log_name(topic_filter) == name


def check(text, unmatched="store"):
    mark = Mark("c.yaml")
    document = Document(Node({"topics": load_yaml(text, "t.yaml"), "unmatched": Node(unmatched, mark)}, mark))
    try:
        ConfigFile.model_validate(document.tree)
    except ValidationError as error:
        add_model_problems(document, error)
    check_topic_entries(document)
    return [str(problem) for problem in document.problems], [str(warning) for warning in document.warnings]


def test_a_covered_entry_causes_a_warning_with_the_place_of_the_wider_one():
    errors, warnings = check("- {topic: a/+, log: x}\n- {topic: a/b, log: y}\n")
    assert errors == []
    assert warnings == [
        "t.yaml:2:11: topics[1].topic: never decides: every topic that 'a/b' matches is taken by 'a/+' (t.yaml:1:11); move it up"
    ]


def test_a_repeated_filter_is_reported_with_both_places():
    errors, warnings = check("- {topic: a/+, log: x}\n- {topic: a/+, log: y}\n")
    assert errors == ["t.yaml:2:11: topics[1].topic: the filter 'a/+' is given twice; the first is at t.yaml:1:11"]
    assert warnings == []


def test_a_repeated_log_name_is_reported_with_both_places():
    errors, _ = check("- {topic: a, log: x}\n- {topic: b, log: x}\n- {topic: c/d}\n- {topic: c/+/d}\n")
    assert errors == [
        "t.yaml:2:19: topics[1].log: the log name 'x' is already used at t.yaml:1:19; give each entry a `log:` of its own",
        (
            "t.yaml:4:3: topics[3].log: the log name 'c-d', made from the filter, is already used at t.yaml:3:3; "
            "give each entry a `log:` of its own"
        ),
    ]


@pytest.mark.parametrize(
    ("topic_filter", "rule"),
    [
        ("a/#/b", "is not a valid topic filter"),
        ("a+", "is not a valid topic filter"),
        ("/" * 201, "is not a valid topic filter"),
        ("a\\0b", "U+0000 can't be in a value"),
        ("$SYS/highway/#", "the broker's own topics are never logged"),
        ("$share/g/a", "the broker's own topics are never logged"),
    ],
)
def test_an_invalid_filter_is_reported(topic_filter, rule):
    errors, _ = check(f'- topic: "{topic_filter}"\n')
    assert len(errors) == 1
    assert errors[0].startswith("t.yaml:1:10: topics[0].topic: ")
    assert rule in errors[0]


def test_the_name_of_the_built_in_log_is_reserved():
    assert "'other' is the built-in one" in check("- {topic: a, log: other}\n")[0][0]
    assert check('- {topic: "#", log: other}\n') == ([], [])
    assert check("- {topic: a, log: other}\n", unmatched="reject") == ([], [])


def test_a_filter_may_follow_a_per_topic_entry_with_the_same_one():
    text = '- {topic: "#", log: own, per_topic: true}\n- {topic: "#", log: rest}\n'
    assert check(text) == ([], [])
    assert "is given twice" in check(text + '- {topic: "#", log: third}\n')[0][0]
    assert "'other' is the built-in one" in check('- {topic: "#", log: other, per_topic: true}\n')[0][0]


def test_a_reject_entry_after_one_for_all_topics_causes_a_warning():
    _, warnings = check('- {topic: "#", log: rest}\n', unmatched="reject")
    assert "has no effect, because the topic entry '#' matches everything" in warnings[0]
    assert check('- {topic: "#", log: own, per_topic: true}\n', unmatched="reject") == ([], [])
