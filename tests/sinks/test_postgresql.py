"""Sinks to a real PostgreSQL."""

import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.bridge.campaign import publish_readings
from tests.bridge.conftest import TOPICS, restore_in_place, save
from tests.harness.broker_process import wait_until
from tests.harness.databases import Pgbouncer, Postgresql
from tests.harness.timing import PATIENCE_S
from tests.sinks.conftest import Sinking

pytestmark = pytest.mark.slow

COLUMNS = {"speed": {"type": "float"}, "gear": {"type": "integer"}}
TABLE = "time timestamptz, topic text, log text, log_offset bigint, speed real, gear bigint"


@pytest.fixture(scope="module")
def database() -> Iterator[Postgresql]:
    with Postgresql() as database:
        yield database


@pytest.fixture
def target(database: Postgresql) -> dict[str, Any]:
    """Settings for a sink to an empty database."""
    database.query("DROP TABLE IF EXISTS readings, highway_positions")
    settings = {"url": database.url, "password": {"file": str(database.password)}, "table": "readings"}
    return {"postgresql": settings, "columns": COLUMNS}


def test_each_reading_is_there_exactly_once_although_both_are_killed(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    """Publish readings, and kill the database and the broker again and again."""
    count = 10_000
    sink = new_sink(**target)
    load = (sink.process.port, count, 50, b'{"speed": %d}')
    publisher = threading.Thread(target=publish_readings, args=load, daemon=True)
    publisher.start()
    chance = random.Random(0)
    for _ in range(3):
        for process in (database, sink.process):
            time.sleep(chance.uniform(0, 0.5))
            process.restart()
    publisher.join(PATIENCE_S)
    assert not publisher.is_alive()
    sink.wait_until_sent()
    found = database.query("SELECT count(*), count(DISTINCT speed), min(speed), max(speed) FROM readings")
    assert found == [(count, count, 0, count - 1)]


def test_messages_wait_while_timescaledb_is_restoring(new_sink, database, target):
    """A session keeps the setting that its database had at the login, so the sink must also connect again."""
    database.query("ALTER DATABASE postgres SET timescaledb.restoring = 'on'")
    try:
        sink = new_sink(**target)
        sink.publish("plant/a", {"speed": 1})
        status = sink.wait_for(lambda status: status["error"] or status["acknowledged"])
        assert "timescaledb_post_restore()" in (status["error"] or "")
        assert database.query("SELECT to_regclass('readings'), to_regclass('highway_positions')") == [(None, None)]
    finally:
        database.query("ALTER DATABASE postgres RESET timescaledb.restoring")
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings") == [(1,)]


def test_messages_wait_in_a_pooled_session_that_is_restoring(new_sink, database, target):
    with Pgbouncer(database) as pooler:
        target["postgresql"]["url"] = pooler.url
        sink = new_sink(**target)
        sink.publish("plant/a", {"speed": 1})
        sink.wait_until_sent()
        database.query("ALTER DATABASE postgres SET timescaledb.restoring = 'on'")
        try:
            pooler.query("SET timescaledb.restoring = 'on'")  # as if the pooler had opened a new session
            sink.publish("plant/a", {"speed": 2})
            status = sink.wait_for(lambda status: status["error"] or status["acknowledged"] == 2)
            assert "timescaledb.restoring" in (status["error"] or "")
            assert database.query("SELECT speed FROM readings") == [(1,)]
        finally:
            database.query("ALTER DATABASE postgres RESET timescaledb.restoring")
        sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings ORDER BY 1") == [(1,), (2,)]


def test_columns_have_the_values_of_the_payload(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    sink = new_sink(**target, payload=True)
    text = 'tab\t, line\n, \\N and "quotes"'
    sink.publish("plant/a", {"speed": 82.5, "gear": 4, "note": text}, {"speed": "fast", "gear": 4.0}, b"\0\xff", text)
    sink.wait_until_sent()
    found = database.query(
        "SELECT topic, log, log_offset, speed, gear, payload, payload_bytes FROM readings ORDER BY 3"
    )
    place = ("plant/a", "plant")
    assert found == [
        (*place, 0, 82.5, 4, json.dumps({"speed": 82.5, "gear": 4, "note": text}), None),
        (*place, 1, None, 4, '{"speed": "fast", "gear": 4.0}', None),
        (*place, 2, None, None, None, b"\0\xff"),
        (*place, 3, None, None, json.dumps(text), None),
    ]
    ((age,),) = database.query("SELECT extract(epoch FROM now() - min(time)) FROM readings")
    assert 0 <= age < 60


def test_a_refused_message_is_a_dead_letter_and_stops_no_other(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    database.query(
        "CREATE TABLE readings (time timestamptz, topic text, log text, log_offset bigint,"
        " speed real CHECK (speed < 300), gear smallint)"
    )
    sink = new_sink(**target)
    sink.publish("plant/a", {"speed": 1, "gear": 1})
    sink.wait_until_sent()
    sink.publish("plant/a", {"speed": 999, "gear": 1})
    (named,) = sink.wait_until_sent()["set_aside_offsets"]
    assert 'violates check constraint "readings_speed_check"' in named["reason"]
    assert (named["from"], named["to"]) == (1, 1)
    sink.publish("plant/a", {"speed": 2, "gear": 70_000}, *({"speed": number, "gear": 1} for number in range(3, 50)))
    assert sink.wait_until_sent()["skipped"] == 2
    assert database.query("SELECT speed FROM readings ORDER BY log_offset") == [(1,), *((n,) for n in range(3, 50))]
    sink.process.wait_for_line("message set aside: offset 2: .* is out of range for type smallint")
    assert not sink.process.lines("70000")  # log lines have no payloads


def test_a_table_that_refuses_everything_loses_nothing(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    sink = new_sink(**target)
    sink.publish("plant/a", {"speed": 0})
    sink.wait_until_sent()
    database.query("ALTER TABLE readings ADD CHECK (speed < 1)")
    sink.publish("plant/a", *({"speed": number} for number in range(1, 200)))
    sink.publish("plant/a", {"speed": -1})
    sink.wait_until_sent()
    sink.process.restart()  # before or after it has stored its dead letters
    assert sink.wait_until_sent()["set_aside"] == 199
    database.query("ALTER TABLE readings DROP CONSTRAINT readings_speed_check")
    sink.command("retry", "up")
    sink.wait_until_sent()
    sink.process.restart()
    assert sink.wait_until_sent()["set_aside"] == 0
    assert database.query("SELECT count(*), count(DISTINCT speed) FROM readings") == [(201, 201)]


def test_a_topic_waits_for_its_missing_partition_while_the_others_are_written(new_sink, database, target):
    database.query(f"CREATE TABLE readings ({TABLE}) PARTITION BY LIST (topic)")
    database.query("CREATE TABLE a PARTITION OF readings FOR VALUES IN ('plant/a')")
    sink = new_sink(**target)
    for number in range(6):
        sink.publish("plant/a" if number % 2 else "plant/b", {"speed": number})
    status = sink.wait_for(lambda status: status["waiting"] == status["lag_records"] == 3)
    assert status["error"].startswith("messages on 'plant/b' wait: no partition")
    assert database.query("SELECT speed FROM readings") == [(1,), (3,), (5,)]
    sink.process.restart()
    sink.wait_for(lambda status: status["waiting_topics"])
    database.query("CREATE TABLE b PARTITION OF readings FOR VALUES IN ('plant/b')")
    assert sink.wait_until_sent()["skipped"] == 0
    assert database.query("SELECT speed FROM readings ORDER BY speed") == [(number,) for number in range(6)]


def test_the_sink_follows_a_restore_of_the_database_and_a_seek(new_sink, database, target):
    sink = new_sink(**target)
    sink.publish("plant/a", {"speed": 0})
    sink.wait_until_sent()
    database.query("CREATE TABLE saved AS SELECT * FROM highway_positions")
    sink.process.stop()
    sink.process.start()
    sink.publish("plant/a", {"speed": 1}, {"speed": 2})
    sink.wait_until_sent()
    sink.process.stop()
    database.query("DELETE FROM readings WHERE speed > 0")
    database.query("TRUNCATE highway_positions")
    database.query("INSERT INTO highway_positions SELECT * FROM saved")
    sink.process.start()
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings ORDER BY speed") == [(0,), (1,), (2,)]
    database.query("TRUNCATE readings")
    sink.command("seek", "up", "--to", "earliest")
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings ORDER BY speed") == [(0,), (1,), (2,)]


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("speed float8", 'run: ALTER TABLE "readings" ADD COLUMN "gear" bigint'),
        ("speed integer, gear integer", "column speed has the type integer, and double precision is needed"),
        ("speed float8, gear integer, site text NOT NULL", "column site needs a value, and is not in `columns`"),
    ],
)
def test_a_table_that_does_not_fit_is_explained(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any], columns: str, expected: str
):
    database.query(f"CREATE TABLE readings (time timestamptz, topic text, log text, log_offset bigint, {columns})")
    sink = new_sink(**target)
    assert expected in sink.wait_for(lambda status: status["error"])["error"]


@pytest.mark.sampled
@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize(
    ("change", "undo", "expected"),
    [
        ("ADD site text NOT NULL", "ALTER site SET DEFAULT 'north'", "column site needs a value"),
        ("ALTER speed TYPE integer", "ALTER speed TYPE real", "column speed has the type integer"),
    ],
)
def test_messages_wait_if_the_table_is_altered_while_the_sink_is_connected(
    new_sink, database, target, change, undo, expected, count
):
    sink = new_sink(**target)
    sink.wait_until_connected()
    database.query(f"ALTER TABLE readings {change}")
    sink.publish("plant/a", *[{"speed": 0.5}] * count)
    status = sink.wait_for(lambda status: status["error"] or status["set_aside"])
    assert (status["set_aside"], expected in status["error"]) == (0, True)
    database.query(f"ALTER TABLE readings {undo}")
    sink.wait_until_sent()
    assert database.query("SELECT count(*) FROM readings") == [(count,)]


def test_a_reload_keeps_the_position(new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]):
    sink = new_sink(**target)
    sink.publish("plant/a", {"speed": 1})
    sink.wait_until_sent()
    sink.reload(postgresql={**target["postgresql"], "table": "public.readings"}, columns={"speed": {"type": "float"}})
    sink.publish("plant/a", {"speed": 2, "gear": 1})
    sink.wait_until_sent()
    assert database.query("SELECT speed, gear FROM readings ORDER BY log_offset") == [(1, None), (2, None)]


