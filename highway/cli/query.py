"""`highway query`: SQL over the logs of a data directory, with or without a running broker."""

from __future__ import annotations

import base64
import json
import math
from collections import deque
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from highway.broker.descriptions import UNDESCRIBED, Description, entry_of
from highway.broker.extensions.replay_requests import From
from highway.cli.admin_socket import check_topic_filter
from highway.cli.cluster_copy import readable_directory
from highway.cli.config_search import broker_options
from highway.cli.data_directory import offsets_between, selected_messages, view_of, warn_of_missing_offsets
from highway.cli.exits import CommandError, Exit
from highway.cli.export import field_option, time_field_option
from highway.cli.output import json_option, table, wants_json
from highway.cli.positions import POSITION, parse_position
from highway.cli.terminal import print_data, say
from highway.config.last_run import descriptions_of
from highway.config.units import parse_size
from highway.exporting.csv_text import encode_rows
from highway.extras import install_command
from highway.readings.decoding import Column
from highway.readings.selection import Part, Period, Selection, searched
from highway.readings.values import to_text
from highway.storage.log.reader import Lost

if TYPE_CHECKING:
    from highway.exporting.sql import Result

MAX_TABLE_ROWS = 10_000  # a table is held in memory, to align its columns
# The columns are found in so many messages of all logs together, at the start and at the end of the range.
_SAMPLE_MESSAGES = 2000
_MIN_SAMPLE_MESSAGES = 10  # of a log
_LOOK_BACK = (1, 16, 256)  # for the last messages on some topics: offsets to search for each wanted message
_MIN_MEMORY_BYTES = 32 * 1024 * 1024


