"""A real PostgreSQL rejects many rows of a batch."""

import asyncio
import json
from contextlib import asynccontextmanager
from itertools import count

import pytest

from highway.config.forwarders.sinks import SinkSection
from highway.sinks.database import DatabaseSink
from highway.sinks.postgresql import PostgresqlTarget
from highway.sinks.rows import Row
from highway.sinks.sink import RefusedError
from tests.bridge.in_process import publish, settled
from tests.harness.databases import Pgbouncer, Postgresql
from tests.harness.timing import PATIENCE_S
from tests.sinks.restarting import Restarting

pytestmark = pytest.mark.slow

ALTER = "ALTER TABLE readings"
COLUMNS = "id serial, time timestamptz, topic text, log text, log_offset bigint, v text"
CHECK = f"{ALTER} ADD CHECK (v <> 'bad')"
KNOWN = "CREATE TABLE known (v text UNIQUE); INSERT INTO known SELECT generate_series(0, 99)"
FOREIGN_KEY = f"{KNOWN}; {ALTER} ADD FOREIGN KEY (v) REFERENCES known (v)"


def trigger(when, body):
    return (
        f"CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NEW; END $$;"
        f"CREATE TRIGGER run {when} INSERT ON readings FOR EACH ROW EXECUTE FUNCTION run()"
    )


# The statements that add a rule, a value that breaks it, and words of the reason.
RULES = {
    "check": (CHECK, "bad", "check constraint"),
    "not null": (f"{ALTER} ALTER v SET NOT NULL", None, "not-null constraint"),
    "unique": (f"{ALTER} ADD UNIQUE (v)", "0", "unique constraint"),
    "exclusion": (f"{ALTER} ADD EXCLUDE (v WITH =)", "0", "exclusion constraint"),
    "foreign key": (FOREIGN_KEY, "bad", "foreign key"),
    "deferred": (f"{FOREIGN_KEY} INITIALLY DEFERRED", "bad", "foreign key"),
    "domain": (f"CREATE DOMAIN good text CHECK (VALUE <> 'bad'); {ALTER} ALTER v TYPE good", "bad", "domain good"),
    "type": (
        f"{ALTER} ALTER v TYPE smallint USING NULL",
        "99999",
        "value is out of range for type smallint (column v)",
    ),
    "length": (f"{ALTER} ALTER v TYPE varchar(2)", "bad", "too long"),
    "trigger": (trigger("BEFORE", "IF NEW.v = 'bad' THEN RAISE 'unwanted'; END IF"), "bad", "unwanted"),
}


@pytest.fixture(scope="module")
def database():
    with Postgresql() as database:
        yield database


def create(database, statements, options=""):
    table = f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE readings ({COLUMNS}) {options}"
    database.query(f"DO $do$ BEGIN {table}; {statements}; END $do$")


def section_for(database, url=None):
    settings = {"url": url or database.url, "password": {"file": str(database.password)}, "table": "readings"}
    return SinkSection(topics=["#"], postgresql=settings, columns={"v": {"type": "text"}})


def rejected(section, *messages):
    """Write one batch, whose messages are lists of values. Return the reason for each rejected offset."""
    rows = [
        Row("plant", (offset, 1, 1_790_000_000_000, b"a", b"", b""), [value])
        for offset, values in enumerate(messages)
        for value in values
    ]

    async def write():
        target = PostgresqlTarget(section)
        await target.connect()
        try:
            await target.write(rows, {})
        finally:
            await target.close()

    with pytest.raises(RefusedError) as raised:
        asyncio.run(write())
    return {row.place[1]: raised.value.reasons[row.place] for row in raised.value.unfit}


def written(database):
    return [value for (value,) in database.query("SELECT v::text FROM readings ORDER BY id")]


@pytest.mark.sampled
@pytest.mark.parametrize(("statements", "bad", "words"), RULES.values(), ids=RULES)
def test_one_write_finds_all_bad_messages_and_stores_nothing(database, statements, bad, words):
    create(database, statements)
    reasons = rejected(section_for(database), ["0"], [bad], ["1", "2"], ["3", bad], ["3"], [bad])
    assert list(reasons) == [1, 3, 5]
    assert all(words in reason for reason in reasons.values())
    assert written(database) == []


