"""The guess of a column's type or field never changes an answer silently."""

import json
import re
from itertools import product
from types import SimpleNamespace

import pytest

from highway.descriptions import UNDESCRIBED, DescribedField, Description
from highway.exporting import sql
from highway.exporting.columns import MAX_FOUND_COLUMNS, SqlError
from highway.exporting.rows import parse_columns
from highway.exporting.sql import run_query
from highway.readings.decoding import Decoder, as_columns, parse_payload
from highway.readings.selection import Part


def ask(statement, logs, *, sampled=None, fields=(), census=()):
    """Return the rows and the warnings. The first `sampled` payloads are the sample.

    `logs` has payloads by description, or by description and topic.
    """
    parts = []
    for key, payloads in (logs if isinstance(logs, dict) else {UNDESCRIBED: logs}).items():
        description, topic = (key, b"a") if isinstance(key, Description) else key
        parts.append(Part("log", description, as_columns([(0, 0, 0, topic, b"", one.encode()) for one in payloads])))
    sample = [(part.description, parse_payload(payload)) for part in parts for payload in part.messages.payloads][
        :sampled
    ]
    source = SimpleNamespace(
        descriptions={}, has_period=False, read=lambda **_: iter(parts), sample=lambda: sample, census=lambda: census
    )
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
        "select max(columns('^v$')) from readings",
        "set TimeZone = 'Asia/Tokyo'; create table t as from readings; select max(v) from t",
    ],
)
def test_a_statement_that_computes_gets_the_numbers_among_text(statement):
    rows, warnings = ask(statement, MOSTLY_TEXT)
    assert rows == [(1189,)]
    assert "--field v:text" in warnings
    assert "values that don't convert: 4 of v" in warnings


def test_a_statement_that_computes_and_needs_the_text_is_refused():
    with pytest.raises(SqlError, match="--field v:float"):
        ask("select max(v) from readings where v <> 'error'", MOSTLY_TEXT)
    with pytest.raises(SqlError, match="--field v:float"):
        ask("select sin(v) from readings", MOSTLY_TEXT)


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


def test_ids_lose_their_zeros_only_with_a_warning():
    ids, grouped = with_v('"007"', '"07"', '"0012"'), "select v, count(*) from readings {} group by all order by all"
    assert ask(grouped.format(""), ids)[0] == [("0012", 1), ("007", 1), ("07", 1)]
    assert ask(grouped.format("where v = '07'"), ids)[0] == [("07", 1)]
    assert ask(grouped.format(""), with_v('"10"', '"07"')) == ([("07", 1), ("10", 1)], "")
    assert "--field v:text" in ask("select max(v) from readings", ids)[1]
    ids += with_v(5)
    assert "--field v:text" in ask("select count(distinct v), max(v) from readings", ids)[1]
    assert "--field v:text" in ask("select count(*), max(v) from (select v from readings group by 1)", ids)[1]


@pytest.mark.parametrize("renamed", ["* rename (v as w, time as ts)", r"columns('^v$') as w, columns('^time') as ts"])
def test_a_renamed_column_has_its_values_and_its_warnings(renamed):
    logs = {Description(time_field="at"): ['{"v": 2, "at": "2020-01-01T00:00Z"}'] * 2 + ['{"v": "low"}']}
    assert ask(f"select avg(w), year(max(ts)) from (select {renamed} from readings)", logs) == (
        [(2, 2020)],
        "values that don't convert: 1 of time, 1 of v",
    )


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


def test_a_senml_name_with_several_units_is_named():
    logs = {Description(readings="senml"): ['[{"n":"v","u":"%RH","v":20}]', '[{"n":"v","u":"lat","v":60}]']}
    assert ask("select v from readings", logs, sampled=1)[1].startswith("v mixes the units %RH and lat")
    with pytest.raises(SqlError, match="v mixes the units %RH and lat"):
        ask("select avg(v) from readings", logs, sampled=1)
    assert ask("select count(*) from readings", logs)[1] == ""


def senml_logs(*topics, **keys):
    """Return a log for each (topic, unit, value)."""
    return {
        (Description(readings="senml", **keys), topic): [json.dumps([{"n": "v", "u": unit, "v": value}])]
        for topic, unit, value in topics
    }


