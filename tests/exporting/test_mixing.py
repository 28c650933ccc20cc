"""No statement combines values to which topic entries give different units."""

import pytest

from highway.descriptions import DescribedField, Description
from highway.exporting.columns import SqlError

from .asking import ask

pytestmark = pytest.mark.slow

CELSIUS, FAHRENHEIT, BARE = (Description((DescribedField("v", "v", "float", unit),)) for unit in ("°C", "°F", None))
SITE = {
    (CELSIUS, b"eu/1"): ['{"v": 18, "n": 1}', '{"v": 20}'],
    (CELSIUS, b"eu/2"): ['{"v": 22}'],
    (FAHRENHEIT, b"us/1"): ['{"v": 70, "n": 3}'],
}
MEANS = [("eu/1", 19), ("eu/2", 22), ("us/1", 70)]


@pytest.mark.parametrize("sampled", [1, None])
@pytest.mark.parametrize(
    "statement",
    [
        "select avg(v) from readings",
        "select fsum(v::double) from readings",
        "select geometric_mean(v) from readings",
        "select max(columns('^v$')) from readings",
        "select count(*) from readings where v > 21",
        "select avg(v) from readings where topic like '%/1'",
        "select avg(v) from readings where topic = 'eu/1' or qos = 0",
        "select avg(v) from readings group by right(topic, 1)",
        "select avg(v) from readings group by rollup (topic)",
        "select 'all' as topic, avg(v) from readings group by all",
        "select any_value(topic), avg(v) from readings group by all",
        "select v - lag(v) over () from readings",
        "select avg(avg(v)) over () from readings group by topic",
        "select topic from readings order by v desc limit 1",
        "select topic, max(v) as high from readings group by all order by high desc limit 1",
        "select avg(mean) from (select avg(v) as mean from readings group by topic)",
        "select avg(v) from (select 'eu/1' as topic, v from readings) where topic = 'eu/1' group by topic",
        "select avg(v) from readings r(topic, other) group by topic",
        "select a.v - b.v from readings a, readings b where a.topic = 'eu/1'",
        "with r as (from readings) select a.v - b.v from r a, r b",
        "select list_avg(array(select v from readings))",
        "select avg(v) from query_table('readings')",
        "create macro middle(x) as avg(x); select middle(v) from readings",
        "create table t as select v from readings; select avg(v) from t",
        "set variable part = '/1'; select avg(v) from readings where contains(topic, getvariable('part'))",
        "pivot readings on qos using avg(v) group by log",
        "with m as (select topic, avg(v) as mean from readings group by all) from m order by mean desc limit 1",
        "select distinct on (time::date) topic, v from readings order by time::date, v desc",
        "select avg(v) from (select * replace ('a' as topic) from readings) group by topic",
        "with r(topic, v) as (select log, v from readings) select avg(v) from r group by topic",
        "with readings as (select 'a' as topic, v from readings) select avg(v) from readings group by topic",
        "select max(time) over () from (select v as time from readings)",
        "select m from (select topic, avg(v) over () as m from readings) where topic = 'eu/1'",
        "select v - (select avg(v) from readings where topic = 'us/1') from readings where topic = 'eu/1'",
        "select a.v - b.v from readings a join readings b using (time)",
        "select a.v - b.v from readings a join readings b on a.topic = a.topic",
        "select avg(v) from readings left join (select topic from readings where false) n using (topic) group by n.topic",
        "select avg(v) from (select topic, v from readings union all select log, v from readings) group by topic",
        "select v from readings where topic = 'eu/1' union select v from readings order by v limit 1",
        "summarize readings",
        "summarize select v from readings",
    ],
)
def test_a_statement_that_would_mix_units_is_refused_with_the_columns_to_write(statement, sampled):
    with pytest.raises(SqlError, match=r'would mix the units °C and °F of v.*"v\[°C\]", "v\[°F\]"'):
        ask(statement, SITE, sampled=sampled)


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        ("select v from readings", [(18,), (20,), (22,), (70,)]),
        ("select split_part(topic, '/', 1), round(v) from readings order by topic desc limit 1", [("us", 70)]),
        ("select v from (select * from readings) where v is not null and topic = 'us/1'", [(70,)]),
        ("select count(v), avg(n) from readings", [(4, 2)]),
        ("select topic, avg(v) from readings group by topic order by 1", MEANS),
        ("select topic, avg(v) from readings group by all order by all limit 5", MEANS),
        ("set TimeZone = 'Europe/Berlin'; select r.Topic, avg(v) from readings r group by 1, time order by 1", MEANS),
        ("select topic[:2] as land, avg(v) from readings group by land order by 1", [("eu", 20), ("us", 70)]),
        ("select avg(v) from readings where topic like 'eu/%' and v > 18", [(21,)]),
        (
            "select max(m) from (select avg(v) as m from readings where topic in ('eu/1', 'eu/2') group by topic)",
            [(22,)],
        ),
        ("select max(v) over (partition by topic) from readings order by topic", [(20,), (20,), (22,), (70,)]),
        ("select topic, avg(v) from (select distinct topic, time, v from readings) group by topic order by 1", MEANS),
        ("with r as (from readings where qos = 0) select topic, avg(v) from r group by all order by 1", MEANS),
        ("with r as (from readings) select avg(v) from r where r.topic like 'eu/%'", [(20,)]),
        (
            "select topic, avg(v) from readings where time = (select max(time) from readings) group by 1 order by 1",
            MEANS,
        ),
        (
            (
                "with steps as (select topic, v - lag(v) over (partition by topic order by v) as step from readings) "
                "select topic, max(step) from readings join steps using (topic) group by all order by 1"
            ),
            [("eu/1", 2), ("eu/2", None), ("us/1", None)],
        ),
        (
            (
                "select avg(v) from readings where topic like 'eu/%' union all "
                "select avg(v) from readings where topic like 'us/%' order by 1"
            ),
            [(20,), (70,)],
        ),
        ("select v, count(*) over () from readings order by v", [(18, 4), (20, 4), (22, 4), (70, 4)]),
        ("select distinct on (topic) v from readings order by topic, v desc", [(20,), (22,), (70,)]),
        ('select avg("v[°C]") as v, avg("v[°F]") from readings', [(20, 70)]),
        ('select avg(coalesce("v[°C]", ("v[°F]" - 34) / 1.8)) from readings', [(20,)]),
    ],
)
def test_a_statement_that_keeps_units_apart_gets_its_result(statement, rows):
    assert ask(statement, SITE) == (rows, "")


