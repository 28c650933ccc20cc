"""No value in a query's result depends on SenML values of two units, and other statements are answered."""

import json
import re
from pathlib import Path

import pytest

from highway.descriptions import DescribedField, Description
from highway.exporting.columns import SqlError

from .asking import ask

pytestmark = pytest.mark.slow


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


@pytest.mark.sampled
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
        "-- mean\ncopy (select avg(v) from readings where topic like '%') to '/dev/null'",
        "select avg(v) from (from readings where topic = 'room/a' union all from readings where topic = 'lab/c')",
        "select avg(x) from (select v from readings) t(x)",
        "select list_avg(list(v)), count(distinct topic) from readings",
        "summarize select v from readings",
        "pivot readings on log using avg(v) group by time",
        "from (select log, v from readings) pivot (avg(v) for log in ('log'))",
        "select avg(value) from (unpivot (select topic, v from readings) on v)",
        "select avg(v) from (select distinct * from readings)",
        "select avg(v), max(length(payload)) from readings",
        "create table t as select topic, v from readings; select avg(v) from t",
        "create view w as from readings; select avg(v) from w",
        "create macro m(x) as avg(x); select m(v) from readings",
        "set variable mean = (select avg(v) from readings); select getvariable('mean')",
        "with r as (select 'site' as topic, v from readings) select avg(v) from r group by topic",
        "select count(*) from readings where v::double > 100",
        "select count(*), count(distinct topic) from readings where v > 100",
        "select count(case when v > 100 then 1 end) from readings",
        "select sum(n) from (select count(*) as n from readings where v > 100 group by topic)",
        "select time from readings where v > 100",
        "select round(v), count(*) from readings group by all",
        "select arg_max(topic, v) from readings",
        "select topic, v from readings order by v desc limit 1",
        "select distinct on (log) topic from readings order by v",
        "select topic, rank() over (order by v) from readings",
        "select avg(case when topic <> '' then v end) from readings",
        "select topic, v - lag(v) over (order by time) from readings",
        "select last(v) - first(v) from readings",
        "select avg(v) filter (topic = 'room/a') - avg(v) filter (topic = 'lab/c') from readings",
        "select a.v - b.v from readings a join readings b on a.topic = 'room/a' and b.topic = 'lab/c'",
        "select avg(a.v) from readings a join readings b using (topic)",
        "select avg(v) from readings left join (values ('room/a', 'A')) m(topic, name) using (topic) group by name",
        "select avg(v) from readings where topic not in (select 'room/a')",
        "select avg(v) from query_table('readings')",
        "select v.avg() from readings",
        "select avg(v) from readings where payload is not null",
        "select sum(v * a) / sum(a) from readings join (values ('room/a', 20), ('lab/c', 50)) m(topic, a) using (topic)",
        "select avg(v) from (select v * 2 as v from readings where topic > 'm' union select v * 2 from readings where topic < 'm')",
    ],
)
def test_a_statement_that_mixes_units_is_refused(statement):
    with pytest.raises(SqlError, match="v mixes the units Cel and K: "):
        ask(statement, senml_logs(*ROOMS))


@pytest.mark.parametrize(
    "statement",
    [
        "create table t(a double); insert into t select avg(v) from readings; from t",
        "with recursive r as (select v from readings union all select v + 1 from r where v < 3) select avg(v) from r",
    ],
)
def test_a_statement_that_the_check_can_not_follow_is_refused_only_for_several_units(statement):
    with pytest.raises(SqlError, match="v mixes the units Cel and K, and Highway can't check them"):
        ask(statement, senml_logs(*ROOMS))
    assert ask(statement, senml_logs(*ROOMS[:2])) == ([(21,)], "")
    filtered = statement.replace("from readings", "from readings where pack like '%Cel%'")
    assert ask(filtered, senml_logs(*ROOMS), fields=["pack=.:text"])[0] == [(21,)]


def test_a_variable_that_is_read_from_the_table_is_not_followed():
    statement = "set variable t = (select max(topic) from readings); select avg(v) from readings where topic <> getvariable('t')"
    with pytest.raises(SqlError, match="v mixes the units Cel and K, and Highway can't check them"):
        ask(statement, senml_logs(*ROOMS))


def test_a_column_that_such_a_statement_does_not_name_causes_no_error():
    statement = "create table t(a bigint); insert into t select count(*) from readings; from t"
    assert ask(statement, senml_logs(*ROOMS))[0] == [(3,)]


@pytest.mark.parametrize(
    "statement",
    [
        "select min(if(topic = 'lab/c', v - 273, v)) from readings",
        "select min(v) from readings where pack like '%Cel%'",
        "select min(v) from readings group by pack like '%Cel%' order by 1",
    ],
)
def test_a_statement_that_converts_or_separates_the_units_itself_gets_a_warning(statement):
    rows, warning = ask(statement, senml_logs(*ROOMS), fields=["pack=.:text"])
    assert rows[0] == (20,)
    assert warning.startswith("v mixes the units Cel and K")


