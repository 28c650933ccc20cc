"""The guess of a column's type or field never changes an answer silently."""

import json
import re
from itertools import product

import pytest

from highway.descriptions import UNDESCRIBED, DescribedField, Description
from highway.exporting import sql
from highway.exporting.columns import MAX_FOUND_COLUMNS, SqlError
from highway.readings.decoding import Decoder

from .asking import ask


def with_v(*values):
    return [f'{{"v": {value}}}' for value in values]


MOSTLY_TEXT = with_v(7, 99, '"1189"', *['"error"'] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("failed", ["nan", '"NaN"', '"-nan"', "ovf", '""', "08", '"08"'])
def test_failed_and_padded_values_do_not_turn_numbers_into_text(failed):
    assert ask("select min(v), max(v) from readings", with_v(7, 99, 1189, *[failed] * 5)) == ([(7, 1189)], "")


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "select max(v) from readings",
        "select v from readings where v > 100",
        "select avg(v) filter (v between 100 and 2000) from readings",
        "select arg_max(v, v) from readings",
        "select last(v order by v nulls first) + 0 from readings",
        "select list_max(list(coalesce(v, null))) from readings",
        "select distinct max(v) over () from readings",
        "with r as (select v as w from readings) select max(w) from r",
        "select max(columns('^v$')) from readings",
        "set TimeZone = 'Asia/Tokyo'; create table t as from readings; select max(v) from t",
    ],
)
def test_a_statement_that_computes_gets_the_numbers_among_text(statement):
    rows, warnings = ask(statement, MOSTLY_TEXT)
    assert rows == [(1189,)]
    assert "--field v:text" in warnings
    assert "values that don't convert: 4 of v" in warnings


@pytest.mark.slow
def test_a_statement_that_computes_and_needs_the_text_is_refused():
    with pytest.raises(SqlError, match="--field v:float"):
        ask("select max(v) from readings where v <> 'error'", MOSTLY_TEXT)
    with pytest.raises(SqlError, match="--field v:float"):
        ask("select sin(v) from readings", MOSTLY_TEXT)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "select v from readings order by v",
        "select v as w from readings order by 1",
        "select * from readings order by all",
        "select * from readings order by 10",
        "select * exclude (time) from readings order by 9",
        "select * from (select v from readings) order by 1",
        "select v from readings where v > '100'",
        "select v from readings order by (v, time)",
        "select max(trim(v)) from readings",
        'select max("upper(v)") from (select upper(v) from readings)',
        "select max(s.a) from (select {'a': v} as s from readings)",
        "select list_filter(list(v), lambda x: x > '5') from readings",
        "select list_sort(list(v)) from readings",
        "select max(w) from (select v from readings) as r(w)",
        "with r(w) as (select v from readings) select max(w) from r",
        "select max(w) from (select '0' as w union all select v from readings)",
        "select max(w) from (select * rename (v as w) from readings)",
        "select max(#1) from (select v from readings)",
        "select max(r) from (select v from readings) r",
        "select max(value) from (unpivot (select time, v from readings) on v)",
        "select * from query('select max(v) from read' || 'ings')",
        "select min, max from (summarize readings) where column_name = 'v'",
        "pivot readings on topic using max(v) group by log",
        "create view x(a) as select v from readings; select max(a) from x",
        "create table t as select v as w from readings; from t order by all",
        "create macro top(x) as max(x); select top(v) from readings",
        "set variable top = (select max(v) from readings); select getvariable('top')",
    ],
)
def test_numbers_that_may_be_sorted_as_text_stay_text_with_a_warning(statement):
    rows, warnings = ask(statement, MOSTLY_TEXT)
    assert (rows, "") == ask(statement, MOSTLY_TEXT, fields=["v:text"])
    assert "--field v:float" in warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "select * exclude (payload) from readings order by 1",
        "select v, count(*) from readings where v like '9%' group by all order by 2, max(log_offset)",
        "pivot readings on v using count(*) group by topic",
        "select max(columns(['qos'])) from readings",
        "select histogram(v) from readings",
        "select count(v) from range(2) r(n), readings where n < 1",
    ],
)
def test_text_that_is_not_sorted_stays_text_without_a_warning(statement):
    assert ask(statement, MOSTLY_TEXT) == (ask(statement, MOSTLY_TEXT, fields=["v:text"])[0], "")


