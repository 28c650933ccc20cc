"""Each SenML unit of a field has its own column, so that no statement mixes two by accident."""

import json
import re

import pytest

from highway.descriptions import DescribedField, Description
from highway.exporting.columns import SqlError

from .asking import ask

pytestmark = pytest.mark.slow


def packs(*readings):
    """Return a payload for each (unit, value)."""
    return [json.dumps([{"n": "v", "u": unit, "v": value}]) for unit, value in readings]


def columns(logs, statement="from readings", **options):
    rows, _ = ask(f"describe {statement}", logs, **options)
    return [name for name, *_ in rows if name.lower().startswith("v")]


def described(**keys):
    return Description((DescribedField("v", "v", "float", **keys),))


ROOMS = packs(("Cel", 20), ("Cel", 22), ("K", 293), (None, 7))
POWER = packs(("mW", 5), ("MW", 2))


def test_each_unit_has_a_column():
    assert columns(ROOMS) == ["v[]", "v[Cel]", "v[K]"]
    assert ask('select avg("v[Cel]"), avg("v[K]"), avg("v[]") from readings', ROOMS) == ([(21, 293, 7)], "")


def test_one_unit_keeps_the_plain_column_and_can_be_named():
    one = packs(("Cel", 20), (None, 22))
    assert columns(one) == ["v"]
    assert ask('select avg(v) as "v[°C]" from readings', one) == ([(21,)], "")
    assert ask('select avg("v[Cel]") from readings', one) == ([(20,)], "")


@pytest.mark.parametrize("statement", ["select avg(v) from readings group by topic", "select r.V from readings r"])
def test_the_plain_name_of_a_split_field_is_refused_with_the_columns_to_write(statement):
    with pytest.raises(SqlError, match=re.escape('each unit: write "v[]" or "v[Cel]" or "v[K]".')):
        ask(statement, ROOMS)


def test_a_statement_creates_the_column_of_a_unit_that_the_sample_missed():
    advice = r'v also has the unit K, which the sample missed .*"v\[Cel\]", "v\[K\]"'
    for statement in "select avg(v) from readings", "from readings":
        with pytest.raises(SqlError, match=advice):
            ask(statement, ROOMS, sampled=1)
    assert ask('select avg("v[K]") from readings', ROOMS, sampled=1) == ([(293,)], "")
    assert ask('select avg("v[Cel]") from readings', ROOMS, sampled=1) == ([(21,)], "")
    assert ask("select count(v) from readings", ROOMS, sampled=1) == ([(4,)], "")
    assert len(ask('select * exclude ("v[K]") from readings', ROOMS, sampled=1)[0]) == 4


def test_a_name_like_that_of_a_unit_is_the_statements_own_without_senml():
    assert ask('with x("v[°C]") as (select v from readings) select "v[°C]" from x', ['{"v": 5}']) == ([(5,)], "")


def test_a_star_omits_no_unit():
    logs = [*ROOMS, *packs(("degF", 70))]
    with pytest.raises(SqlError, match="v also has the unit degF, which the sample missed"):
        ask("from readings", logs, sampled=4)
    assert ask('with r as (from readings) select max("v[K]") from r', logs, sampled=4) == ([(293,)], "")


def test_a_misspelt_unit_is_named():
    rows, warning = ask('select avg("v[cel]") from readings', ROOMS)
    assert (rows, warning) == ([(None,)], '"v[cel]" is empty: no value of v was found with that unit')


@pytest.mark.parametrize("sampled", [1, 2])
def test_units_that_differ_in_letter_case_stay_apart(sampled):
    assert ask('select sum("v[mW]") from readings', POWER, sampled=sampled) == ([(5,)], "")
    assert ask('select sum("V[MW]") from readings', POWER, sampled=sampled) == ([(2,)], "")
    with pytest.raises(SqlError, match=re.escape('write "v[mW]_"')):
        ask('select sum("v[mW]"), sum("v[MW]") from readings', POWER, sampled=sampled)
    assert ask('select sum("v[mW]_"), sum("v[MW]") from readings', POWER, sampled=sampled) == ([(5, 2)], "")


