"""The keys with which a topic entry says what its topics send, and the columns that sinks take from them."""

import pytest

from highway.broker.stored_descriptions import description_puts
from highway.config.files.yaml_output import to_yaml
from highway.config.last_run import LAST_RUN, descriptions_after, descriptions_of, record_run
from highway.config.sources import Source
from highway.errors import ConfigError
from highway.storage.checkpoint.meta import Meta

EVERY_KEY = """\
data_dir: .
topics:
  - topic: air/+
    log: air
    fields:
      temp: {path: sensors.t, unit: °C, scale: 0.5, add: -2, valid: [-55, 84]}
      mode: {type: text}
    only_changes: true
    time_field: at
    time_format: "%d.%m.%Y %H:%M"
    time_zone: Europe/Berlin
    readings: samples
  - {topic: "#", log: rest, fields: {temp: {type: text}}}
"""


def test_every_key_arrives_and_is_remembered_for_commands(load, tmp_path):
    settings = load(EVERY_KEY)
    fields = (
        ("temp", "sensors.t", "float", "°C", 0.5, (-55, 84), -2, None),
        ("mode", "mode", "text", None, None, None, None, None),
    )
    time_keys = "at", "%d.%m.%Y %H:%M", "Europe/Berlin"
    assert settings.broker.description_of("air/x") == (fields, *time_keys, "samples", True, (), False, None)
    assert load(to_yaml(settings)).broker.descriptions == settings.broker.descriptions
    (tmp_path / LAST_RUN).write_text('{"time_fields": {"gone": "ts"}}')  # as an earlier release wrote it
    state = Meta()
    state.update(description_puts(state, descriptions_after(descriptions_of(tmp_path, state), settings)))
    record_run(settings, Source(tmp_path / "c.yaml", environ={}))
    remembered = descriptions_of(tmp_path, state)
    assert remembered.pop("gone").time_field == "ts"
    assert [one.log for one in remembered.pop("other").successors] == ["air", "rest"]
    assert remembered == settings.broker.descriptions


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ("fields: {PM2.5: {}}", "`path: PM2.5`"),
        ("fields: {Time: {}}", "`path: Time`"),
        ("fields: {temp: {}, Temp: {}}", "SQL can't tell"),
        ("time_format: ms", "describes `time_field`"),
        ("time_field: t, time_format: DD.MM.YYYY", "%d.%m.%Y"),
        ("time_field: t, time_format: '%H:%M'", "whole date"),
        ("time_field: t, time_format: '%Y-%m-%d %I:%M'", "whole date"),
        ("time_field: t, time_format: '%Y-%m-%d %Z'", "%z"),
        ("time_field: t, time_zone: Berlin", "Europe/Berlin"),
        ("time_field: t, time_format: s, time_zone: UTC", "same in every zone"),
        ("time_field: t, readings: senml", "own times"),
    ],
)
def test_a_mistake_gets_its_place_and_advice(load, keys, advice):
    with pytest.raises(ConfigError, match=r"c\.yaml:2:\d+: topics") as refused:
        load(f"topics:\n  - {{topic: a, {keys}}}\n")
    assert advice in str(refused.value)


def test_an_index_needs_no_quotes_and_jsonpath_gets_a_warning(load):
    settings = load("topics: [{topic: a, time_field: 0, fields: {v: {path: $.v}}}]")
    assert settings.broker.description_of("a").time_field == "0"
    assert any("no JSONPath" in warning for warning in settings.warnings)


def test_a_sink_takes_columns_and_types_from_the_entries_of_its_topics(load):
    def sink(keys):
        settings = load(f"{EVERY_KEY}sinks:\n  up: {{parquet: {{directory: files}}, {keys}}}\n")
        assert load(to_yaml(settings)).file.sinks == settings.file.sinks
        found = settings.file.sinks["up"]
        return {name: column.type for name, column in found.columns.items()}, found.has_payload

    assert sink("topics: [air/+]") == ({"temp": "float", "mode": "text"}, True)
    assert sink("topics: [air/+], columns: {celsius: {field: temp}}") == ({"celsius": "float"}, False)
    assert sink("topics: ['#'], columns: {}") == ({}, True)
    with pytest.raises(ConfigError, match="temp the types float and text"):
        sink("topics: ['#']")
    with pytest.raises(ConfigError, match="other no type"):
        sink("topics: [air/+], columns: {other: {}}")


def test_an_entry_that_overrides_per_topic_leaves_no_topics_to_the_columns_of_a_later_entry(load):
    entries = EVERY_KEY.replace("log: air", "log: air\n    per_topic: false")
    sink = "sinks: {up: {parquet: {directory: files}, topics: [air/+]}}"
    columns = load(f"{entries}defaults: {{per_topic: true}}\n{sink}").file.sinks["up"].columns
    assert {name: column.type for name, column in columns.items()} == {"temp": "float", "mode": "text"}
