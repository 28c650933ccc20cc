"""Reads mosquitto.sqlite3, the database of the SQLite plugin of mosquitto 2.1, in version 1 of its schema.

A column of SQLite can hold a value of any type, so each one is checked. Like the plugin, the reader skips rows whose
session or message is gone.
"""

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from highway.config.files.text_files import is_special_file
from highway.errors import CorruptionError, HighwayError, MqttError, StorageError
from highway.foundations.log_lines import printable
from highway.importing.mosquitto.database import (
    MAX_ITEM_BYTES,
    Database,
    StoredMessage,
    StoredSession,
    checked_text,
    require,
)
from highway.mqtt import PropertyId
from highway.mqtt.wire import encode_binary

_MAGIC = b"SQLite format 3\0"
_TEXT_PROPERTIES = {"content-type": PropertyId.CONTENT_TYPE, "response-topic": PropertyId.RESPONSE_TOPIC}
# Names are cast to bytes, because SQLite stores a topic such as `42` as a number in a column of type STRING.
_MESSAGES = (
    "store_id, expiry_time, CAST(topic AS BLOB), payload, payloadlen, CAST(source_id AS BLOB), qos, retain, "
    "CAST(properties AS BLOB)"
)
_SESSIONS = (
    "CAST(client_id AS BLOB), CAST(username AS BLOB), listener_port, session_expiry_interval, session_expiry_time"
)
_SUBSCRIPTIONS = "CAST(client_id AS BLOB), CAST(topic AS BLOB), subscription_options, subscription_identifier"
_QUEUES = "CAST(client_id AS BLOB), store_id, mid, qos, state, retain, dup, direction"
_U32, _U64 = 2**32, 2**64  # moduli that turn SQLite's signed integers back into unsigned values


class DamagedTableError(CorruptionError):
    """An SQLite database is damaged. The message names a table and a row instead of a byte position."""

    def __init__(self, path: str, place: str, reason: str) -> None:
        super().__init__(path, 0, reason)
        StorageError.__init__(self, printable(f"{path}: {place}: {reason}"), "restore the file from a backup")


def read_sqlite_database(path: Path) -> Database:
    """Read mosquitto.sqlite3. Raises CorruptionError, OSError, or HighwayError for an unsupported schema."""
    journal = Path(f"{path}-wal")
    if is_special_file(path) or is_special_file(journal):
        raise HighwayError(f"{path} can't be read: it is not a regular file")
    with path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            raise CorruptionError(str(path), 0, "this is not a database of SQLite")
    is_final = not journal.exists() or not journal.stat().st_size
    with _opened(path, None if is_final else journal) as connection:
        reader = _Reader(connection, Database(is_final=is_final))
        try:
            return reader.read(path)
        except (sqlite3.Error, ValueError, MqttError) as error:
            raise DamagedTableError(str(path), reader.place, str(error)) from error


@contextmanager
def _opened(path: Path, journal: Path | None) -> Iterator[sqlite3.Connection]:
    """Open a database without writing to its folder.

    If there is a write-ahead log (`journal`), a temporary copy is opened, because SQLite needs write access to read it.
    """
    with TemporaryDirectory() as folder:
        address = f"{path.absolute().as_uri()}?immutable=1"
        if journal is not None:
            copy = shutil.copyfile(path, Path(folder, "copy"))
            shutil.copyfile(journal, f"{copy}-wal")
            address = copy.as_uri()
        try:
            connection = sqlite3.connect(address, uri=True)
        except sqlite3.Error as error:
            raise HighwayError(f"{path} can't be read: {error}") from error
        with closing(connection):
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_ITEM_BYTES)
            yield connection


def _numbers(*values: Any) -> list[int]:
    require(all(isinstance(value, int | None) for value in values), "a number is expected")
    return [value or 0 for value in values]


def _properties(written: bytes | None) -> bytes:
    """Convert the plugin's JSON list of properties to MQTT's wire format."""
    try:
        return b"".join(map(_property, json.loads(written or b"[]")))
    except TypeError, KeyError, AttributeError, OverflowError, RecursionError, ValueError, MqttError:
        raise ValueError("a message has invalid properties") from None


def _property(item: dict[str, Any]) -> bytes:
    name = item["identifier"]
    if name == "message-expiry-interval":
        return b""  # the expiry is read from the column `expiry_time` instead
    if name == "payload-format-indicator":
        return bytes([PropertyId.PAYLOAD_FORMAT_INDICATOR, item["value"]])
    if name == "correlation-data":
        return bytes([PropertyId.CORRELATION_DATA]) + encode_binary(bytes.fromhex(item["value"]))
    value = encode_binary(item["value"].encode())
    if name == "user-property":
        return bytes([PropertyId.USER_PROPERTY]) + encode_binary(item["name"].encode()) + value
    return bytes([_TEXT_PROPERTIES[name]]) + value


