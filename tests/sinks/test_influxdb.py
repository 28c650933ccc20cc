"""Sinks to a real InfluxDB."""

import asyncio
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.policy import SendFailure
from highway.sinks.influxdb import InfluxdbTarget
from highway.sinks.rows import Row
from highway.sinks.sink import RefusedError, TargetError
from tests.bridge.campaign import publish_readings
from tests.harness.databases import Influxdb
from tests.harness.timing import PATIENCE_S
from tests.sinks.conftest import Sinking

pytestmark = pytest.mark.slow

COLUMNS = {
    "speed": {"type": "float"},
    "gear": {"type": "integer"},
    "on": {"type": "boolean"},
    "note": {"type": "text"},
    "site": {"type": "text"},
}


@pytest.fixture(scope="module")
def database() -> Iterator[Influxdb]:
    with Influxdb() as database:
        yield database


@pytest.fixture
def target(database: Influxdb) -> dict[str, Any]:
    """Settings for a sink to an empty database."""
    database.query("DROP DATABASE plant")
    database.query("CREATE DATABASE plant")
    return {"influxdb": {"url": database.url, "tags": ["site"]}, "columns": COLUMNS}


def test_a_message_that_is_written_again_is_there_once(
    new_sink: Callable[..., Sinking], database: Influxdb, target: dict[str, Any]
):
    """Many messages of a topic have the same commit time. Kill the database and the broker while they are written."""
    count = 5000
    sink = new_sink(**target)
    load = (sink.process.port, count, 1, b'{"speed": %d}')
    publisher = threading.Thread(target=publish_readings, args=load, daemon=True)
    publisher.start()
    chance = random.Random(0)
    for process in (database, sink.process, database, sink.process):
        time.sleep(chance.uniform(0, 0.5))
        process.restart()
    publisher.join(PATIENCE_S)
    assert not publisher.is_alive()
    sink.wait_until_sent()
    (found,) = database.query('SELECT count(speed), count(distinct(speed)) FROM "plant"')
    assert found[1:] == [count, count]


async def write(url, payload, time_ms=1_790_000_000_000, **settings):
    await write_rows(url, [Row("plant", (0, 1, time_ms, b"a", b"", payload), [])], **settings)


async def write_rows(url, rows, **settings):
    target = InfluxdbTarget(SinkSection(topics=["#"], influxdb={"url": url, **settings}))
    await target.connect()
    try:
        await target.write(rows)
    finally:
        await target.close()


def test_a_binary_payload_is_kept_whatever_precision_the_url_names(database, target):
    asyncio.run(write(database.url + "&precision=s", b"\x08\x96\xff"))
    assert [row[1] for row in database.query('SELECT payload_bytes FROM "plant"')] == ["CJb/"]


@pytest.mark.parametrize("length", [1, 10_000])
def test_a_malformed_point_is_explained_without_its_payload(database, target, length):
    payload = b"it's a 'secret': secret " * length
    with pytest.raises(RefusedError) as refusal:
        asyncio.run(write(database.url, payload, time_ms=10**13))  # nanosecond timestamps end in 2262
    assert refusal.value.failure is SendFailure.UNFIT
    assert "unable to parse '...': " in str(refusal.value)
    assert "out of range" in str(refusal.value)
    assert "secret" not in str(refusal.value)


def test_a_url_without_a_database_creates_no_dead_letter(database):
    with pytest.raises(TargetError, match=r"400.*database is required"):
        asyncio.run(write(database.url.partition("?")[0], b"1"))


@pytest.mark.parametrize(
    ("path", "token", "expected"),
    [
        ("/write", "anna:p:ß", "Basic YW5uYTpwOsOf"),  # InfluxDB before 1.8 knows no other form of a password
        ("/write", "abc==", "Token abc=="),
        ("/api/v2/write", "anna:secret", "Token anna:secret"),
        ("/api/v2/write", "abc==", "Token abc=="),
        ("/api/v3/write_lp", "abc==", "Bearer abc=="),
    ],
)
def test_the_login_has_the_form_that_the_api_of_the_url_accepts(tmp_path, path, token, expected):
    file = tmp_path / "token"
    file.write_text(token + "\n", encoding="utf-8")
    file.chmod(0o600)
    logins = []

    async def answer(request):
        logins.append(request.headers["Authorization"])
        return web.Response(status=204)

    async def run():
        async with RawTestServer(answer) as server:
            await write(str(server.make_url(path)), b"1", token={"file": str(file)})

    asyncio.run(run())
    assert logins == [expected]


