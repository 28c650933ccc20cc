"""`highway query`: SQL over the logs of a data directory, with or without a running broker."""

from __future__ import annotations

import base64
import json
import math
from datetime import datetime
from decimal import Decimal
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from highway.cli.admin_socket import check_topic_filter
from highway.cli.config_search import broker_options
from highway.cli.exits import CommandError, Exit
from highway.cli.export import field_option, time_field_option
from highway.cli.output import json_option, table, wants_json
from highway.cli.positions import POSITION, parse_position
from highway.cli.query_source import Request, SelectedReadings
from highway.cli.terminal import print_data, say
from highway.config.units import parse_size
from highway.exporting.csv_text import encode_rows
from highway.extras import install_command
from highway.readings.decoding import Column
from highway.readings.values import to_text

if TYPE_CHECKING:
    from highway.exporting.sql import Result

MAX_TABLE_ROWS = 10_000  # a table is held in memory, to align its columns
_MIN_MEMORY_BYTES = 32 * 1024 * 1024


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
@click.option("--format", "form", type=click.Choice(["table", "csv", "json"]), default="table", help="Output format.")
@click.option(
    "--memory",
    metavar="SIZE",
    default="256MiB",
    callback=_parse_memory,
    help="DuckDB's memory limit, above which it spills to disk.",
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
    retain, and a column for each field. Fields are discovered from the topic entries, the histories, and a sample of
    the oldest and newest payloads. A bare number is in the column `value`. `describe readings` lists the columns, and
    --field adds one. --topic, --from and --until are faster than WHERE.

    With `history` in a topic entry, the table also has the readings whose messages are deleted. These rows have only
    time, topic, log and their fields.

    The command only reads the data directory, so a broker may be running. Messages not yet written to the journal are
    omitted. In a cluster, the command reads from the NATS servers.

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
    request = Request(names, topic, parse_position(start), parse_position(until), time_field)
    readings = SelectedReadings(data_dir, request)
    try:
        with sql.run_query(statement, readings, columns, memory) as result:
            if result.names:
                _PRINTERS["json" if wants_json() else form](result)
            warnings = result.take_warnings()
    except table_columns.SqlError as error:
        raise CommandError(str(error), Exit.USAGE) from error
    for line in [*warnings, *readings.warnings(), *readings.faults.values()]:
        say(f"highway: {line}", err=True)
    return Exit.DAMAGED if readings.faults else Exit.SUCCESS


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