def test_topics_with_different_senml_units_are_computed_with_only_if_the_statement_can_separate_them():
    logs = senml_logs((b"a", "Cel", 20), (b"b", "K", 293))
    for statement in "select avg(v) from readings", "with r as (from readings) select count(*) from r where v > 30":
        with pytest.raises(SqlError, match=r"v mixes the units Cel and K: b has K at .*group by topic"):
            ask(statement, logs)
    rows, warning = ask("select topic, avg(v) from readings group by topic order by topic", logs)
    assert rows == [("a", 20), ("b", 293)]
    assert warning.startswith("v mixes the units Cel and K")


ROOMS = (b"room/a", "Cel", 20), (b"room/b", "Cel", 22), (b"lab/c", "K", 293)


@pytest.mark.parametrize(
    "statement",
    [
        "select avg(v) from readings where topic like '%/%'",
        "select avg(v) from readings where topic in ('room/a', 'lab/c') and v > 0",
        "select avg(v) from readings where topic = 'room/a' union all select avg(v) from readings",
        "select percentile_cont(0.5) within group (order by v) from readings",
        "select avg(v) from readings where time >= (select min(time) from readings)",
        "select count(*) from readings where topic <> 'room/b' and v > 30",
        "select avg(v::double) from readings",
        "select geomean(v), mode(v) from readings",
        "select avg(columns('^v$')), count(topic) from readings",
        "select count(distinct topic), avg(v) from readings",
        "select log, count(topic), avg(v) from readings group by all",
        "select avg(v) filter (where topic <> 'room/b') from readings",
        "select length(topic) > 0 as any_topic, avg(v) from readings group by any_topic",
        "select topic, avg(v) from readings group by rollup(topic)",
        "select topic, avg(v) over () from readings",
        "select avg(mean) from (select topic, avg(v) as mean from readings group by topic)",
        "select topic from readings where v > (select avg(v) from readings) and topic = 'room/a'",
        "copy (select avg(v) from readings where topic like '%') to '/dev/null'",
    ],
)
def test_mentioning_the_topic_or_casting_does_not_separate_units(statement):
    with pytest.raises(SqlError, match="v mixes the units Cel and K"):
        ask(statement, senml_logs(*ROOMS))


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        ("select avg(v) from readings where topic like 'room/%'", [(21,)]),
        ("select avg(v) from readings r where v > 0 and r.Topic in ('lab/c', 'lab/d') and log = 'log'", [(293,)]),
        ("with rooms as (from readings where starts_with(topic, 'room')) select max(v) from rooms", [(22,)]),
        ("select avg(b.v - a.v) from readings a, readings b where a.topic = 'room/a' and b.topic = 'room/b'", [(2,)]),
        ("select sum(v) from readings a join readings b using (v) where a.topic = 'x' and b.topic = 'y'", [(None,)]),
    ],
)
def test_the_units_of_topics_that_a_statement_leaves_out_do_not_count(statement, rows):
    changing = (b"shed", "Cel", 20), (b"shed", "K", 293)
    logs = senml_logs(*ROOMS, changing[0]) | senml_logs(changing[1], time_field="bt")
    assert ask(statement, logs) == (rows, "")


