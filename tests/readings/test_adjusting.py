"""`scale`, `add` and `valid` give every reader the same values."""

import json
import re

import pytest
import yaml

from highway.config.sources import Source
from highway.descriptions import DescribedField, Description
from highway.errors import ConfigError
from highway.readings.adjusting import adjusted, uncorrected
from highway.readings.decoding import Column, Decoder, FieldReader, as_columns, path_of, units_of
from highway.readings.last_values import LastValues
from tests.harness.guides import ROOT, section

FAHRENHEIT = {"scale": 0.5555555555555556, "add": -17.77777777777778}


def described(**keys):
    entry = {"topic": "a", "fields": {"temp": {"path": "raw.t", **keys}}}
    return Source(values={"topics": [entry]}, environ={}).load().file.topics[0].description()


@pytest.mark.parametrize(
    ("keys", "sent", "expected"),
    [
        ({"scale": 0.1}, [215, 3, 3, -7], [21.5, 0.3, 0.3, -0.7]),
        ({"scale": 0.1}, [2.3, "215", None, "x", True], [0.23, 21.5, None, "x", True]),
        ({"scale": -0.5}, [0, 1], [0.0, -0.5]),
        ({"scale": 1000}, [2**60 + 1, 1.1], [(2**60 + 1) * 1000, 1100.0]),
        ({"valid": (-55, 84)}, [-127, -55, 84, 84.5, "85", "20"], [None, -55, 84, None, None, "20"]),
        ({"scale": 0.1, "valid": (0, 0.3)}, [3, 4], [0.3, None]),
        ({"add": 0.2}, [0.1, "1", -0.2, None, "x", 1e308], [0.3, 1.2, 0.0, None, "x", 1e308]),
        ({"add": 1}, [2**60], [2**60 + 1]),
        ({"add": -273.15, "valid": (-50, 60)}, [0, 223.15, 333.16], [None, -50.0, None]),
        (FAHRENHEIT, [-40, 32, 98.6, 212], [-40.0, 0.0, 37.0, 100.0]),
    ],
)
def test_numbers_are_scaled_as_written_and_then_checked(keys, sent, expected):
    assert repr(adjusted(DescribedField("t", "t", "float", **keys), sent)) == repr(expected)


@pytest.mark.parametrize("name", ["temp", "raw.t"])
def test_columns_single_values_and_last_values_agree(name):
    description = described(type="integer", scale="0.1", valid=[-55, "84.5"])
    contents = [{"raw": {"t": sent}} for sent in (3, 850, 10**400)]
    messages = as_columns([(0, 0, 0, b"a", b"", json.dumps(one).encode()) for one in contents])
    decoder = Decoder([Column(name, path_of(name), kind) for kind in ("float", "text")], description=description)
    numbers, texts = decoder.decode(messages).values
    assert (numbers, texts[:2]) == ([0.3, None, None], ["0.3", None])
    reader = FieldReader(name, description)
    assert [reader.level(reader.find(one)) for one in contents] == [0.3, None, None]
    last = LastValues(description, horizon_ms=10)
    for time_ms in (2, 1, 0):
        last.add(contents[time_ms], (time_ms, time_ms, time_ms, 0), time_ms)
    last.conclude()
    assert {field: state.good.value for field, state in last.fields.items()} == {"temp": 0.3}


def test_a_description_survives_json_and_has_new_keys_only_if_they_are_set():
    description = described(scale=2, valid=[1, 2])._replace(only_changes=True)
    assert Description.from_json(json.loads(json.dumps(description.as_json()))) == description
    assert (
        json.dumps(list(described().as_json().values()))
        == '[[["temp", "raw.t", "float", null]], null, null, null, null]'
    )


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"valid": 5}, "write the lowest and the highest"),
        ({"valid": [1, 2, 3]}, "write the lowest and the highest"),
        ({"valid": [1, "hot"]}, "is not a number"),
        ({"valid": [2, 1]}, "write the lowest one first"),
        ({"scale": 0}, "every value would be 0"),
        ({"scale": 2, "type": "text"}, "`scale` needs a number"),
    ],
)
def test_keys_that_cannot_work_are_refused(keys, text):
    with pytest.raises(ConfigError, match=text):
        described(**keys)


@pytest.mark.parametrize(
    ("first", "second", "remedy"),
    [
        ("type: text", "add: 1.5", "`add` needs a number, but the type is text: remove one"),
        ("type: boolean", "add: 1", "`add` needs a number, but the type is boolean: remove one"),
        ("type: text", "circular: true", "`circular` needs a number, but the type is text: remove one"),
        ("type: boolean", "circular: true", "`circular` needs a number, but the type is boolean: remove one"),
        ("add: 12", "circular: true", "remove `add`, and align the sensor"),
        ("unit: K", "add: 1,5", "write it as -15 or 0.5"),
        ("unit: K", "add: true", "write it as -15 or 0.5"),
        ("unit: K", "add: .inf", "write it as -15 or 0.5"),
        ("unit: K", "offset: 1.5", "did you mean .add."),
        ("unit: deg", "circular: 360", "true or false"),
    ],
)
def test_a_refused_key_gets_its_line_and_a_remedy(tmp_path, first, second, remedy):
    path = tmp_path / "c.yaml"
    path.write_text(f"topics:\n- topic: a\n  fields:\n    temp:\n      {first}\n      {second}\n")
    with pytest.raises(ConfigError, match=rf"c\.yaml:6:.*{remedy}"):
        Source(path, environ={}).load()


def test_the_conversions_of_the_guide_give_their_results():
    guide = section((ROOT / "docs/payloads.md").read_text("utf-8"), "Convert or calibrate a value")
    rows = re.findall(r"\| `(.+)` \| (\S+) \| (\S+) \|", guide)
    assert len(rows) == 4
    for keys, sent, result in rows:
        (field,) = described(**yaml.safe_load(f"{{{keys}}}")).fields
        assert adjusted(field, [sent]) == [float(result)]


def test_only_a_fractional_add_makes_an_integer_a_float():
    assert [described(type="integer", add=add).fields[0].kind for add in (3, "+3.0", -0.5)] == [
        "integer",
        "integer",
        "float",
    ]


def test_inverting_a_correction_gives_the_value_that_was_sent():
    (field,) = described(**FAHRENHEIT).fields
    sent = [tenths / 10 for tenths in range(-400, 1200)]
    assert [uncorrected(field, value) for value in adjusted(field, sent)] == sent


def test_a_senml_unit_does_not_apply_after_add():
    pack = [{"n": "raw.t", "u": "K", "v": 293}]
    assert units_of(pack, described())["temp"] == "K"
    assert units_of(pack, described(add=-273.15)) == {}


def test_add_is_stored_beside_the_description_and_only_if_it_is_set():
    plain = {"description": described().as_json()}
    assert described(add=0, circular=True).as_stored() == plain
    description = described(add=1.5)
    assert description.as_stored() == plain | {"add": {"temp": 1.5}}
    assert Description.from_stored(json.loads(json.dumps(description.as_stored()))) == description
    assert Description.from_json(json.loads(json.dumps(description.as_json()))) == description
