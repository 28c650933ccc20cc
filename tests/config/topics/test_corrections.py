"""The key `corrections`: what it means, and what its mistakes get."""

import re
from datetime import UTC, datetime

import pytest

from highway.config.files.yaml_output import to_yaml
from highway.errors import ConfigError
from highway.readings import variants

ENTRY = """\
topics:
  - topic: road/+/weather
    log: weather
    time_field: ts
    time_zone: Europe/Berlin
    fields:
      temp: {scale: 0.1, add: -2}
      count: {type: integer}
      door: {type: boolean}
      heading: {circular: true}
      ts: {type: text}
    corrections:
"""


def with_items(*items):
    return ENTRY + "".join(f"      - {item}\n" for item in items)


def temp_at(settings, station, *moment):
    description = variants.of_topic(settings.broker.description_of("weather"), f"road/{station}/weather".encode())
    field = variants.at(description, round(1000 * datetime(*moment, tzinfo=UTC).timestamp())).field("temp")
    return field.path, field.scale, field.add


def test_the_first_match_decides_each_key_and_days_are_local(load):
    settings = load(
        with_items(
            "{topic: road/st1/weather, from: 2027-03-01, fields: {temp: {add: 0}}}",
            "{topic: road/st1/weather, fields: {temp: {add: -0.4}}}",
            "{until: 2027-01-05, fields: {temp: {path: t, scale: 1, add: 7}}}",
        )
    )
    assert not settings.warnings
    assert temp_at(settings, "st1", 2027, 1, 4, 22, 59) == ("t", 1, -0.4)
    assert temp_at(settings, "st2", 2027, 1, 4, 22, 59) == ("t", 1, 7)
    assert temp_at(settings, "st1", 2027, 1, 4, 23) == ("temp", 0.1, -0.4)
    assert temp_at(settings, "st1", 2027, 3, 1) == ("temp", 0.1, 0)
    assert temp_at(settings, "st2", 2027, 3, 1) == ("temp", 0.1, -2)
    assert load(to_yaml(settings)).broker.descriptions == settings.broker.descriptions


@pytest.mark.parametrize("moment", ["2027-01-05 01:00", "'2027-01-05T00:00:00Z'", "2027-01-04T19:00-05:00"])
def test_a_time_may_have_its_own_offset(load, moment):
    settings = load(with_items(f"{{until: {moment}, fields: {{temp: {{path: t}}}}}}"))
    assert [temp_at(settings, "st1", 2027, 1, *time)[0] for time in [(4, 23, 59), (5, 0)]] == ["t", "temp"]


@pytest.mark.parametrize(
    ("item", "advice"),
    [
        ("{fields: {tmp: {add: 1}}}", "which are temp, count"),
        ("{fields: {ts: {path: time}}}", "list both keys in its `path`"),
        ("{fields: {temp: {unit: K}}}", "a field has one `unit`"),
        ("{fields: {temp: {alarm: {above: 3}}}}", "a log of their own"),
        ("{fields: {temp: {}}}", "write `path`, `scale`, `add` or `valid`"),
        ("{fields: {temp: {scale: 0}}}", "every value would be 0"),
        ("{fields: {temp: {add: 1 K}}}", "without a unit"),
        ("{fields: {temp: {valid: true}}}", "write `false`"),
        ("{fields: {temp: {valid: [9, 1]}}}", "lowest one first"),
        ("{fields: {temp: {valid: 9}}}", "such as [-55, 84]"),
        ("{fields: {count: {scale: 0.5}}}", "`type: float`"),
        ("{fields: {door: {add: 1}}}", "need a number"),
        ("{fields: {heading: {add: 5}}}", "align the sensor"),
        ("{until: 05.01.2027, fields: {temp: {add: 1}}}", "such as 2027-01-05"),
        ("{until: 1801011200000, fields: {temp: {add: 1}}}", "such as 2027-01-05"),
        ("{until: 2027-01-05+01:00, fields: {temp: {add: 1}}}", "such as 2027-01-05"),
        ("{from: 2027-01-05, until: 2027-01-05, fields: {temp: {valid: false}}}", "`until` is exclusive"),
        ("{topic: road/st#, fields: {temp: {add: 1}}}", "not a valid topic filter"),
        ("{topic: road/st1/weather}", "fields"),
        ("{fields: {}}", "fields"),
    ],
)
def test_a_mistake_gets_its_line_and_advice(load, item, advice):
    with pytest.raises(ConfigError, match=r"c\.yaml:13:\d+: topics\[0\]\.corrections\[0\]") as refused:
        load(with_items(item))
    assert advice in str(refused.value)


@pytest.mark.parametrize("first", ["topic: road/st1/weather", "topic: road/+/weather", "from: 2027-01-01"])
def test_an_item_that_can_never_apply_is_refused(load, first):
    items = (
        f"{{{first}, fields: {{temp: {{add: 1}}}}}}",
        "{topic: road/st1/weather, from: 2027-03-01, fields: {temp: {add: 2}}}",
    )
    with pytest.raises(ConfigError, match=r"c\.yaml:14:.*never applies.*c\.yaml:13:.*move this item above"):
        load(with_items(*items))
    assert temp_at(load(with_items(*reversed(items))), "st1", 2027, 3, 2)[2] == 2


def test_a_bad_period_may_lie_within_another(load):
    items = (f"{{from: 2027-01-0{day}, until: 2027-01-09, fields: {{temp: {{valid: false}}}}}}" for day in (1, 2))
    assert not load(with_items(*items)).warnings


def test_a_topic_outside_the_entry_gets_a_warning(load):
    (warning,) = load(with_items("{topic: road/st1/wether, fields: {temp: {add: 1}}}")).warnings
    assert re.search(r"c\.yaml:13:.*outside the entry's topics", warning)
    assert not load(with_items("{topic: road/st1/#, fields: {door: {valid: false}}}")).warnings


def test_a_star_in_the_topic_gets_the_warning_of_other_filters(load):
    (warning,) = load(with_items("{topic: road/*/weather, fields: {temp: {add: 1}}}")).warnings
    assert re.search(r"c\.yaml:13:.*wildcard", warning)


def test_the_refusal_of_a_shared_log_shows_a_line_that_works(load):
    general = ENTRY.removeprefix("topics:\n").removesuffix("    corrections:\n")
    probe = "  - {topic: road/st1/weather, log: weather, fields: {temp: {unit: °C, scale: 0.1, add: -0.4}, door: {}}}\n"
    with pytest.raises(ConfigError) as refused:
        load(f"topics:\n{probe}{general}")
    (line,) = re.findall("corrections: .*", str(refused.value))
    assert line == "corrections: [{topic: road/st1/weather, fields: {temp: {add: -0.4}}}]"
    assert temp_at(load(f"topics:\n{general}    {line}\n"), "st1", 2027, 1, 1) == ("temp", 0.1, -0.4)


def test_unrelated_entries_with_one_log_are_not_advised_to_correct(load):
    with pytest.raises(ConfigError, match="a `log:` of its own") as refused:
        load("topics:\n" + "".join(f"  - {{topic: a{n}, log: a, fields: {{v: {{add: {n}}}}}}}\n" for n in (1, 2)))
    assert "corrections" not in str(refused.value)