def test_a_star_has_units_that_differ_in_letter_case():
    assert columns(POWER) == ["v[]", "v[MW]", "v[mW]_"]
    assert ask('select sum(p) from (select * rename ("v[mW]" as p) from readings)', POWER)[0] == [(5,)]


def test_any_text_can_be_a_unit():
    units = ['a"; --', "\x1b[2J\n", "a\0b", "a\0c", "x" * 50 + "1", "x" * 50 + "2", "dB(A)]_", "\ud800"]
    logs = packs(*zip(units, range(8), strict=True))
    names = columns(logs)
    assert all(name.isprintable() and len(name) < 60 for name in names)
    sums = ", ".join('sum("{}")'.format(name.replace('"', '""')) for name in names[1:])
    ((*values,),), warning = ask(f"select {sums} from readings", logs)
    assert (sorted(values), warning) == (list(range(8)), "")


def test_only_some_units_get_a_column_unasked():
    logs = packs(*((f"u{number}", number) for number in range(20)))
    assert len(columns(logs)) == 9
    with pytest.raises(SqlError, match="the unit u8, which is one too many"):
        ask("from readings", logs)
    assert ask('select sum("v[u19]") from readings', logs) == ([(19,)], "")


def test_a_field_whose_name_has_brackets_keeps_it():
    logs = [*ROOMS, '{"v[K]": 1}']
    assert ask('select sum("v[K]"), sum("v[K]_") from readings', logs)[0] == [(1, 293)]
    assert ask('select t, "t[C]" from readings', ['{"t": 1, "t[C]": 2}']) == ([(1, 2)], "")


def test_a_named_unit_decides_the_type_as_the_plain_name_does():
    logs = packs(("Cel", "007"), ("K", "293"))
    assert ask('select "v[Cel]" from readings limit 1', logs)[0] == [("007",)]
    assert ask('select avg("v[K]") from readings', logs)[0] == [(293,)]


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        ('{"e": [{"n": "t", "u": "%s", "v": %d}]}', "e.t"),
        ('{"a.b": {"packs": [[{"bn": "d:", "bu": "%s", "n": "t", "v": %d}]]}}', "a.b.packs.0.d:t"),
    ],
)
def test_the_units_of_a_nested_pack_are_split(payload, field):
    logs = [payload % ("Cel", 20), payload % ("K", 293)]
    assert columns(logs, fields=[f"v={field}"]) == ["v[]", "v[Cel]", "v[K]"]
    assert ask('select avg("v[K]") from readings', logs, fields=[f"v={field}"])[0] == [(293,)]


def test_the_units_of_a_described_field_are_those_at_its_paths():
    description = Description((DescribedField("v", ("t", "temperature"), "float"),))
    logs = {description: ['[{"n":"t","u":"Cel","v":20}]', '[{"n":"temperature","u":"K","v":293}]']}
    assert columns(logs) == ["v[]", "v[Cel]", "v[K]"]


def test_a_unit_that_an_entry_converts_is_no_second_unit():
    logs = {Description(): packs(("Cel", 22)), described(unit="Cel", add=-273): packs(("K", 293))}
    assert ask("select avg(v) from readings", logs) == ([(21,)], "")


def test_a_configured_unit_has_a_column_only_if_the_field_is_split():
    configured = {described(unit="°F"): ['{"v": 70}']}
    with pytest.raises(SqlError, match="would mix the units Cel and °F of v"):
        ask("select avg(v) from readings", configured | {Description(): ROOMS[:1]})
    assert ask('select avg("v[°F]") from readings', configured | {Description(): ROOMS}) == ([(70,)], "")


def test_two_sent_units_under_one_configured_unit_are_named():
    _, warning = ask("select avg(v) from readings", {described(unit="°C"): ROOMS})
    assert warning == "v mixes the units Cel and K, which its entry reads alike; convert one with `corrections`"