@pytest.mark.parametrize(
    ("statement", "first"),
    [
        ("select avg(v::double), topic from readings group by all order by 1", 20),
        ("select avg(v), topic from readings group by 2 order by 1", 20),
        ("select avg(v), topic as sensor from readings group by sensor, time order by 1", 20),
        ("select avg(v) from readings group by split_part(topic, '/', 1) order by 1", 21),
        ("with r as (select topic[:3] as site, v from readings) select avg(v) from r group by site order by 1", 21),
        ("with r as (from readings) select avg(v) from r where topic like 'room/%'", 21),
        ("select avg(v) from readings where topic = 'room/a' and (v > 0 or topic::int > 0) group by topic", 20),
        ("select avg(v) over (partition by topic) from readings order by 1", 20),
        ("select avg(v) filter (where topic like 'room/%') from readings", 21),
        ("select min(case when topic = 'lab/c' then v - 283 else v end) from readings", 10),
        ("select v, topic from readings where time = (select max(time) from readings) order by 1", 20),
        ("select count(v), last(v) from readings", 3),
        ("select arg_max(v, time) is null from readings", False),
        ("select (select avg(v) from readings b where b.topic = a.topic) from readings a order by 1", 20),
        (
            "with r as (select topic[:3] as site, v from readings) select min(v) from r group by upper(site) order by 1",
            20,
        ),
        ("select count_if(v is null) from readings", 0),
        ("select max(n) from (select count(v) as n from readings group by topic)", 1),
        ("select avg(v) from readings where topic in (select 'room/a')", 20),
        ("select avg(v) from readings where topic.starts_with('room')", 21),
        ("select avg(v) from readings where topic like 'room/%' and length(topic) > random()", 21),
        ("set variable wanted = 'room/%'; select avg(v) from readings where topic like getvariable('wanted')", 21),
        ("with r as (select topic as sensor, v from readings) select avg(v) from r where sensor = 'room/a'", 20),
        ("select avg(v) from readings join (values ('room/a'), ('room/b')) rooms(topic) using (topic)", 21),
        ("select avg(a.v), avg(c.v) from readings a, readings c where a.topic = 'room/a' and c.topic = 'lab/c'", 20),
        (
            "select max(v), (select max(v) from readings where topic = 'lab/c') from readings where topic < 'room/b' and topic > 'r'",
            20,
        ),
    ],
)
def test_a_statement_that_keeps_the_units_apart_is_answered(statement, first):
    assert ask(statement, senml_logs(*ROOMS))[0][0][0] == first


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        ('{"e": [{"n": "t", "u": "%s", "v": 1}]}', "e.t"),
        ('{"a.b": {"packs": [[{"bn": "d:", "bu": "%s", "n": "t", "v": 1}]]}}', "a.b.packs.0.d:t"),
    ],
)
def test_the_units_of_a_nested_pack_are_checked(payload, field):
    with pytest.raises(SqlError, match="v mixes the units Cel and K"):
        ask("select avg(v) from readings", [payload % "Cel", payload % "K"], fields=[f"v={field}"])


def test_grouping_by_topic_does_not_separate_the_units_of_one_topic():
    logs = {Description(): ['[{"bu":"Cel","n":"v","v":20}]', '[{"bu":"K","n":"v","v":293}]']}
    for mean in "avg(v)", "avg(v::double)", "geomean(v)":
        with pytest.raises(SqlError, match="v mixes the units Cel and K"):
            ask(f"select topic, {mean} from readings group by topic", logs)
    assert ask("select avg(v) from readings where payload like '%Cel%'", logs)[0] == [(20,)]


def test_the_units_of_a_described_field_are_those_at_its_paths():
    described = Description((DescribedField("temp", ("t", "temperature"), "float"),))
    logs = {described: ['[{"n":"t","u":"Cel","v":20}]', '[{"n":"temperature","u":"K","v":293}]']}
    with pytest.raises(SqlError, match="temp mixes the units Cel and K"):
        ask("select avg(temp) from readings", logs)


def test_a_senml_unit_that_an_entry_converts_is_no_second_unit():
    converted = DescribedField("v", "v", "float", "Cel", add=-273)
    logs = senml_logs((b"a", "Cel", 22)) | senml_logs((b"b", "K", 293), fields=(converted,))
    assert ask("select avg(v) from readings", logs) == ([(21,)], "")


def test_a_described_name_hides_a_field_until_that_gets_another_name():
    fields = DescribedField("raw", "temp", "float"), DescribedField("temp", "bme.t", "float")
    assert ask("select temp, raw from readings", {Description(fields): ['{"temp": 1, "bme": {"t": 2}}']})[0] == [(2, 1)]


def test_fields_beyond_the_limit_are_named_and_can_be_asked_for(monkeypatch):
    monkeypatch.setattr("highway.exporting.columns.MAX_FOUND_COLUMNS", 2)
    payloads = ['{"a": 1, "b": 2, "c": 3, "d": 4}']
    assert "limited to 2 fields, and omits c, d;" in ask("select * from readings", payloads)[1]
    assert ask("select d from readings", payloads) == ([(4,)], "")
    assert ask("select reading from readings", payloads, fields=["reading=.:text"]) == ([tuple(payloads)], "")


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


@pytest.mark.parametrize("keys", [499, 500, 20_000])
def test_one_message_with_many_keys_crowds_out_no_frequent_field(keys):
    payloads = [json.dumps({f"k{number}": 0 for number in range(keys)}), *['{"temp": 2, "level": 3}'] * 2]
    rows, warnings = ask("select * from readings", payloads)
    assert rows[-1][-2:] == (2, 3)
    assert "the table is limited to 500 fields, and omits k" in warnings