@pytest.mark.slow
def test_ids_lose_their_zeros_only_with_a_warning():
    ids, grouped = with_v('"007"', '"07"', '"0012"'), "select v, count(*) from readings {} group by all order by all"
    assert ask(grouped.format(""), ids)[0] == [("0012", 1), ("007", 1), ("07", 1)]
    assert ask(grouped.format("where v = '07'"), ids)[0] == [("07", 1)]
    assert ask(grouped.format(""), with_v('"10"', '"07"')) == ([("07", 1), ("10", 1)], "")
    assert "--field v:text" in ask("select max(v) from readings", ids)[1]
    ids += with_v(5)
    assert "--field v:text" in ask("select count(distinct v), max(v) from readings", ids)[1]
    assert "--field v:text" in ask("select count(*), max(v) from (select v from readings group by 1)", ids)[1]


@pytest.mark.slow
@pytest.mark.parametrize("renamed", ["* rename (v as w, time as ts)", r"columns('^v$') as w, columns('^time') as ts"])
def test_a_renamed_column_has_its_values_and_its_warnings(renamed):
    logs = {Description(time_field="at"): ['{"v": 2, "at": "2020-01-01T00:00Z"}'] * 2 + ['{"v": "low"}']}
    assert ask(f"select avg(w), year(max(ts)) from (select {renamed} from readings)", logs) == (
        [(2, 2020)],
        "values that don't convert: 1 of time, 1 of v",
    )


@pytest.mark.slow
def test_selecting_text_works_also_among_numbers():
    assert ask("select v from readings limit 4", MOSTLY_TEXT) == ([("7",), ("99",), ("1189",), ("error",)], "")
    assert ask("select count(*) v from readings where readings.v = 'error' order by v", MOSTLY_TEXT)[0] == [(4,)]
    assert ask("select max(try_cast(v as int)), min(upper(v)) from readings", MOSTLY_TEXT)[0] == [(1189, "1189")]
    assert ask("select max(v) from readings", MOSTLY_TEXT, fields=["v:text"])[0] == [("error",)]
    assert ask("select v from readings", with_v('"007"'))[0] == [("007",)]
    assert ask("select v from readings order by v", with_v('"b"', '"a"'))[0] == [("a",), ("b",)]


def test_what_the_sample_has_missed_is_an_error_and_no_wrong_answer():
    with pytest.raises(SqlError, match="both numbers and text"):
        ask("select max(v) from readings", MOSTLY_TEXT[::-1], sampled=2)
    with pytest.raises(SqlError, match="temp and Temp"):
        ask("select avg(temp) from readings", ['{"Temp": 90}', '{"temp": 20}'], sampled=1)


@pytest.mark.slow
def test_fields_that_differ_in_case_are_told_apart():
    payloads = ['{"Temp": 90}', '{"temp": 20}']
    assert ask("select avg(temp) from readings", payloads)[0] == [(20,)]
    assert ask("select avg(Temp) from readings", payloads)[0] == [(90,)]
    assert ask("select avg(a), avg(b) from readings", payloads, fields=["a=Temp", "b=temp"])[0] == [(90, 20)]
    assert "temp_ has the field temp" in ask("select * from readings", payloads)[1]
    assert "payload_Time" in ask("select Time from readings", ['{"Time": 5}'])[1]
    for statement in ("select TEMP from readings", "select Temp, temp from readings"):
        with pytest.raises(SqlError, match="--field f1=Temp --field f2=temp"):
            ask(statement, payloads)


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "select topic, avg(v) from readings group by all order by all",
        "set TimeZone = 'Asia/Tokyo'; select avg(v) as battery from readings where topic <> 'battery' order by battery",
        "with r as (select * from readings), unused as (select battery from readings) select avg(v) from r",
        "select * from (select avg(v) from readings)",
        "select * exclude (battery, time) from readings",
        "copy (select v from readings) to '{}'",
    ],
)
def test_warnings_concern_only_the_columns_in_use(statement, tmp_path):
    logs = {Description(time_field="ts"): ['{"v": 1, "battery": 3}', '{"v": 1, "battery": "low"}']}
    assert ask(statement.format(tmp_path / "out.csv"), logs)[1] == ""


def test_a_star_warns_of_all_columns():
    logs = {Description(time_field="ts"): with_v(1, '"low"')}
    assert ask("with r as (from readings) from r", logs)[1] == "values that don't convert: 2 of time, 1 of v"


def test_each_log_has_its_own_path_for_a_name_and_differences_are_named():
    def described(*field):
        return Description((DescribedField("temp", *field),))

    logs = {described("t", "float", "°C"): ['{"t": 20.5}'], described(".", "integer", "°F"): ["70"]}
    assert ask("select temp from readings", logs) == ([(20.5,), (70,)], "")
    with pytest.raises(SqlError, match="float and integer and text"):
        ask("select max(temp) from readings", logs | {described("t", "text"): ["{}"]})