def test_deleted_messages_are_counted_as_lost(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    sizes = {"flush_bytes": "16KiB", "segment_bytes": "64KiB", "retention_bytes": "128KiB", "compression": "none"}
    storage = {"reaper_interval": "100ms", "checkpoint_interval": "100ms"}
    sink = new_sink({"topics": [{**TOPICS[0], **sizes}], "storage": storage}, **target)
    sink.command("pause", "up")
    sink.wait_for(lambda status: status["state"] == "paused" and status["logs"])
    sink.publish("plant/a", *({"speed": number, "more": 16_000 * "x"} for number in range(60)))
    sink.wait_for(lambda status: status["lag_records"] < 30)
    sink.command("resume", "up")
    lost = sink.wait_until_sent()["lost"]
    assert lost > 30
    assert database.query("SELECT count(*), min(speed) FROM readings") == [(60 - lost, lost)]


def test_the_broker_stops_although_the_database_does_not_answer(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    sink = new_sink(**target)
    sink.publish("plant/a", {"speed": 1})
    sink.wait_until_sent()
    database.stop_answering()
    try:
        sink.publish("plant/a", {"speed": 2})
        time.sleep(1.5)  # the sink writes once a second
        assert sink.process.stop() == 0
    finally:
        database.restart()
    sink.process.start()
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings ORDER BY log_offset") == [(1,), (2,)]


def test_a_message_without_a_required_value_is_a_dead_letter_until_its_column_is_corrected(new_sink, database, target):
    sink = new_sink(**target | {"columns": {"speed": {"type": "float", "required": True}}})
    sink.publish("plant/a", {"speed": 0}, {"kmh": 1}, {"kmh": 2}, b"no JSON", {"speed": 4})
    assert sink.wait_until_sent()["skipped"] == 3
    sink.process.restart()
    named = {"log": "plant", "from": 1, "to": 3, "reason": "a required value is missing"}
    assert sink.wait_until_sent()["set_aside_offsets"] == [named]
    sink.reload(columns={"speed": {"type": "float", "required": True, "field": "kmh"}})
    sink.command("retry", "up")
    assert sink.wait_until_sent()["set_aside_offsets"] == [named | {"from": 3}]
    assert database.query("SELECT speed FROM readings ORDER BY speed") == [(0,), (1,), (2,), (4,)]


def test_a_retry_after_a_restore_does_not_repeat_what_a_seek_has_written(new_sink, database, target):
    sink = new_sink(**target | {"columns": {"speed": {"type": "float", "required": True}}})
    sink.publish("plant/a", {"gear": 1})
    sink.wait_until_sent()
    saved = save(sink.process)
    sink.reload(columns={"speed": {"type": "float"}})
    sink.command("seek", "up", "--to", "earliest")
    assert sink.wait_until_sent()["set_aside"] == 0
    restore_in_place(sink.process, saved)
    assert sink.command("retry", "up") == "sending 1 message again\n"
    sink.wait_until_sent()
    assert database.query("SELECT log_offset FROM readings") == [(0,)]


def back_up(database):
    for table in ("readings", "highway_positions"):
        database.query(f"DROP TABLE IF EXISTS saved_{table}")
        database.query(f"CREATE TABLE saved_{table} AS SELECT * FROM {table}")


def restore(database):
    """Go back to the backup in one transaction, while the sink may be connected."""
    tables = ("readings", "highway_positions")
    steps = "".join(f"DELETE FROM {table}; INSERT INTO {table} SELECT * FROM saved_{table};" for table in tables)
    database.query(f"DO 'BEGIN {steps} END'")


def speeds(database):
    return [speed for (speed,) in database.query("SELECT speed FROM readings ORDER BY speed")]


def test_a_running_sink_repairs_a_restore_from_before_a_new_log_and_before_a_retry(new_sink, database, target):
    database.query(f"CREATE TABLE readings ({TABLE}, CONSTRAINT slow CHECK (speed <> 1))")
    topics = [{**TOPICS[0], "per_topic": True}]
    sink = new_sink({"topics": topics}, **target | {"columns": {"speed": {"type": "float", "required": True}}})
    sink.publish("plant/old", {"speed": 0}, {"speed": 1}, {"kmh": 2})
    sink.wait_for(lambda status: status["set_aside"] == 2 and not status["lag_records"])
    back_up(database)
    database.query("ALTER TABLE readings DROP CONSTRAINT slow")
    sink.publish("plant/new", {"speed": 3})
    sink.command("retry", "up")
    wait_until(lambda: speeds(database) == [0, 1, 3], every=0.1)
    sink.sink["columns"] = {"speed": {"type": "float", "field": "kmh", "required": True}}
    sink.process.write_config({"topics": topics, "sinks": {"up": sink.sink}})
    sink.command("reload", group=())
    sink.publish("plant/newer", {"kmh": 4})
    sink.command("retry", "up")
    wait_until(lambda: speeds(database) == [0, 1, 2, 3, 4], every=0.1)
    restore(database)
    sink.wait_for(lambda status: status["set_aside"] == 2 and not status["lag_records"])  # 1 and 3 have no `kmh`
    assert speeds(database) == [0, 2, 4]


def test_the_sink_leaves_no_setting_to_other_users_of_pgbouncer(new_sink, database, target):
    settings = "SELECT name, setting FROM pg_settings ORDER BY 1"
    with Pgbouncer(database) as pool:
        before = pool.query(settings)
        sink = new_sink(**target | {"postgresql": target["postgresql"] | {"url": pool.url}})
        sink.publish("plant/a", {"speed": 1})
        sink.wait_until_sent()
        assert (set(pool.query(settings)) - set(before), speeds(database)) == (set(), [1])


def test_a_table_that_is_slower_than_its_time_limits_gets_smaller_batches_and_more_time(new_sink, database, target):
    database.query(f"CREATE TABLE readings ({TABLE})")
    database.query(
        "CREATE OR REPLACE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " IF (SELECT count(*) FROM added) > 20 THEN RAISE query_canceled; END IF;"
        " PERFORM pg_sleep(0.25) FROM added WHERE speed = 0; RETURN NULL; END $$"
    )
    database.query(
        "CREATE TRIGGER slow AFTER INSERT ON readings REFERENCING NEW TABLE AS added EXECUTE PROCEDURE slow()"
    )
    sink = new_sink(**target, timeout="100ms")
    sink.publish("plant/a", *({"speed": number} for number in range(100)))
    assert sink.wait_until_sent()["skipped"] == 0
    assert speeds(database) == list(range(100))
    sink.process.wait_for_line("no progress for 0.1 s")


def test_the_readings_of_a_message_are_written_or_rejected_together(
    new_sink: Callable[..., Sinking], database: Postgresql, target: dict[str, Any]
):
    database.query(f"CREATE TABLE readings ({TABLE}, CONSTRAINT slow CHECK (speed < 100))")
    entry = {**TOPICS[0], "readings": ".", "fields": {"speed": {"path": "v"}}}
    sink = new_sink({"topics": [entry]}, postgresql=target["postgresql"], payload=False)
    sink.publish("plant/a", *([{"v": speed} for speed in speeds] for speeds in ((1, 2), (3, 400, 5), (6, 7))))
    wait_until(lambda: database.query("SELECT 1 FROM readings WHERE speed = 7"))
    assert database.query("SELECT log_offset, speed FROM readings ORDER BY 2") == [(0, 1), (0, 2), (2, 6), (2, 7)]
    database.query("ALTER TABLE readings DROP CONSTRAINT slow")
    sink.command("retry", "up")
    wait_until(lambda: database.query("SELECT 1 FROM readings WHERE speed = 400"))
    assert database.query("SELECT count(*), count(DISTINCT speed) FROM readings") == [(7, 7)]