def test_each_message_gets_its_own_reason_even_through_pgbouncer(database):
    create(database, f"{CHECK}; {ALTER} ALTER v SET NOT NULL")
    with Pgbouncer(database) as pool:
        reasons = rejected(section_for(database, pool.url), ["bad"], ["0"], [None])
        assert pool.query("SELECT current_setting('highway.screening')") == [("",)]
    assert "check constraint" in reasons[0]
    assert "not-null constraint" in reasons[2]


def test_text_reaches_the_constraint_unchanged(database):
    texts = ["'); DROP TABLE known; --", "$screening$", "\\N", "\\\\t", "a\tb\nc\r", '"{0}" %s', "é\u2028😀", ""]
    values = ", ".join(f"(convert_from('\\x{text.encode().hex()}', 'UTF8'))" for text in texts)
    create(database, f"{FOREIGN_KEY}; INSERT INTO known VALUES {values}")
    assert list(rejected(section_for(database), *([text] for text in texts), ["bad"])) == [len(texts)]


def test_a_trigger_may_satisfy_a_deferred_constraint(database):
    register = trigger("AFTER", "INSERT INTO known SELECT NEW.v WHERE NEW.v <> 'bad'")
    create(database, f"{FOREIGN_KEY} INITIALLY DEFERRED; {register}")
    assert list(rejected(section_for(database), ["a"], ["b"], ["bad"], ["c"])) == [2]


def test_a_missing_partition_is_no_dead_letter(database):
    create(database, f"{CHECK}; CREATE TABLE part PARTITION OF readings FOR VALUES IN ('bad')", "PARTITION BY LIST (v)")
    assert list(rejected(section_for(database), ["bad"], ["later"], ["bad"])) == [0]


def test_an_exhausted_sequence_is_no_dead_letter(database):
    create(database, f"{CHECK}; ALTER SEQUENCE readings_id_seq AS bigint RESTART 2147483646")
    assert list(rejected(section_for(database), ["bad"], ["0"], ["1"])) == [0]


PARTITIONED = "PARTITION BY LIST (v)"
PARTITION = "CREATE TABLE part PARTITION OF readings DEFAULT"
REFRESH = (
    "CREATE SEQUENCE runs; CREATE FUNCTION refresh() RETURNS trigger LANGUAGE plpgsql AS "
    "$$ BEGIN PERFORM nextval('runs'); RETURN NULL; END $$"
)


def statement_trigger(event, table="readings"):
    return f"{REFRESH}; CREATE TRIGGER refresh {event} ON {table} FOR EACH STATEMENT EXECUTE FUNCTION refresh()"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("statements", "options"),
    [
        (statement_trigger("BEFORE INSERT"), ""),
        (statement_trigger("AFTER INSERT OR DELETE"), ""),
        (f"{PARTITION}; {statement_trigger('AFTER INSERT')}", PARTITIONED),
    ],
    ids=["before", "after", "partitioned"],
)
def test_a_statement_trigger_does_not_run_for_each_row(database, tmp_path, statements, options):
    create(database, f"{CHECK}; {statements}", options)
    values = [str(number) if number != 100 else "bad" for number in range(200)]
    section = section_for(database)
    _, dead_letters = run_and_kill(with_backlog(tmp_path, section, values), section)
    assert (written(database), dead_letters) == ([value for value in values if value != "bad"], 1)
    assert database.query("SELECT last_value < 30 FROM runs") == [(True,)]


def test_a_rule_that_copy_ignores_causes_no_dead_letter(database, tmp_path):
    audit = "CREATE TABLE audit (v text CHECK (v <> '1'))"
    rule = "CREATE RULE audit AS ON INSERT TO readings DO ALSO INSERT INTO audit VALUES (NEW.v)"
    create(database, f"{CHECK}; {audit}; {rule}")
    section = section_for(database)
    _, dead_letters = run_and_kill(with_backlog(tmp_path, section, ["0", "bad", "1"]), section)
    assert (written(database), dead_letters) == (["0", "1"], 1)


