"""The database of the SQLite plugin. The tests write it themselves, because Debian's mosquitto has no such plugin."""

import json
import os
import random
import shutil
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from highway.errors import CorruptionError, HighwayError
from highway.importing.mosquitto.sqlite_database import read_sqlite_database
from tests.harness.depth import seeds
from tests.harness.raw_client5 import RawClient5
from tests.importing.installation import Installation

PROPERTIES = [
    {"identifier": "payload-format-indicator", "value": 1},
    {"identifier": "correlation-data", "value": "00FF"},
    {"identifier": "content-type", "value": "text/plain"},
    {"identifier": "user-property", "name": "unit", "value": "°C"},
]
# The columns that are read, and the rows. With STRING, SQLite stores the topic 42 as a number.
TABLES = {
    "version_info (component TEXT, major INTEGER, minor INTEGER)": [("database_schema", 1, 1)],
    "base_msgs (store_id INT64 PRIMARY KEY, expiry_time INT64, topic STRING, payload BLOB, source_id STRING, "
    "payloadlen INTEGER, qos INTEGER, retain INTEGER, properties STRING)": [
        (2**63 - 1, 0, "a/1", b"first", "7", 5, 1, 0, json.dumps(PROPERTIES)),
        (-(2**63), 0, "a/2", None, None, 0, 2, 0, None),
        (3, 0, "42", b"kept", "writer", 4, 0, 1, None),
    ],
    "retains (topic STRING PRIMARY KEY, store_id INT64)": [("42", 3), ("gone", 4)],
    "clients (client_id TEXT PRIMARY KEY, username TEXT, session_expiry_time INT64, listener_port INT, "
    "session_expiry_interval INT)": [("reader", None, 0, 1883, -1)],
    "subscriptions (client_id TEXT, topic TEXT, subscription_options INTEGER, subscription_identifier INTEGER)": [
        ("reader", "a/#", 2 | 0x04, 7)
    ],
    "client_msgs (client_id TEXT, store_id INT64, dup INTEGER, direction INTEGER, mid INTEGER, qos INTEGER, "
    "retain INTEGER, state INTEGER)": [
        ("reader", 2**63 - 1, 0, 1, 1, 1, 0, 11),
        ("reader", -(2**63), 0, 1, 2, 2, 0, 11),
        ("gone", 3, 0, 1, 1, 1, 0, 11),
    ],
    "wills (client_id TEXT PRIMARY KEY)": [("reader",)],
}


def connect(path):
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA synchronous = OFF")
    return closing(connection)


@pytest.fixture
def site(tmp_path):
    site = Installation(tmp_path, "allow_anonymous true\nplugin /usr/lib/mosquitto_persist_sqlite.so")
    site.database = site.folder / "mosquitto.sqlite3"
    with connect(site.database) as database:
        database.executescript("PRAGMA page_size = 512; PRAGMA journal_mode = WAL")
        for table, rows in TABLES.items():
            database.execute(f"CREATE TABLE {table}")
            database.executemany(f"INSERT INTO {table.split()[0]} VALUES ({','.join('?' * len(rows[0]))})", rows)
    return site


@pytest.mark.slow
def test_a_session_gets_its_queue_and_the_files_are_only_read(site):
    before = site.files()
    assert site.run_import() == (1, 1, 1, 2)
    assert site.files() == before
    assert [note for note in site.report.notes if "1 will" in note or "OUT OF DATE" in note] == [
        f"{site.database}: left out: 1 will that mosquitto hasn't published yet"
    ]
    with site.highway():
        reader = RawClient5.connected(site.port, "reader", clean_start=False, session_expiry_interval=60)
        first, second = reader.messages(2)
        reader.subscribe(("42", 0))
        assert reader.message().payload == b"kept"
    assert [(one.topic, one.payload, one.qos, one.identifiers) for one in (first, second)] == [
        ("a/1", b"first", 1, [7]),
        ("a/2", b"", 2, [7]),
    ]
    found = [first.all(name) for name in ("correlation_data", "content_type", "user_property")]
    assert found == [[b"\0\xff"], ["text/plain"], [("unit", "°C")]]


def test_the_journal_of_a_running_mosquitto_is_read_too(site):
    with connect(site.database) as database:
        database.execute("INSERT INTO clients VALUES ('late', 'anna', 0, 1883, 60)")
        before = site.files()
        found = read_sqlite_database(site.database)
        assert site.files() == before
    assert (found.sessions["late"].user, found.is_final) == ("anna", False)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("UPDATE base_msgs SET payloadlen = 9 WHERE rowid = 3", "table base_msgs, row 3: a payload has a wrong length"),
        ("UPDATE base_msgs SET properties = '[1]'", "row 1: a message has invalid properties"),
        ("UPDATE client_msgs SET qos = 'one'", "table client_msgs, row 1: a number is expected"),
        ("UPDATE version_info SET major = 2", "doesn't have version 1"),
        ("DROP TABLE retains", "table retains: no such table"),
        (
            "DROP TABLE wills; CREATE VIEW wills AS WITH RECURSIVE n(rowid) AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT * FROM n",
            "it has a view",
        ),
    ],
)
def test_a_wrong_database_is_refused_with_the_place(site, change, expected):
    with connect(site.database) as database:
        database.executescript(change)
    with pytest.raises(HighwayError, match=expected):
        site.run_import()
    assert not site.target.exists()


def test_a_cut_file_is_damaged(site):
    for length in reversed(range(0, site.database.stat().st_size, 256)):
        os.truncate(site.database, length)
        with pytest.raises(CorruptionError):
            read_sqlite_database(site.database)


def damage_bytes(chance, path):
    data = bytearray(path.read_bytes())
    used = [at for at, byte in enumerate(data) if byte]
    for at in chance.sample(used, chance.randint(1, 3)):
        data[at] = chance.choice([0, 0xFF, chance.randrange(256)])
    path.write_bytes(data)


def damage_values(chance, path):
    texts = [
        "",
        "a/#/b",
        "$SYS/a",
        "$share/a/b",
        "x" * 70_000,
        "[" * 5000,
        '[{"identifier": "user-property", "value": 1}]',
    ]
    values = [None, -1, 0, 1, 3, 65_536, 2**63 - 1, -(2**63), 1.5, b"\xff\0", *texts]
    with connect(path) as database:
        for _ in range(chance.randint(1, 2)):
            name, columns = chance.choice(list(TABLES)).split(" (")
            column = chance.choice(columns.split(", ")).split()[0]
            change = f"UPDATE OR IGNORE {name} SET {column} = ? WHERE rowid = 1"
            database.execute(change, [chance.choice(values)])


@pytest.mark.slow
@pytest.mark.parametrize("damage", [damage_bytes, damage_values])
def test_random_damage_gives_an_import_or_an_error_of_highway(site, damage):
    outcomes, whole = Counter(), site.database.read_bytes()
    for seed in seeds(200):
        site.database.write_bytes(whole)
        damage(random.Random(seed), site.database)
        try:
            read_sqlite_database(site.database)
            outcomes["read"] += 1
            if outcomes["read"] % 20 == 0:  # storing takes most of the time
                site.run_import()
                shutil.rmtree(site.target)
        except HighwayError:
            outcomes["refused"] += 1
    assert min(outcomes["refused"], outcomes["read"]) > 0
