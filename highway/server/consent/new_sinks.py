"""Warn that a new sink won't get the readings that exist only in a history, and print the query that saves them."""

import re
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from highway.broker.core import Core
from highway.broker.history_logs import history_log_of
from highway.config.forwarders.sinks import SinkSection
from highway.config.last_run import targets_of
from highway.errors import OffsetError, StorageError
from highway.forwarding.renames import stored_memory
from highway.history.running import read_coverage
from highway.mqtt.topics import matches
from highway.readings.imports import is_import
from highway.storage import Log, RecordBatch
from highway.storage_access.callbacks import result_of

from .advice import Answer
from .forwarders import Edit


async def missed_histories(core: Core, edit: Edit, answer: Answer) -> list[str]:
    """Return a warning for each new sink that would begin with the oldest reading, but can't."""
    settings, warnings = edit.settings, []
    logs = [log for name, log in core.storage.logs.items() if history_log_of(name) in core.storage.logs]
    former_targets = {edit.targets_before.get(name) for name in edit.removed}
    for name, target in targets_of(settings).items():
        sink = settings.file.sinks[name]
        is_renamed = target in former_targets or name in dict(answer.renames).values()
        is_new = name not in edit.before and not is_renamed and stored_memory(core, name) is None
        if not is_new or sink.start != "earliest" or not (sink.columns or sink.kind.inherits_columns):
            continue
        filters = frozenset(map(str.encode, sink.topics))
        if any([await _has_own_readings(core, log, filters) for log in logs]):
            advice = f"to load them into its target yourself, save them now: {_query(name, sink, settings.data_dir)}"
            warnings.append(f"sinks.{name}: gets no readings that only the history has; {advice}")
    return warnings


async def _has_own_readings(core: Core, log: Log, filters: frozenset[bytes]) -> bool:
    """Return whether a log's history may have matching readings that were imported, or whose messages are deleted."""
    history = core.storage.logs[history_log_of(log.name)]
    offset = history.log_start_offset
    try:
        without_messages = (await read_coverage(core, log)).preferring_messages()
        while offset < history.high_watermark:
            load = partial(history.load, offset, topics=filters)
            cached = history.read(offset)
            batch: RecordBatch = await result_of(load) if cached is None else cached
            records = batch.columns()
            for place, topic, payload in zip(records.offsets, records.topics, records.payloads, strict=True):
                is_own = is_import(payload) or without_messages.counts(place, topic)
                if is_own and any(matches(one, topic) for one in filters):
                    return True
            offset = batch.end_offset
    except StorageError as error:
        return not isinstance(error, OffsetError)
    return False


def _query(name: str, sink: SinkSection, data_dir: Path) -> str:
    """Return the command that writes the missed rows, with the sink's columns, to a CSV file."""
    words = ["highway", "query", "--data-dir", str(data_dir.absolute()), "-o", f"past-{name}.csv"]
    selected, condition = ["time", "topic"], "log_offset is null"
    for column_name, column in sink.columns.items():
        words += ["--field", f"{column_name}={column.field or column_name}:{column.kind}"]
        selected.append(f'"{column_name}"')
    if sink.has_payload:
        words += ["--field", "whole_reading=.:text"]
        selected.append("whole_reading as payload")
    if len(sink.topics) == 1:
        words += ["--topic", *sink.topics]
    else:  # one command for each filter would repeat the topics that match two
        condition += f" and topic similar to '{_pattern(sink.topics).replace("'", "''")}'"
    return shlex.join([*words, f"select {', '.join(selected)} from readings where {condition}"])  # noqa: S608


def _pattern(filters: Sequence[str]) -> str:
    escaped = "|".join(map(re.escape, filters))
    return escaped.replace(r"\+", "[^/]*").replace(r"/\#", "(/.*)?").replace(r"\#", ".*")