class _Logs:
    """The selected messages of a data directory."""

    def __init__(
        self,
        data_dir: Path,
        names: tuple[str, ...],
        topic: str | None,
        start: From,
        until: From,
        time_field: str | None,
    ) -> None:
        readable = readable_directory(data_dir, data_dir, dict.fromkeys(names, 0) or None)
        logs = view_of(click.get_current_context().with_resource(readable), names).logs
        configured = descriptions_of(data_dir)
        self._logs = {name: logs[name] for name in names or sorted(logs)}
        warn_of_missing_offsets(self._logs.values(), start, until)
        self.descriptions = {
            name: configured.get(entry_of(name), UNDESCRIBED).timed_by(time_field) for name in self._logs
        }
        # A log that is named counts whole, as in an export. Otherwise alarms would mix with the readings of sensors.
        self._topic = topic = topic or (None if names else "#")
        self._period = Period.between(start, until)
        self.has_period = self._period != Period()
        self._offsets = {
            name: offsets_between(log, *searched(start, until, self.descriptions[name].time_field), topic)
            for name, log in self._logs.items()
        }
        self.lost: dict[tuple[str, int], Lost] = {}  # by log and first offset

    def read(self) -> Iterator[Part]:
        """Yield all messages."""
        for name, offsets in self._offsets.items():
            yield from self._read(name, offsets, self._period)

    def sample(self) -> Iterator[tuple[Description, bytes]]:
        """Yield the first payloads of each log, and its last ones, which have the fields of today's firmware."""
        filled = {name: offsets for name, offsets in self._offsets.items() if offsets}
        count = max(_MIN_SAMPLE_MESSAGES, _SAMPLE_MESSAGES // max(1, len(filled)))
        has_readings = False
        for name, offsets in filled.items():
            taken = 0
            for payload in islice(self._payloads(name, offsets, self._period), count):
                has_readings = True
                taken += 1
                yield payload
            if taken == count:  # otherwise those were all
                yield from self._last_payloads(name, offsets, count)
        if not has_readings:  # a statement that names a field should find no rows, and not fail
            count = max(_MIN_SAMPLE_MESSAGES, _SAMPLE_MESSAGES // max(1, len(self._logs)))
            for name, log in self._logs.items():
                yield from self._last_payloads(name, range(log.state.log_start, log.end), count)

    def _last_payloads(self, name: str, offsets: range, count: int) -> Iterator[tuple[Description, bytes]]:
        """Yield at most `count` payloads from near the end. Look further back if other topics fill the end."""
        for factor in _LOOK_BACK:
            window = offsets[-count * factor :]
            parts = self._read(name, window, Period())
            last = deque(chain.from_iterable(part.messages.offsets for part in parts), maxlen=count)
            if last:  # read again, because the payloads may be too large to keep
                yield from self._payloads(name, range(last[0], last[-1] + 1), Period())
            if last or window == offsets:
                return

    def _payloads(self, name: str, offsets: range, period: Period) -> Iterator[tuple[Description, bytes]]:
        parts = self._read(name, offsets, period)
        return ((part.description, payload) for part in parts for payload in part.messages.payloads)

    def _read(self, name: str, offsets: range, period: Period) -> Iterator[Part]:
        def lose(lost: Lost) -> None:
            self.lost[name, lost.from_offset] = lost

        log, description = self._logs[name], self.descriptions[name]
        selection = Selection((self._topic or "").encode(), offsets, period, description, log.calendar.wall_ms)
        for messages in selected_messages(log, selection, lose):
            yield Part(name, description, messages)


def _parse_memory(_context: click.Context, _option: click.Parameter, text: str) -> int:
    try:
        return max(parse_size(text), _MIN_MEMORY_BYTES)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command()
@click.argument("statement", metavar="SQL")
@click.option(
    "--topic", metavar="FILTER", help="Only messages whose topic matches.  [default: #; with --log, also $ topics]"
)
@click.option("--from", "start", type=POSITION, default="earliest", help="First reading.")
@click.option("--until", type=POSITION, default="latest", help="End, exclusive.")
@click.option("--log", "names", metavar="LOG", multiple=True, help="Only this log. May be repeated.")
@field_option
@time_field_option
@click.option("--format", "form", type=click.Choice(["table", "csv", "json"]), default="table", help="Output.")
@click.option(
    "--memory", metavar="SIZE", default="256MiB", callback=_parse_memory, help="For DuckDB; then it uses files."
)
@broker_options
@json_option
def query(
    statement: str,
    *,
    topic: str | None,
    start: str,
    until: str,
    names: tuple[str, ...],
    columns: list[Column],
    time_field: str | None,
    form: str,
    memory: int,
    data_dir: Path,
) -> int:
    """Run SQL over the stored messages, in the dialect of DuckDB.

    The table `readings` has a row for each reading: time (UTC), topic, payload, commit_time, log, log_offset, qos,
    retain, and a column for each field in the topic entries, and in the first and last payloads.
    A bare number is in the column `value`.
    `describe readings` lists them, and --field adds another. --topic, --from and --until are faster than WHERE.

    The command only reads the data directory, so a broker may be running. It doesn't see messages that are still in
    the broker's memory. For a node of a cluster, it first copies the logs to a temporary folder.

    Exit code 5 when something couldn't be read; the result lacks those messages.
    """
    try:
        from highway.exporting import columns as table_columns, sql  # noqa: PLC0415  optional, and slow to import
    except ImportError as error:
        raise CommandError(f"queries need duckdb and pyarrow: {install_command('query')} ({error})") from error
    if not statement.strip().encode():
        raise click.UsageError("the statement is empty; try: describe readings")
    if topic is not None:
        check_topic_filter(topic)
    logs = _Logs(data_dir, names, topic, parse_position(start), parse_position(until), time_field)
    try:
        with sql.run_query(statement, logs, columns, memory) as result:
            if result.names:
                _PRINTERS["json" if wants_json() else form](result)
            warnings = result.take_warnings()
    except table_columns.SqlError as error:
        raise CommandError(str(error), Exit.USAGE) from error
    for warning in warnings:
        say(f"highway: {warning}", err=True)
    for (name, first), lost in logs.lost.items():
        say(f"highway: log {name}: offsets {first}..{lost.to_offset - 1} can't be read: {lost.error}", err=True)
    return Exit.DAMAGED if logs.lost else Exit.SUCCESS


def _plain(value: Any) -> Any:
    """Return a value of DuckDB as one that JSON has."""
    match value:
        case None | str() | int():
            return value
        case float():
            return value if math.isfinite(value) else None
        case datetime():
            return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        case Decimal():
            return int(value) if value == int(value) else float(value)
        case bytes():
            return base64.b64encode(value).decode()
        case list() | tuple():
            return list(map(_plain, value))
        case dict():
            return {str(key): _plain(item) for key, item in value.items()}
    return str(value)


def _distinct(names: list[str]) -> list[str]:
    """Return the names of columns as keys: a statement can give two columns the same name."""
    keys: list[str] = []
    for name in names:
        key = name
        while key in keys:
            key += "_"
        keys.append(key)
    return keys


def _print_csv(result: Result) -> None:
    print_data(encode_rows([result.names]), end=b"")
    for rows in result.batches:
        print_data(encode_rows(map(_plain, row) for row in rows), end=b"")


def _print_json(result: Result) -> None:
    keys = _distinct(result.names)
    for rows in result.batches:
        print_data("\n".join(json.dumps(dict(zip(keys, map(_plain, row), strict=True))) for row in rows))


def _print_table(result: Result) -> None:
    keys, rows = _distinct(result.names), chain.from_iterable(result.batches)
    shown = [
        {key: to_text(_plain(value)) or "" for key, value in zip(keys, row, strict=True)}
        for row in islice(rows, MAX_TABLE_ROWS)
    ]
    for line in table(shown):
        say(line)
    if not shown:
        say("no rows", err=True)
    elif next(rows, None) is not None:
        say(f"highway: these are the first {MAX_TABLE_ROWS:,} rows; --format csv prints all", err=True)


_PRINTERS = {"table": _print_table, "csv": _print_csv, "json": _print_json}
