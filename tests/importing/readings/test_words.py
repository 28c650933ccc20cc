"""For fields with `bits`, an import takes only whole words."""

import json

import pytest

from tests.harness.access import SiteBroker
from tests.history.answers import query
from tests.history.api import FIRST_S, get

FIELDS = {
    "stop": {"path": "faults", "bits": 0, "type": "boolean"},
    "door": {"path": "faults", "bits": 3, "type": "boolean"},
}
TOPICS = [
    {"topic": "press/+", "history": "10y", "fields": FIELDS},
    {"topic": "oven/+", "history": "10y", "fields": {"air": {"bits": [0, 15], "signed": True, "scale": 0.1}}},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with SiteBroker(tmp_path_factory.mktemp("words"), topics=TOPICS) as broker:
        yield broker


def import_cell(broker, topic, column, cell, *flags):
    file = broker.directory / "old.csv"
    file.write_text(f"time,{column}\n{FIRST_S},{cell}\n")
    return broker.run("import", "readings", file, "--topic", topic, "--apply", "--json", *flags)


def charted(broker, topic, field):
    return [point["value"] for point in get(broker, "history", topic=topic, field=field)]


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--raw",)])
def test_a_column_of_one_bit_is_refused(broker, flags):
    assert "--field faults=COLUMN" in import_cell(broker, "press/a", "door", 1, *flags).err
    assert charted(broker, "press/a", "faults") == []


def test_a_field_that_is_named_like_its_word_needs_raw(broker):
    assert "--field air=COLUMN --raw" in import_cell(broker, "oven/a", "air", -2).err
    import_cell(broker, "oven/a", "air", 65516, "--field", "air=air", "--raw")
    assert charted(broker, "oven/a", "air") == [-2]


@pytest.mark.slow
def test_a_word_fills_all_its_fields(broker):
    assert json.loads(import_cell(broker, "press/b", "faults", 8).out)["notes"] == []
    assert [charted(broker, "press/b", field) for field in ("stop", "door", "faults")] == [[0], [1], [8]]
    rows, _ = query(broker.data, "select stop, door, faults from readings", "--topic", "press/b")
    assert rows == [(False, True, 8)]


def test_words_that_agree_only_in_the_first_field_are_not_duplicates(broker):
    import_cell(broker, "press/c", "faults", 0)
    ran = import_cell(broker, "press/c", "faults", 8)
    assert "--replace" in ran.out.decode() + ran.err
