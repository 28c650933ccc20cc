"""The steps of `highway import readings`: check the file, compare it with stored readings, and send the new rows."""

import base64
import hashlib
import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import groupby, takewhile
from operator import itemgetter
from pathlib import Path

from highway.broker.extensions.replay_requests import From, FromKind
from highway.cli.clients.admin_socket import ask, holding, listed
from highway.cli.commands.query.source import Request, SelectedReadings
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.output import Row, print_object, progress, remark, size, wants_json
from highway.cli.console.terminal import say
from highway.cli.steps.import_preview import preview_lines, preview_of, preview_of_removal
from highway.clock import SystemClock
from highway.config.files.text_files import is_special_file, why_unreadable
from highway.descriptions import Description
from highway.foundations.log_lines import counted
from highway.importing.readings.checked_file import CheckedFile, topics_in
from highway.importing.readings.formats import open_table
from highway.importing.readings.options import Options, TargetEntry
from highway.importing.readings.plan import ImportPlan, compared_period
from highway.importing.readings.removal import Removal
from highway.importing.readings.spool import Spool
from highway.importing.readings.table import Advance, UnusableFileError
from highway.importing.readings.time_columns import time_names_of
from highway.readings.imports import FILE_ID_BYTES
from highway.readings.selection import Period

# Target size of an import request; one record may exceed it. The broker accepts 1 MiB, but does no other work while it
# appends a request's records.
_REQUEST_BYTES = 128 * 1024
_RUN_AGAIN = "run it again: the same command completes it, and stores nothing twice"


def period_between(start: From, until: From) -> Period:
    """Return the period of --from and --until. Raises CommandError unless they are times."""
    if start.kind not in (FromKind.EARLIEST, FromKind.TIME) or until.kind not in (FromKind.TIME, FromKind.LATEST):
        raise CommandError("a file has no offsets: write --from and --until as times, such as 2024-03-13", Exit.USAGE)
    return Period.between(start, until)


def import_readings(path: Path, options: Options, data_dir: Path, *, applies: bool) -> None:
    """Print a preview of a file's import, and store its readings if `applies` is set. Raises CommandError."""
    with _explained_errors(path, applies=applies), closing(Spool()) as spool, ExitStack() as locks:
        file_id = _file_id(path, options)
        file = _check(path, options, data_dir, spool)
        has_lock = locks.enter_context(_one_at_a_time(data_dir)) if applies else lambda: False
        plan = ImportPlan(file, file_id, spool)
        _compare(plan, file, data_dir)
        _check_space(plan, file, data_dir)
        preview = preview_of(file, plan, spool)
        _show(preview)
        if applies:
            with progress("storing  ", plan.bytes_by_log.total()) as advance:
                _send(spool.records(), data_dir, has_lock, advance)
    print_object(preview | {"applied": applies}, [f"imported {counted(plan.new, 'reading')}"] if applies else [])
    if not applies:
        remark("nothing was stored; add --apply to import")


def remove_readings(path: Path, options: Options, data_dir: Path, *, applies: bool) -> None:
    """Print the readings imported from a file, and remove them if `applies` is set. Raises CommandError."""
    with _explained_errors(path, applies=applies), ExitStack() as locks:
        file_id = _file_id(path, options)
        has_lock = locks.enter_context(_one_at_a_time(data_dir)) if applies else lambda: False
        topics = (
            {options.topic} if options.topic else topics_in(open_table(path, options, options.time_columns), options)
        )
        request = Request((), (_filter_for(list(topics)),), From(FromKind.EARLIEST), From(FromKind.LATEST), None)
        stored = SelectedReadings(data_dir, request)
        removal = Removal(file_id, topics, stored.all_imported())
        _warn_of_damage(stored)
        if not removal.readings:
            what = f"nothing to remove: no readings of {path} are stored in {listed(topics)}"
            hint = "--remove needs the unchanged file, and the same --from, --until and --where as the import"
            raise CommandError(f"{what}; {hint}", Exit.NOT_FOUND)
        preview = preview_of_removal(removal, options)
        _show(preview)
        if applies:
            _send(removal.records(), data_dir, has_lock, lambda _: None)
    print_object(preview | {"applied": applies}, [f"removed {counted(removal.readings, 'reading')}"] if applies else [])
    if not applies:
        remark("nothing was removed; add --apply to remove these readings")


def _show(preview: Row) -> None:
    for line in () if wants_json() else preview_lines(preview):
        say(line)


@contextmanager
def _explained_errors(path: Path, *, applies: bool) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        if not applies:
            raise
        raise CommandError(f"the change was interrupted; {_RUN_AGAIN}") from None
    except UnusableFileError as error:
        place = path if error.line is None else f"{path}, line {error.line}"
        raise CommandError(f"{place}: {error}; nothing was stored", Exit.USAGE) from error
    except sqlite3.OperationalError as error:
        hint = "set TMPDIR to a directory with free space for five times the file as CSV"
        raise CommandError(f"the rows can't be sorted in a temporary file: {error}; {hint}") from error


@contextmanager
def _one_at_a_time(data_dir: Path) -> Iterator[Callable[[], bool]]:
    """Wait for other imports, and keep them waiting. Yield a function that returns whether they still wait."""
    with ExitStack() as lock:
        try:
            has_lock = lock.enter_context(holding(data_dir, "imports/lock", waits=False))
        except CommandError as error:
            if error.exit_code != Exit.REFUSED:
                raise
            remark("waiting for another import to end")
            has_lock = lock.enter_context(holding(data_dir, "imports/lock", waits=True))
        yield has_lock