@pytest.mark.parametrize(
    ("statements", "options"),
    [
        (statement_trigger("AFTER UPDATE OR DELETE OR TRUNCATE"), ""),
        (f"{statement_trigger('AFTER INSERT')}; {ALTER} DISABLE TRIGGER refresh", ""),
        (f"{PARTITION}; {statement_trigger('BEFORE INSERT', 'part')}", PARTITIONED),
        (f"{REFRESH}; CREATE RULE keep AS ON DELETE TO readings DO INSTEAD NOTHING", ""),
    ],
    ids=["other events", "disabled", "of a partition", "rule for deletions"],
)
def test_triggers_and_rules_that_an_insert_does_not_run_allow_screening(database, statements, options):
    create(database, f"{CHECK}; {statements}", options)
    assert list(rejected(section_for(database), ["0"], ["bad"], ["1"])) == [1]
    assert database.query("SELECT is_called FROM runs") == [(False,)]


class CountedTarget(PostgresqlTarget):
    """Counts the starts and ends of its transactions as steps, and hangs at the step `last_step`."""

    def __init__(self, section, last_step):
        super().__init__(section)
        self.steps = 0
        self._last_step = last_step

    @asynccontextmanager
    async def _transaction(self, **options):
        await self._step()
        async with super()._transaction(**options):
            yield
        await self._step()

    async def _step(self):
        self.steps += 1
        if self.steps == self._last_step:
            await asyncio.Event().wait()


def with_backlog(folder, section, values):
    """Return a broker whose sink has yet to write these values."""
    harness = Restarting(folder)
    run_and_kill(harness, section)
    publish(harness, "plant", *(json.dumps({"v": value}).encode() for value in values))
    return harness


def run_and_kill(harness, section, last_step=None):
    """Run a sink until it has caught up, or up to a step. Return its steps, and its number of dead letters."""

    async def run():
        target = CountedTarget(section, last_step)
        sink = DatabaseSink(harness.broker, "up", section, "up-data", target)
        await settled(harness, sink.tick())
        async with asyncio.timeout(PATIENCE_S):
            while target.steps != last_step and (sink.state != "connected" or sink.lag_records):
                assert not sink.error
                await settled(harness, asyncio.sleep(0.001))
        dead_letters = sum(len(track.refusals.dead_letters) for track in sink.positions.logs.values())
        harness.kill()
        return target.steps, dead_letters

    return asyncio.run(run())


def test_the_transactions_of_a_batch_do_not_grow_with_its_bad_rows(database, tmp_path):
    create(database, CHECK)
    values = [str(number) if number % 10 else "bad" for number in range(1000)]
    section = section_for(database)
    steps, dead_letters = run_and_kill(with_backlog(tmp_path, section, values), section)
    assert steps < 20
    assert dead_letters == 100
    assert written(database) == [value for value in values if value != "bad"]


def test_a_user_without_plpgsql_bisects(database, tmp_path):
    role = "CREATE ROLE plain LOGIN PASSWORD 'secret'; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC"
    create(database, f"{CHECK}; {role}; GRANT ALL ON SCHEMA public TO plain; {ALTER} OWNER TO plain")
    section = section_for(database, database.url.replace("highway@", "plain@"))
    assert rejected(section, ["0"], ["bad"]) == {}
    _, dead_letters = run_and_kill(with_backlog(tmp_path, section, ["0", "bad", "1", "bad"]), section)
    assert (written(database), dead_letters) == (["0", "1"], 2)


@pytest.mark.sampled
@pytest.mark.parametrize("drops_rule", [False, True])
def test_a_kill_at_any_step_neither_loses_nor_repeats_a_message(database, tmp_path, drops_rule):
    values = ["0", "bad 1", "2", "bad 3"]
    section = section_for(database)
    for last_step in count(1):
        create(database, f"{ALTER} ADD CONSTRAINT rule CHECK (v NOT LIKE 'bad%')")
        harness = with_backlog(tmp_path / str(last_step), section, values)
        steps, _ = run_and_kill(harness, section, last_step)
        if drops_rule:
            database.query(f"{ALTER} DROP CONSTRAINT rule")
        run_and_kill(harness, section)
        _, dead_letters = run_and_kill(harness, section)
        if drops_rule:
            assert (sorted(written(database)), dead_letters) == (sorted(values), 0), last_step
        else:
            assert (written(database), dead_letters) == (["0", "2"], 2), last_step
        if steps < last_step:
            break
