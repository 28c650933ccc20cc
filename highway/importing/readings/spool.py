"""Hold the readings of an import on disk, so that a file of any size and order needs little memory.

The spool is a temporary SQLite database. SQLite sorts on disk, and the file is unnamed, so a crash leaves nothing
behind.
"""

import marshal
import sqlite3
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

from highway.readings.selection import Period

_SCHEMA = """
    pragma journal_mode = off;
    create table file (line integer primary key, sensor, time, content);
    create table stored (sensor, time, content, is_published);
    create table records (log, topic, payload);
"""


class Moment(NamedTuple):
    """The parsed payloads that one sensor has for one time."""

    sensor: int
    time_ms: int
    lines: list[int]
    in_file: list[Any]  # the payload of each line in `lines`
    stored: list[Any]
    published: list[Any]  # the part of `stored` that wasn't imported


class Spool:
    """The rows of a file, the stored readings to compare them with, and the records to send. Raises sqlite3.Error."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)

    def close(self) -> None:
        self._database.close()

    def add_rows(self, rows: Iterable[tuple[int, int, int, Any]]) -> None:
        """Add (line, sensor, time in ms, parsed payload) for rows of the file."""
        packed = ((line, sensor, time_ms, marshal.dumps(content)) for line, sensor, time_ms, content in rows)
        self._database.executemany("insert into file values (?, ?, ?, ?)", packed)

    def set_time(self, line: int, time_ms: int) -> None:
        self._database.execute("update file set time = ? where line = ?", (time_ms, line))

    def keep_only(self, period: Period) -> int:
        """Delete the rows outside a period, and return their number."""
        bounds = period.from_ms, period.until_ms - 1
        return self._database.execute("delete from file where time not between ? and ?", bounds).rowcount

    def extents(self) -> Iterator[tuple[int, int, Period]]:
        """Yield (sensor, row count, time span of the rows) for each sensor."""
        statement = "select sensor, count(*), min(time), max(time) from file group by sensor"
        for sensor, count, first_ms, last_ms in self._database.execute(statement):
            yield sensor, count, Period(first_ms, last_ms + 1)

    def first_rows(self, count: int) -> list[tuple[int, int, Any]]:
        """Return (sensor, time in ms, parsed payload) for the first `count` rows."""
        rows = self._database.execute("select sensor, time, content from file order by line limit ?", (count,))
        return [(sensor, time_ms, _unpacked(content)) for sensor, time_ms, content in rows]

    def contents(self) -> Iterator[tuple[int, Any]]:
        """Yield (sensor, parsed payload) for each row of the file."""
        for sensor, content in self._database.execute("select sensor, content from file"):
            yield sensor, _unpacked(content)

    def add_stored(self, readings: Iterable[tuple[int, int, Any]], *, is_published: bool) -> None:
        """Add (sensor, time in ms, parsed payload) for readings that the broker has."""
        packed = ((sensor, time_ms, marshal.dumps(content), is_published) for sensor, time_ms, content in readings)
        self._database.executemany("insert into stored values (?, ?, ?, ?)", packed)

    def moments(self) -> Iterator[Moment]:
        """Yield a `Moment` for each sensor and time that has a row or a stored reading, sorted by sensor and time."""
        rows = self._database.execute(
            "select sensor, time, line, content, 0 from file"
            " union all select sensor, time, null, content, is_published from stored order by 1, 2, 3"
        )
        for (sensor, time_ms), group in groupby(rows, key=itemgetter(0, 1)):
            moment = Moment(sensor, time_ms, [], [], [], [])
            for _, _, line, packed, is_published in group:
                content = _unpacked(packed)
                if line is None:
                    moment.stored.append(content)
                else:
                    moment.lines.append(line)
                    moment.in_file.append(content)
                if is_published:
                    moment.published.append(content)
            yield moment

    def add_record(self, log: str, topic: str, payload: bytes) -> None:
        self._database.execute("insert into records values (?, ?, ?)", (log, topic, payload))

    def records(self) -> Iterator[tuple[str, str, bytes]]:
        """Yield (log of messages, topic, payload) in the order of `add_record`."""
        return self._database.execute("select log, topic, payload from records order by rowid")


def _unpacked(content: bytes) -> Any:
    return marshal.loads(content)  # noqa: S302  this process wrote it, to a file that no other can open