def _file_id(path: Path, options: Options) -> bytes:
    """Return the id under which the selected rows of a file are stored. Raises CommandError."""
    if is_special_file(path):
        raise UnusableFileError("it is not a regular file", "save the readings to a file first")
    try:
        file = path.open("rb")
    except OSError as error:
        code = Exit.NOT_FOUND if isinstance(error, FileNotFoundError) else Exit.REFUSED
        raise CommandError(why_unreadable(path, error), code) from error
    with file:
        digest = hashlib.file_digest(file, "sha256")
    # The id includes the period, so that replacing one period of a file leaves its other periods alone.
    digest.update(b"%d %d" % options.period)
    if options.conditions:  # without --where, the id must equal the one that earlier releases stored
        conditions = sorted((column.casefold().split(), value) for column, value in options.conditions)
        digest.update(json.dumps(conditions).encode())
    return digest.digest()[:FILE_ID_BYTES]


def _target_of(data_dir: Path, topic: str) -> TargetEntry:
    try:
        found = ask(data_dir, "GET", "imports/target", topic=topic, space="false")
    except CommandError as error:
        if error.exit_code not in (Exit.NOT_FOUND, Exit.REFUSED):
            raise
        raise UnusableFileError(error.message) from error
    if corrected := found.get("with_corrections"):
        return TargetEntry(found["log"], Description.from_stored(corrected))
    return TargetEntry(found["log"], Description.from_json(found["description"]))


def _check(path: Path, options: Options, data_dir: Path, spool: Spool) -> CheckedFile:
    time_names = list(options.time_columns)
    if options.topic is not None:
        time_names += time_names_of(_target_of(data_dir, options.topic).description)
    table = open_table(path, options, time_names)
    file = CheckedFile(table, options, partial(_target_of, data_dir), SystemClock().now_ms())
    with progress("checking ", table.size) as advance:
        file.read(spool, advance)
    return file


def _compare(plan: ImportPlan, file: CheckedFile, data_dir: Path) -> None:
    topic_filter = _filter_for([sensor.topic for sensor in file.sensors.values()])
    start, until = (From(FromKind.TIME, time_ms) for time_ms in compared_period(file.period))
    with progress("comparing", file.readings) as advance:
        stored = SelectedReadings(data_dir, Request((), (topic_filter,), start, until, None))
        plan.compare_with(stored.read_for_import())
        plan.make_records(advance)
    _warn_of_damage(stored)


def _warn_of_damage(stored: SelectedReadings) -> None:
    for warning in [*stored.warnings(), *stored.faults.values()]:
        say(f"highway: {warning}", err=True)


def _filter_for(topics: list[str]) -> str:
    """Return a topic filter that matches all these topics."""
    if len(topics) == 1:
        return topics[0]
    levels = zip(*(topic.split("/") for topic in topics), strict=False)
    common = takewhile(lambda names: len(set(names)) == 1, levels)
    return "/".join([*(names[0] for names in common), "#"])


def _check_space(plan: ImportPlan, file: CheckedFile, data_dir: Path) -> None:
    """Raise CommandError if the import would exceed a history's size limit.

    The limit deletes what was stored first, so the imported old readings would displace recent ones.
    """
    # Ask once for each log, because the broker measures all histories for an answer.
    topic_by_log = {sensor.layout.target.log: sensor.topic for sensor in file.sensors.values()}
    for log, topic in topic_by_log.items():
        needed = plan.bytes_by_log[log]
        free = ask(data_dir, "GET", "imports/target", topic=topic)["free_bytes"]
        if free is not None and needed > free:
            what = f"the readings take {size(needed)}, but the history of log {log} has only {size(free)} left"
            hint = "raise its history_bytes, or storage.max_bytes"
            raise CommandError(f"{what}: {hint}; nothing was stored", Exit.REFUSED)


def _send(
    records: Iterable[tuple[str, str, bytes]], data_dir: Path, has_lock: Callable[[], bool], advance: Advance
) -> None:
    for log, body, byte_count in _requests(records):
        if not has_lock():  # since the comparison, another import may have stored the same rows
            raise CommandError(f"the broker has stopped or restarted\nthe change may be incomplete; {_RUN_AGAIN}")
        try:
            ask(data_dir, "POST", "imports", body=body, log=log)
        except CommandError as error:
            text = f"{error.message}\nthe change may be incomplete; {_RUN_AGAIN}"
            raise CommandError(text, Exit(error.exit_code)) from error
        advance(byte_count)


def _requests(all_records: Iterable[tuple[str, str, bytes]]) -> Iterator[tuple[str, list[tuple[str, str]], int]]:
    """Split records into API requests. Yield (log, [(topic, Base64 payload)], unencoded size in bytes)."""
    for log, of_log in groupby(all_records, key=itemgetter(0)):
        records: list[tuple[str, str]] = []
        byte_count = 0
        for _, topic, payload in of_log:
            if byte_count >= _REQUEST_BYTES:
                yield log, records, byte_count
                records = []
                byte_count = 0
            records.append((topic, base64.b64encode(payload).decode()))
            byte_count += len(topic) + len(payload)
        yield log, records, byte_count
