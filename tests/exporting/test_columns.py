"""The guess of a column's type or field never changes an answer silently."""

from types import SimpleNamespace

import pytest

from highway.broker.descriptions import UNDESCRIBED, DescribedField, Description
from highway.exporting.columns import SqlError
from highway.exporting.readings import as_columns
from highway.exporting.rows import parse_columns
from highway.exporting.selection import Part
from highway.exporting.sql import run_query


def ask(statement, logs, *, sampled=None, fields=()):
    """Return the rows and the warnings. `logs` has payloads by description; the first `sampled` are the sample."""
    parts = [
        Part("log", description, as_columns([(0, 0, 0, b"a", b"", payload.encode()) for payload in payloads]))
        for description, payloads in (logs if isinstance(logs, dict) else {UNDESCRIBED: logs}).items()
    ]
    sample = [(part.description, payload) for part in parts for payload in part.messages.payloads][:sampled]
    source = SimpleNamespace(descriptions={}, has_period=False, read=lambda: iter(parts), sample=lambda: sample)
    with run_query(statement, source, parse_columns(fields), 1 << 28) as result:
        return [row for batch in result.batches for row in batch], "\n".join(result.take_warnings())


def with_v(*values):
    return [f'{{"v": {value}}}' for value in values]


MOSTLY_TEXT = with_v(7, 99, '"1189"', *['"error"'] * 4)


@pytest.mark.parametrize("failed", ["nan", '"NaN"', '"-nan"', "ovf", '""', "08", '"08"'])
def test_failed_and_padded_values_do_not_turn_numbers_into_text(failed):
    assert ask("select min(v), max(v) from readings", with_v(7, 99, 1189, *[failed] * 5)) == ([(7, 1189)], "")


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
        "select max(w) from (select v from readings) as r(w)",
        "select max(w) from (select 0 as w union all select v from readings)",
        "select max(columns('^v$')) from readings",
        "set TimeZone = 'Asia/Tokyo'; create table t as from readings; select max(v) from t",
    ],
)
def test_a_statement_that_computes_gets_the_numbers_among_text(statement):
    assert ask(statement, MOSTLY_TEXT) == ([(1189,)], "values that don't convert: 4 of v")


@pytest.mark.parametrize(
    "statement",
    [
        "select v from readings order by v",
        "select v as w from readings order by 1",
        "select * from readings order by all",
        "select max(v) from readings where v <> 'error'",
    ],
)
def test_a_statement_that_needs_the_text_and_the_order_of_numbers_is_refused(statement):
    with pytest.raises(SqlError, match="--field v:float"):
        ask(statement, MOSTLY_TEXT)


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
    assert ask("select temp from readings", logs) == (
        [(20.5,), (70,)],
        "temp mixes the units °C and °F; select one with --topic",
    )
    with pytest.raises(SqlError, match="float and integer and text"):
        ask("select max(temp) from readings", logs | {described("t", "text"): ["{}"]})