@pytest.mark.parametrize("status", [200, 202, 302, 307])
def test_only_204_is_a_success(status):
    async def answer(request):
        return web.Response(status=204 if request.path == "/login" else status, headers={"Location": "/login"})

    async def run():
        async with RawTestServer(answer) as server:
            await write(str(server.make_url("/write")), b"1")

    with pytest.raises(TargetError, match=f"the answer is {status}") as caught:
        asyncio.run(run())
    assert ("a redirect to http://127.0.0.1:" in str(caught.value)) is (status > 300)


def row_with_topic(topic, log="plant"):
    return Row(log, (0, 1, 1_790_000_000_000, topic.encode(), b"", b"1"), [])


def test_influxdb_1_gets_tabs_and_backslashes_in_tags_unchanged(database, target):
    topics = ["a\tb", r"a\b", r"a\\b", r"a\ b", r"a\,b", r"a\=b"]
    asyncio.run(write_rows(database.url, [row_with_topic(topic) for topic in topics]))
    assert sorted(row[2] for row in database.query('SELECT payload, topic FROM "plant"')) == sorted(topics)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a b,c", r"a\ b\,c"),
        (r"a\b", r"a\\b"),
        (r"a\\b", r"a\\\\b"),
        (r"a\ b\,c", r"a\\\ b\\\,c"),
        ("a\tb", r"a\ b"),
        ("a\\\tb", "a\\\tb"),
        ("a\\\\\t\tb", "a\\\\\\\t\\ b"),
        ("a\\", "a/"),
    ],
)
def test_names_are_escaped_for_the_parser_of_influxdb_3(name, expected):
    lines = []

    async def answer(request):
        lines.append(await request.text())
        return web.Response(status=204)

    async def run():
        async with RawTestServer(answer) as server:
            await write_rows(str(server.make_url("/api/v3/write_lp")), [row_with_topic(name, log=name)])

    asyncio.run(run())
    assert lines == [f'{expected},topic={expected} payload="1" 1790000000000000000\n']


def test_old_points_become_dead_letters_together_and_written_by_a_retry(new_sink, database, target):
    database.query("CREATE RETENTION POLICY week ON plant DURATION 7d REPLICATION 1 DEFAULT")
    sink = new_sink(**target, time_field="t")
    sink.command("pause", "up")
    now_ms = int(time.time() * 1000)
    sink.publish("plant/a", *({"gear": n, "t": now_ms - (10 * 86_400_000 if n % 50 else 0)} for n in range(200)))
    sink.command("resume", "up")
    status = sink.wait_until_sent()
    assert (status["acknowledged"], status["set_aside"]) == (4, 196)
    assert [row[1] for row in database.query('SELECT gear FROM "plant"')] == [0, 50, 100, 150]
    database.query("ALTER RETENTION POLICY week ON plant DURATION 30d")
    sink.command("retry", "up")
    assert sink.wait_until_sent()["set_aside"] == 0
    assert len(database.query('SELECT gear FROM "plant"')) == 200
    sink.process.stop()  # so that all of its lines have been read
    assert len(sink.process.lines("set aside")) == 1


def test_points_have_fields_and_tags(new_sink: Callable[..., Sinking], database: Influxdb, target: dict[str, Any]):
    sink = new_sink(**target)
    note = 'a "quoted", \\ text\nof two lines'
    sink.publish("plant/a b,c=d", {"speed": 82.5, "gear": 4, "on": True, "note": note, "site": "no 7, east\\"})
    sink.wait_until_sent()
    (found,) = database.query('SELECT speed, gear, "on", note, site, topic FROM "plant"')
    assert found[1:] == [82.5, 4, True, note, "no 7, east/", "plant/a b,c=d"]


def test_messages_that_influxdb_can_not_store_are_counted(
    new_sink: Callable[..., Sinking], database: Influxdb, target: dict[str, Any]
):
    sink = new_sink(**target)
    sink.publish("plant/a", {"gear": 1}, b"no JSON", {"site": "east"}, {"gear": 2})
    status = sink.wait_until_sent()
    assert (status["unconverted"], status["skipped"]) == (2, 0)
    # The measurement has the field `gear` as an integer now, so it refuses floats.
    sink.reload(columns={"gear": {"type": "float"}}, influxdb={"url": database.url})
    sink.publish("plant/a", {"gear": 3})
    assert "field type conflict" in sink.wait_for(lambda status: status["error"])["error"]
    sink.reload(columns={"gear": {"type": "integer"}})
    sink.wait_until_sent()
    assert [row[1] for row in database.query('SELECT gear FROM "plant"')] == [1, 2, 3]
