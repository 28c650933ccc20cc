"""The errors of a real PostgreSQL, and what each means for the messages."""

import asyncio
import random

import asyncpg
import pytest

from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.policy import SendFailure
from highway.sinks.postgresql import PostgresqlTarget
from highway.sinks.postgresql_errors import failure_of
from highway.sinks.rows import Row
from highway.sinks.sink import RefusedError, TargetError
from highway.sinks.written_offsets import PositionChange
from tests.harness.databases import Postgresql

pytestmark = pytest.mark.slow

ALL_WAIT, TOPIC_WAITS, DEAD_LETTER = SendFailure.UNAVAILABLE, SendFailure.CORRECTABLE, SendFailure.UNFIT
ALTER = "ALTER TABLE readings"
FULL_SEQUENCE = "CREATE SEQUENCE ids MAXVALUE 2; PERFORM setval('ids', 2)"


@pytest.fixture(scope="module")
def database():
    with Postgresql() as database:
        yield database


@pytest.fixture
def settings(database):
    """Settings for a sink to an empty database."""
    database.query("DROP SCHEMA public CASCADE")
    database.query("CREATE SCHEMA public")
    return {"url": database.url, "password": {"file": str(database.password)}, "table": "readings"}


def run(database, statements):
    database.query(f"DO $do$ BEGIN {statements}; END $do$")


def trigger(body):
    return (
        f"CREATE FUNCTION checked() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NEW; END $$;"
        "CREATE TRIGGER checked BEFORE INSERT ON readings FOR EACH ROW EXECUTE FUNCTION checked()"
    )


@pytest.fixture
def fail(database, settings):
    """Connect, change the database, and write a message. Return the failure and its reason."""

    async def write(change, payload):
        target = PostgresqlTarget(SinkSection(topics=["#"], postgresql=settings))
        await target.connect()
        try:
            await asyncio.to_thread(run, database, change)
            row = Row("plant", (0, 1, 1_790_000_000_000, b"a", b"", payload), [])
            await target.write([row], {("up", "plant"): PositionChange(0, 1)})
        finally:
            await target.close()

    def fail(change, payload=b"1"):
        with pytest.raises((RefusedError, TargetError)) as raised:
            asyncio.run(write(change, payload))
        return getattr(raised.value, "failure", ALL_WAIT), str(raised.value)

    return fail


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("sqlstate", "expected"),
    [
        *((code, ALL_WAIT) for code in ("08006", "25006", "40P01", "53100", "55P03", "57014", "58030")),
        *((code, TOPIC_WAITS) for code in ("0A000", "42501", "42P01", "54000", "55000", "TS101", "XX000", "ZZ999")),
        *((code, DEAD_LETTER) for code in ("22012", "23514", "P0001")),
    ],
)
def test_an_unlisted_sqlstate_holds_up_only_its_topic(fail, sqlstate, expected):
    failure, reason = fail(trigger(f"RAISE 'it isn''t wanted' USING ERRCODE = '{sqlstate}'"))
    assert (failure, reason.removeprefix("PostgreSQL: ")) == (expected, "it isn't wanted")


@pytest.mark.parametrize(
    ("change", "expected", "reason"),
    [
        ("DROP TABLE readings", ALL_WAIT, "does not exist"),
        (f"{ALTER} DROP payload", ALL_WAIT, "does not exist"),
        ("ALTER TABLE highway_positions ADD CHECK (next_offset = 0)", ALL_WAIT, "highway_positions"),
        (f"{FULL_SEQUENCE}; {ALTER} ADD id int DEFAULT nextval('ids')", ALL_WAIT, 'sequence "ids"'),
        (f"{FULL_SEQUENCE}; " + trigger("PERFORM nextval('ids')"), TOPIC_WAITS, 'sequence "ids"'),
        (f"CREATE SEQUENCE ids START 2147483648; {ALTER} ADD id int DEFAULT nextval('ids')", TOPIC_WAITS, "range"),
        (
            f"CREATE TABLE known (topic text UNIQUE); {ALTER} ADD FOREIGN KEY (topic) REFERENCES known (topic) INITIALLY DEFERRED",
            DEAD_LETTER,
            "foreign key",
        ),
    ],
)
def test_a_changed_table_creates_a_dead_letter_only_if_the_row_is_at_fault(fail, change, expected, reason):
    failure, text = fail(change)
    assert failure is expected
    assert reason in text


@pytest.mark.parametrize("size", [2000, 10_000])
def test_a_value_that_is_too_large_for_an_index_is_a_dead_letter(fail, size):
    payload = random.Random(0).randbytes(size).hex().encode()
    assert fail("CREATE INDEX ON readings (payload)", payload)[0] is DEAD_LETTER


def test_json_that_is_nested_too_deeply_is_a_dead_letter(fail):
    failure = fail(f"{ALTER} ALTER payload TYPE jsonb USING NULL", b"[" * 100_000)
    assert failure == (DEAD_LETTER, "stack depth limit exceeded")


def test_all_messages_wait_at_a_transaction_id_wraparound():
    fields = {"C": "54000", "M": "not accepting commands", "W": "COPY readings, line 1", "R": "GetNewTransactionId"}
    assert failure_of(asyncpg.PostgresError.new(fields)) is ALL_WAIT


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (f"{ALTER} ALTER payload TYPE uuid USING NULL", "invalid input syntax for type uuid (column payload)"),
        (trigger("PERFORM NEW.payload::int"), "invalid input syntax for type integer"),
    ],
)
def test_the_reason_quotes_no_payload(fail, change, expected):
    assert fail(change, b'{"secret": "a, column secret: b"}') == (DEAD_LETTER, expected)


def test_a_topic_waits_for_a_frozen_chunk_while_the_others_are_written(new_sink, database, settings):
    sink = new_sink(postgresql=settings, columns={"speed": {"type": "integer"}})
    sink.wait_for(lambda status: status["state"] == "connected")
    run(database, trigger("IF NEW.speed = 0 THEN RAISE feature_not_supported; END IF"))
    for number in range(6):
        sink.publish("plant/a" if number % 2 else "plant/b", {"speed": number})
    sink.wait_for(lambda status: status["waiting"] == status["lag_records"] == status["acknowledged"] == 3)
    assert database.query("SELECT speed FROM readings") == [(1,), (3,), (5,)]
    database.query("DROP TRIGGER checked ON readings")
    assert sink.wait_until_sent()["skipped"] == 0
    assert database.query("SELECT speed FROM readings") == [(1,), (3,), (5,), (0,), (2,), (4,)]
