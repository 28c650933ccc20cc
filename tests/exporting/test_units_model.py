"""Random statements are refused if their real result mixes units, and otherwise only if the topics can't tell.

The statements only add. Values in Cel are multiples of a billion and those in K are small, so a sum shows its units.
"""

import json
from random import Random

import duckdb
import pytest

from highway.descriptions import Description
from highway.exporting.columns import SqlError
from tests.harness.depth import seeds

from .asking import ask

pytestmark = pytest.mark.slow

BILLION = 10**9
UNITS = {"room/a": "Cel", "room/b": "Cel", "lab/a": "K", "lab/c": "K"}
KEYS = ["topic", "topic", "split_part(topic, '/', 1)", "right(topic, 1)", "'all'", "upper(topic)"]
CONDITIONS = ["topic like 'room%'", "topic <> 'lab/c'", "topic in ('room/a', 'lab/a')", "not topic > 'm'", "true"]
# Each step takes and gives the columns topic, n and v.
DECIDED_BY_TOPICS = [
    "from {rows} where {condition}",
    "select {key} as topic, n, sum(v) as v from {rows} group by all",
    "select {key} as topic, 0 as n, list_sum(list(v)) as v from {rows} group by 1",
    "select topic, n, sum(v) over (partition by {key}) as v from {rows}",
    "select topic, n, sum(v) filter ({condition}) over () as v from {rows}",
    "select topic, n, case when {condition} then v end as v from {rows}",
    "with r(a, b, c) as (from {rows}) select a as topic, b as n, c as v from r",
    "from {rows} union all from {other}",
    "select topic, a.n, a.v + coalesce(b.v, 0) as v from {rows} a join {other} b using (topic)",
    "from {rows} where topic in (select unnest(['room/a', 'lab/c', 'all']))",
    "select coalesce(name, 'rest') as topic, n, v from {rows} left join (values ('lab/a', 'x')) m(topic, name) using (topic)",
]
DECIDED_BY_MORE = [
    "from {rows} anti join {other} using (topic)",
    "from {rows} where topic not in (select topic from {other} where topic is not null)",
    "select b.topic, a.n, a.v from {rows} a left join {other} b using (topic)",
    "from {rows} where n = 1 or {condition}",
    "select topic, n, v + lag(v, 1, 0) over (partition by {key} order by n, topic) as v from {rows}",
    "select {key} as topic, 0 as n, first(v order by topic) + last(v order by topic) as v from {rows} group by 1",
    "select b.topic, a.n, a.v from {rows} a left join {other} b on a.topic = b.topic and a.n < b.n",
    "select topic, n, a.v + coalesce(b.v, 0) as v from {rows} a full join {other} b using (topic, n)",
    "select topic, n, v + (select sum(v) from {other} b where b.topic = a.topic) as v from {rows} a",
    "select {key} as topic, 0 as n, sum(v) as v from {rows} group by rollup(1)",
    "from {rows} where topic not in (select topic from {other} where n > 5 and topic is not null)",
    "select distinct on (topic) * from {rows} order by topic, n",
]


def random_rows(random, steps, depth):
    if depth == 0:
        return f"(select topic, n, v from readings where {random.choice(CONDITIONS)})"
    rows, other = random_rows(random, steps, depth - 1), random_rows(random, steps, random.randrange(depth))
    parts = {"rows": rows, "other": other, "key": random.choice(KEYS), "condition": random.choice(CONDITIONS)}
    return f"({random.choice(steps).format(**parts)})"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(40))
def test_a_statement_is_refused_if_its_result_mixes_units(seed):
    random = Random(seed)
    is_decided = seed % 2 == 0
    steps = DECIDED_BY_TOPICS + ([] if is_decided else DECIDED_BY_MORE)
    statement = f"select v from {random_rows(random, steps, random.randint(1, 3))}"
    readings = [(topic, n, BILLION if unit == "Cel" else 1) for topic, unit in UNITS.items() for n in (0, 1)]
    with duckdb.connect() as database:
        database.execute("create table readings(topic varchar, n bigint, v bigint)")
        database.executemany("insert into readings values (?, ?, ?)", readings)
        values = sorted(value or 0 for (value,) in database.execute(statement).fetchall())
    is_mixed = any(value > BILLION and value % BILLION for value in values)

    logs = {}
    for topic, n, value in readings:
        pack = [{"n": "v", "u": UNITS[topic], "v": value}, {"n": "n", "v": n}]
        logs.setdefault((Description(readings="senml"), topic.encode()), []).append(json.dumps(pack))
    try:
        answer = sorted(value or 0 for (value,) in ask(statement, logs)[0])
    except SqlError as error:
        answer = str(error)

    if is_mixed or (isinstance(answer, str) and not is_decided):
        assert "v mixes the units Cel and K: " in answer, statement
    else:
        assert answer == values, statement