@pytest.mark.slow
def test_a_senml_name_with_several_units_is_named():
    logs = {Description(readings="senml"): ['[{"n":"v","u":"%RH","v":20}]', '[{"n":"v","u":"lat","v":60}]']}
    for statement in "select v from readings", "select avg(v) from readings":
        with pytest.raises(SqlError, match=r'v also has the unit lat, .*"v\[%RH\]", "v\[lat\]"'):
            ask(statement, logs, sampled=1)
    assert ask("select count(*) from readings", logs)[1] == ""


def test_a_described_name_hides_a_field_until_that_gets_another_name():
    fields = DescribedField("raw", "temp", "float"), DescribedField("temp", "bme.t", "float")
    assert ask("select temp, raw from readings", {Description(fields): ['{"temp": 1, "bme": {"t": 2}}']})[0] == [(2, 1)]


@pytest.mark.slow
def test_fields_beyond_the_limit_are_named_and_can_be_asked_for(monkeypatch):
    monkeypatch.setattr("highway.exporting.columns.MAX_FOUND_COLUMNS", 2)
    payloads = ['{"a": 1, "b": 2, "c": 3, "d": 4}']
    assert "limited to 2 fields, and omits c, d;" in ask("select * from readings", payloads)[1]
    assert ask("select d from readings", payloads) == ([(4,)], "")
    assert ask("select reading from readings", payloads, fields=["reading=.:text"]) == ([tuple(payloads)], "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "is_taken"),
    [
        ("select count(*) from readings", False),
        ("select date_trunc('day', time) as day, avg(v) as mean from readings group by day order by mean", False),
        ("select r.v from readings r", False),
        ("select avg(rare) as rare from readings", True),
        ("describe readings", True),
    ],
)
def test_only_a_statement_that_may_need_other_fields_pays_for_a_census(statement, is_taken):
    census = iter([(UNDESCRIBED, {"rare": 1})])
    ask(statement, with_v(1), census=census)
    assert (not list(census)) == is_taken


LONG_KEY = "k" * 20_000
WITH_LONG_KEY = [json.dumps({LONG_KEY: {"a": 1, "b": 2}, "t": 3})]


def test_fields_with_very_long_names_are_omitted_with_a_warning():
    rows, warnings = ask("select count(columns('^k|^t$')) from readings", WITH_LONG_KEY)
    assert rows == [(1,)]
    assert f"the table omits fields with names of over 1,024 characters, such as {'k' * 40}...;" in warnings
    assert ask("select t from readings", WITH_LONG_KEY) == ([(3,)], "")


def test_a_field_with_a_very_long_name_can_be_chosen():
    assert ask("select b from readings", WITH_LONG_KEY, fields=[f"b={LONG_KEY}.b"]) == ([(2,)], "")


def test_no_pattern_is_compiled_for_a_name_that_the_statement_lacks(monkeypatch):
    escaped, escape = [], re.escape
    monkeypatch.setattr(re, "escape", lambda text: escaped.append(text) or escape(text))
    assert ask("select T from readings", ['{"t": 1, "unused": 2}']) == ([(1,)], "")
    assert "t" in escaped
    assert "unused" not in escaped


@pytest.mark.slow
def test_thousands_of_spellings_of_a_name_do_not_all_become_columns():
    spellings = ["".join(letters) for letters in product(*zip("TEMPERATURE", "temperature", strict=True))]
    payloads = [json.dumps({name: number for number, name in enumerate(spellings)})]
    assert ask("select temperature from readings", payloads) == ([(len(spellings) - 1,)], "")
    (row,), warnings = ask("select temperature, * from readings", payloads)
    assert len(row) < MAX_FOUND_COLUMNS + 20
    assert "the table is limited to 500 fields, and omits" in warnings
    with pytest.raises(SqlError, match="and more apart") as caught:
        ask("select temperature, Temperature from readings", payloads)
    assert len(str(caught.value)) < 500


def test_a_part_with_many_cells_is_read_in_several_batches(monkeypatch):
    monkeypatch.setattr(sql, "_BATCH_CELLS", 6)
    sizes, decode = [], Decoder.decode
    monkeypatch.setattr(
        Decoder, "decode", lambda self, part, parsed: sizes.append(len(part.offsets)) or decode(self, part, parsed)
    )
    rows, _ = ask("select a, b from readings", [f'{{"a": {number}, "b": 1}}' for number in range(7)])
    assert (rows, sizes) == ([(number, 1) for number in range(7)], [3, 3, 1])


@pytest.mark.slow
@pytest.mark.parametrize("keys", [499, 500, 20_000])
def test_one_message_with_many_keys_crowds_out_no_frequent_field(keys):
    payloads = [json.dumps({f"k{number}": 0 for number in range(keys)}), *['{"temp": 2, "level": 3}'] * 2]
    rows, warnings = ask("select * from readings", payloads)
    assert rows[-1][-2:] == (2, 3)
    assert "the table is limited to 500 fields, and omits k" in warnings