class _Reader:
    """Reads one database. `place` names the current row."""

    def __init__(self, connection: sqlite3.Connection, found: Database) -> None:
        self.place = "its schema"
        self._connection = connection
        self._found = found
        self._messages: dict[int, StoredMessage] = {}

    def read(self, path: Path) -> Database:
        found = self._found
        self._connection.execute("PRAGMA trusted_schema = OFF")
        self._check_tables()
        (verdict,) = self._connection.execute("PRAGMA integrity_check(1)").fetchone()
        require(verdict == "ok", f"SQLite finds damage: {verdict}")
        versions = [row[1] for row in self._rows("version_info", "component, major") if row[0] == "database_schema"]
        if versions != [1]:
            raise HighwayError(f"{path} doesn't have version 1 of the plugin's schema, which Highway reads")
        self._read_messages()
        self._read_sessions()
        used = self._read_queues()
        for topic, store_id in self._rows("retains", "CAST(topic AS BLOB), store_id"):
            if (message := self._messages.get(store_id)) is not None:
                require(message.topic == topic, "a retained message has another topic")
                found.add_retained(message)
                used.add(store_id)
        found.unused_messages = len(self._messages) - len(used)
        # The table `wills` exists only since schema version 1.1.
        if self._connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'wills'").fetchone():
            found.wills = sum(1 for _ in self._rows("wills", "1"))
        return found

    def _check_tables(self) -> None:
        """Refuse views, triggers, virtual tables and generated columns, which could take unbounded time and memory."""
        for name, kind, page in self._connection.execute("SELECT name, type, rootpage FROM sqlite_master").fetchall():
            require(kind in ("table", "index") and page, "it has a view, a trigger or a virtual table")
            hidden = self._connection.execute("SELECT 1 FROM pragma_table_xinfo(?) WHERE hidden", [name])
            require(hidden.fetchone() is None, "it has a generated column")

    def _rows(self, table: str, columns: str) -> Iterator[list[Any]]:
        self.place = f"table {table}"
        query = f"SELECT rowid, {columns} FROM {table} ORDER BY rowid"  # noqa: S608  both are constants
        for number, *values in self._connection.execute(query):
            self.place = f"table {table}, row {number}"
            yield values

    def _read_messages(self) -> None:
        for store_id, expiry, topic, payload, size, publisher, qos, retain, properties in self._rows(
            "base_msgs", _MESSAGES
        ):
            number, expires_at_s, payload_bytes, level, flag = _numbers(store_id, expiry, size, qos, retain)
            require(
                isinstance(payload, bytes | None) and len(payload or b"") == payload_bytes,
                "a payload has a wrong length",
            )
            require(number not in self._messages, "two messages have the same id")
            name, sender = checked_text(topic or b""), checked_text(publisher or b"").decode()
            message = StoredMessage(
                number % _U64, name, payload or b"", level, bool(flag), _properties(properties), expires_at_s, sender
            )
            self._messages[number] = message.checked()

    def _read_sessions(self) -> None:
        for client_id, user, *numbers in self._rows("clients", _SESSIONS):
            port, expiry_s, expires_at_s = _numbers(*numbers)
            name, user_name = checked_text(client_id or b"").decode(), checked_text(user or b"").decode()
            self._found.add_session(StoredSession(name, user_name or None, port, expiry_s % _U32, expires_at_s))
        for client_id, topic_filter, *numbers in self._rows("subscriptions", _SUBSCRIPTIONS):
            options, identifier = _numbers(*numbers)
            name = checked_text(client_id or b"").decode()
            self._found.add_subscription(name, topic_filter or b"", options & 0x03, options, identifier)

    def _read_queues(self) -> set[int]:
        """Add the queued messages to their sessions, and return the ids of those messages."""
        used = set()
        for client_id, *numbers in self._rows("client_msgs", _QUEUES):
            store_id, packet_id, qos, state, retain, dup, direction = _numbers(*numbers)
            session = self._found.sessions.get(checked_text(client_id or b"").decode())
            if session is not None and store_id in self._messages:
                message = self._messages[store_id]
                session.add(message, packet_id, qos, state, direction, retain=bool(retain), dup=bool(dup))
                used.add(store_id)
        return used
