"""`unpack:` of a sink: its defaults, and mistakes with their places."""

import pytest

from highway.config import unpack_checks
from highway.config.sources import Source, load_document
from highway.config.yaml_output import to_yaml
from highway.errors import ConfigError

SPARKPLUG = 'format: sparkplug, to: "plant/{group}/{node}/{device}"'


@pytest.fixture
def load(tmp_path):
    def load(unpack, rest="", topics="in/+", keys=""):
        (tmp_path / "c.yaml").write_text(f'{rest}\nsinks:\n  up: {{topics: ["{topics}"], {keys}unpack: {{{unpack}}}}}')
        return load_document(Source(tmp_path / "c.yaml", environ={}))[0]

    return load


def test_a_sink_starts_with_the_next_message_and_is_written_back(load, tmp_path):
    settings = load('each: a.b, to: "out/{$topic.1}/{$key}"', "topics: [{topic: in/+, fields: [x]}]")
    sink = settings.file.sinks["up"]
    assert (sink.start, sink.columns, sink.unpack.max_topics, list(settings.warnings)) == ("latest", {}, 10_000, [])
    (tmp_path / "c.yaml").write_text(to_yaml(settings))
    assert Source(tmp_path / "c.yaml", environ={}).load().file.sinks == {"up": sink}


@pytest.mark.parametrize(
    ("unpack", "expected"),
    [
        ('to: "{id}/a"', "unpack.to: the first level must be a fixed name"),
        ('to: "$SYS/{id}"', "the first level must be a fixed name"),
        ('to: "a/x{id}"', "a placeholder must be a whole level"),
        ('to: "a/+"', "'+' is not a valid level"),
        ('to: "a//{id}"', "'' is not a valid level"),
        ('to: "a/{$topic}"', "{$topic} is unknown"),
        ('to: "a/{b..c}"', "names no field"),
        ('to: "a/{ id }"', "{ id } names no field"),
        (f'to: "{"a" * 255}/{{id}}"', "more than 256 bytes"),
        ('to: "a/{$key}"', "{$key} needs `each`"),
        ('to: "a/{$topic.2}"', "have no level 2"),
        ('to: "in/{id}"', "the sink up would unpack these topics again"),
        ('to: "a/{id}", format: sparkplug', "{id} is unknown: Sparkplug has"),
        ('to: "in/{node}/{device}", format: sparkplug', "would unpack these topics again"),  # those of nodes
        ('to: "a/{host}", format: influx, each: x', "unpack.each: this is only for JSON"),
    ],
)
def test_a_mistake_is_refused_with_its_place(load, unpack, expected):
    with pytest.raises(ConfigError) as error:
        load(unpack)
    assert expected in str(error.value)


def test_topics_that_no_log_takes_are_refused(load):
    with pytest.raises(ConfigError, match=r"add a topic entry for out/\+"):
        load('to: "out/{id}"', "unmatched: reject\ntopics: [{topic: in/#}]")


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ("{topic: 'spBv1.0/+/DDATA/#'}", "takes only some"),
        ("{topic: 'spBv1.0/a/+/n/pump'}, {topic: 'spBv1.0/#'}", "takes only some"),
        ("{topic: 'spBv1.0/#', per_topic: true}", "per_topic: false"),
        ("{topic: '#', cleanup: compact}", "cleanup: delete"),
        ("{topic: 'spBv1.0/a/#'}, {topic: 'spBv1.0/+/+/n/#'}, {topic: 'spBv1.0/#'}", None),
        ("{topic: 'spBv1.0/STATE/#', cleanup: compact}, {topic: 'spBv1.0/+/NCMD/+'}, {topic: 'spBv1.0/#'}", None),
    ],
)
def test_sparkplug_needs_one_uncompacted_log_for_a_node(load, entries, expected):
    if expected is None:
        assert load(SPARKPLUG, f"topics: [{entries}]", "spBv1.0/#").file.sinks["up"].unpack.format == "sparkplug"
        return
    with pytest.raises(ConfigError, match=expected):
        load(SPARKPLUG, f"topics: [{entries}]", "spBv1.0/#")


def test_what_would_go_unnoticed_gets_a_warning(load, monkeypatch):
    monkeypatch.setattr(unpack_checks, "has_protobuf", lambda: False)
    settings = load('format: sparkplug, to: "a/{node}"', "topics: [{topic: a/#}]", "spBv1.0/#", "payload: true, ")
    for expected in ("no effect on `unpack`", "without {device}", "`time_field: time`", "protobuf>="):
        assert expected in "\n".join(settings.warnings)


@pytest.mark.parametrize(
    ("source", "is_warned"),
    [
        ("spBv1.0/+/DDATA/#", True),
        ("spBv1.0/hall/+/edge/pump", True),
        ("spBv1.0/hall/+/edge/#", False),
        ("site/+/spBv1.0/#", False),
        ("site/#", False),
    ],
)
def test_sparkplug_topics_without_the_births_and_deaths_of_nodes_get_a_warning(load, source, is_warned):
    assert ("NBIRTH and NDEATH" in "\n".join(load(SPARKPLUG, "", source).warnings)) == is_warned