@pytest.mark.parametrize("join", ["join {} n using (topic)", "left join {} n on r.topic = n.topic"])
def test_a_join_with_the_names_of_the_topics_keeps_them_apart(join, tmp_path):
    (names := tmp_path / "names.csv").write_text("topic,name\neu/1,hall\neu/2,yard\nus/1,shed\n")
    joined = join.format(f"'{names}'")
    statement = f"select name, avg(v) from readings r {joined} group by r.topic, name order by 1"
    assert ask(statement, SITE) == ([("hall", 19), ("shed", 70), ("yard", 22)], "")


def test_a_star_keeps_the_plain_column():
    assert [name for name, *_ in ask("describe readings", SITE)[0]][-2:] == ["v", "n"]
    rows, warnings = ask("from readings qualify row_number() over (partition by topic order by n) = 1", SITE)
    assert (sorted(row[-2] for row in rows), warnings) == ([18, 22, 70], "")


@pytest.mark.parametrize("source", ["readings", "(from readings)"])
def test_the_table_can_be_copied_to_a_file(source, tmp_path):
    assert ask(f"copy {source} to '{tmp_path / 'all.csv'}'", SITE) == ([(4,)], "")


def test_a_comparison_of_two_units_with_one_number_warns():
    rows, warning = ask("select topic from readings where v > 30", SITE)
    assert (rows, warning) == ([("us/1",)], "v is compared in the units °C and °F alike; select one with --topic")


@pytest.mark.parametrize("others", [{BARE: ['{"v": 22}']}, {CELSIUS: ['{"v": 22}'], FAHRENHEIT: ['{"n": 1}']}])
def test_an_entry_without_a_unit_or_without_values_is_no_conflict(others):
    rows, warnings = ask("select avg(v) from readings", {(CELSIUS, b"eu/1"): ['{"v": 20}']} | others)
    assert (rows, "unit" in warnings) == ([(21,)], False)


def test_a_topic_that_has_changed_its_unit_is_not_one_group():
    with pytest.raises(SqlError, match="would mix"):
        ask("select avg(v) from readings group by topic", {CELSIUS: ['{"v": 20}'], FAHRENHEIT: ['{"v": 70}']})