def test_a_field_called_u_is_not_taken_for_a_unit():
    packs = [[{"n": "v", "u": unit, "v": 1}, {"n": "u", "u": "V", "v": 230}] for unit in ("W", "kW")]
    logs = {Description(readings="senml"): list(map(json.dumps, packs))}
    with pytest.raises(SqlError, match="v mixes the units W and kW: "):
        ask("select avg(v) from readings where u > 0", logs)


def test_a_warning_does_not_advise_the_field_that_the_statement_has():
    statement = "select avg(v) from readings where pack like '%Cel%'"
    warning = ask(statement, senml_logs(*ROOMS), fields=["pack=.:text"])[1]
    assert warning == "v mixes the units Cel and K; make sure that the statement selects or converts them"


def test_a_topic_without_the_column_can_be_the_partner_in_a_join():
    logs = senml_logs(*ROOMS) | {(Description(), b"door"): ['{"is_open": true}']}
    with pytest.raises(SqlError, match="v mixes the units Cel and K: "):
        ask("select avg(a.v) from readings a join readings b on b.topic = 'door'", logs)


def test_a_unit_that_appears_after_many_topics_is_noticed():
    logs = senml_logs(*ROOMS, *((b"room/%d" % number, "Cel", 20) for number in range(9)), (b"room/z", "K", 293))
    with pytest.raises(SqlError, match="v mixes the units Cel and K: room/z has K"):
        ask("select avg(v) from readings where topic like 'room/%'", logs)


def test_the_manuals_query_for_meters_works_with_a_unit_for_each_meter():
    manual = (Path(__file__).parents[2] / "docs/queries.md").read_text()
    statement = re.search(r"with changes as .*?order by all", manual, re.DOTALL)[0].replace("kwh", "v")
    rows, _ = ask(statement, senml_logs((b"a", "kWh", 5), (b"b", "Wh", 5000)))
    assert [(topic, used) for topic, _, used in rows] == [("a", 0), ("b", 0)]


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


@pytest.mark.sampled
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
        ("select v, topic from readings where v > 100", 293),
        ("select count(*) filter (v > 100), topic from readings group by topic order by 1", 0),
        ("select count(*) from readings where (topic = 'lab/c' and v > 290) or (topic like 'r%' and v > 21)", 2),
        ("select v from readings qualify row_number() over (partition by topic order by v) = 1 order by 1", 20),
        ("select list_avg(list(v)) from readings group by topic order by 1", 20),
        ("select max(x) from (select v / max(v) over (partition by topic) as x from readings)", 1),
        ("select a.v * c.v from readings a, readings c where a.topic = 'room/a' and c.topic = 'lab/c'", 5860),
        ("select avg(v) from readings anti join (values ('lab/c')) m(topic) using (topic)", 21),
        ("select avg(v) from readings where topic not in (select topic from readings where topic like 'lab%')", 21),
        ("begin; select avg(v) from readings where topic like 'room/%'", 21),
        (
            "select avg(v) from readings left join (values ('lab/c', 1)) m(topic, x) using (topic) group by x order by 1",
            21,
        ),
        ("select avg(v) from readings where topic = any(['room/a', 'room/b'])", 21),
        ("select avg(v) from readings where topic collate nocase = 'ROOM/A'", 20),
        ("pivot readings on topic using avg(v) group by log order by all", "log"),
        ("from (select topic, v from readings) pivot (avg(v) for topic in ('room/a', 'lab/c'))", 20),
        ("create table t as select topic, v from readings; select avg(v) from t group by topic order by 1", 20),
        ("select n from (select count(*) as n, avg(v) from readings)", 3),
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
    assert ask("select avg(v) from readings where pack like '%Cel%'", logs, fields=["pack=.:text"])[0] == [(20,)]


def test_the_units_of_a_described_field_are_those_at_its_paths():
    described = Description((DescribedField("temp", ("t", "temperature"), "float"),))
    logs = {described: ['[{"n":"t","u":"Cel","v":20}]', '[{"n":"temperature","u":"K","v":293}]']}
    with pytest.raises(SqlError, match="temp mixes the units Cel and K"):
        ask("select avg(temp) from readings", logs)


def test_a_senml_unit_that_an_entry_converts_is_no_second_unit():
    converted = DescribedField("v", "v", "float", "Cel", add=-273)
    logs = senml_logs((b"a", "Cel", 22)) | senml_logs((b"b", "K", 293), fields=(converted,))
    assert ask("select avg(v) from readings", logs) == ([(21,)], "")
