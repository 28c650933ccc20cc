"""The output of the commands: JSON, tables, numbers, times and progress."""

import json
import logging
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click

from highway.cli.console.terminal import say
from highway.foundations.log_lines import printable

Row = dict[str, Any]

_JSON = "highway.json"  # the key under which click's `Context.meta` stores the --json flag
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"))
_NUMERIC = re.compile(r"$|-|(?!\d+\.\d+\.)[0-9]")  # an IPv4 address also starts with a digit

# The print functions read --json from the click context, so commands need no parameter for it.
json_option = click.option(
    "--json",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: context.meta.update({_JSON: value}),
    help="Print JSON: one object, or one per line.",
)


def wants_json() -> bool:
    """Return whether the command was called with --json."""
    return bool(click.get_current_context().meta.get(_JSON))


def print_object(found: Row, lines: Iterable[str]) -> None:
    """Print `found` as JSON if --json was given, and the human-readable `lines` otherwise."""
    for line in [json.dumps(found)] if wants_json() else lines:
        say(line)


def remark(text: str) -> None:
    """Print a note to standard error, unless --json was given."""
    if not wants_json():
        say(text, err=True)


def print_objects(found: Sequence[Row], row: Callable[[Row], dict[str, str]], empty: str = "nothing to list") -> None:
    """Print objects as JSON Lines or as a table. `row` converts an object to {column header: cell}."""
    if not found:
        remark(empty)
    for line in map(json.dumps, found) if wants_json() else table([row(item) for item in found]):
        say(line)


def table(rows: Sequence[dict[str, str]]) -> Iterator[str]:
    """Yield the lines of a table with the keys of the rows as headers. Columns of numbers are aligned to the right."""
    if not rows:
        return
    columns = {header: [printable(row[header]) for row in rows] for header in rows[0]}
    right = {header for header, cells in columns.items() if all(map(_NUMERIC.match, cells))}
    padded = []
    for header, cells in columns.items():
        width = max(map(len, (header, *cells)))
        padded.append([cell.rjust(width) if header in right else cell.ljust(width) for cell in (header, *cells)])
    for line in zip(*padded, strict=True):
        yield "  ".join(line).rstrip()


def number(value: int) -> str:
    """Format a number with thousands separators, as in `1,234`."""
    return f"{value:,}"


def size(value: float) -> str:
    """Format a number of bytes, as in `640 B`, `12.5 KiB` or `3.0 GiB`."""
    if value < 1024:
        return f"{value:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        value /= 1024
        if value < 1024:
            return f"{value:.1f} {unit}"
    return f"{value / 1024:.1f} TiB"


def span(seconds: float) -> str:
    """Format a duration, as in `0.4 s`, `12 s`, `3 min`, `5 h` or `2 d`."""
    for length, unit in _UNITS:
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.1f} s"


def age(time_ms: int | None) -> str:
    """Return how long ago `time_ms` was, or "-" for None."""
    return "-" if time_ms is None else span(max(0.0, time.time() - time_ms / 1000))


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        say(f"highway: {record.getMessage()}", err=True)


@contextmanager
def reporting_nats_outages() -> Iterator[None]:
    """Print why a command that writes to a cluster waits. The engine waits for its NATS servers without a time limit."""
    handler = _Warnings(logging.WARNING)
    loggers = [logging.getLogger(f"highway.jetstream.{name}") for name in ("connection", "engine")]
    for logger in loggers:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeHandler(handler)


@contextmanager
def progress(what: str, total: int, *, hidden: bool = False) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal, unless `hidden`. Yields a function that advances it."""
    # Escape the label, because a log's name may contain a topic that a client chose.
    stream, label = sys.stderr, printable(what)
    with click.progressbar(length=total, label=label, file=stream, hidden=hidden or not stream.isatty()) as bar:
        yield bar.update
