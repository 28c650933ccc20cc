"""What `highway import readings` says about a file before it stores anything."""

import shlex
from collections.abc import Iterator
from datetime import UTC, tzinfo
from itertools import chain
from typing import Any

from highway.cli.clients.admin_socket import listed
from highway.cli.console.output import Row, table
from highway.descriptions import Description
from highway.foundations.log_lines import counted, moment_at, rfc3339
from highway.importing.readings.checked_file import CheckedFile, ImportedSensor, RowLayout
from highway.importing.readings.fields import Field
from highway.importing.readings.options import Options
from highway.importing.readings.plan import ImportPlan
from highway.importing.readings.removal import Removal
from highway.importing.readings.spool import Spool
from highway.importing.readings.table import quoted
from highway.readings.decoding import WHOLE, FieldReader, listed_fields
from highway.readings.selection import NO_END
from highway.readings.values import to_text
from highway.readings.variants import at, of_topic

_FIRST_ROWS = 5
_CELL_CHARS = 40
_ONLY_HISTORY = "Charts and queries read imported readings. Alarms, last values, subscribers, bridges and sinks don't."


def preview_of(file: CheckedFile, plan: ImportPlan, spool: Spool) -> Row:
    """Return the import preview in the form that --json prints."""
    layouts = file.layouts.values()
    first_rows = spool.first_rows(_FIRST_ROWS)
    notes = chain(
        *map(_notes_on_fields, layouts),
        _notes_on_rows(file, plan),
        _notes_on_stored(file, plan),
        _notes_on_published(plan),
    )
    return {
        "format": file.table.summary,
        "topics": [sensor.topic for sensor in file.sensors.values()],
        "selection": _selection(file.options),
        "time": "; ".join(dict.fromkeys(map(_how_times_are_read, layouts))),
        "fields": {field.column: field.name for layout in layouts for field in _with_values(layout)},
        "readings": file.readings,
        "new": plan.new,
        "skipped": file.readings - plan.new,
        "superseded": plan.superseded,
        "removed": 0,
        "first_ms": file.period.from_ms,
        "last_ms": file.period.until_ms - 1,
        "first_rows": [_row_of(file.sensors[sensor], time_ms, content) for sensor, time_ms, content in first_rows],
        "notes": list(dict.fromkeys(notes)),
    }


def preview_of_removal(removal: Removal, options: Options) -> Row:
    """Return the preview of --remove in the form that --json prints, with the same keys as `preview_of`."""
    part = removal.first_part
    assert part is not None
    first_rows = zip(part.run.times[:_FIRST_ROWS], part.run.contents(), strict=False)
    return {
        "format": "unchanged since its import",
        "topics": removal.topics,
        "selection": _selection(options),
        "time": "as stored",
        "fields": {name: name for name in sorted(removal.fields)},
        "readings": removal.readings,
        "new": 0,
        "skipped": 0,
        "superseded": 0,
        "removed": removal.readings,
        "first_ms": removal.first_ms,
        "last_ms": removal.last_ms,
        "first_rows": [
            _as_charted(part.topic.decode(), part.description, options.time_zone or UTC, *row) for row in first_rows
        ],
        "notes": [
            "published readings and those of other files stay",
            "if other files overlap this one or were replaced by it, import them again afterwards",
        ],
    }


def _selection(options: Options) -> str:
    """Return the flags that --remove needs to undo this import. An age such as `30d` becomes an absolute time."""
    flags = [f"--where {shlex.quote(f'{column}={value}')}" for column, value in options.conditions]
    if options.period.from_ms:
        flags.append(f"--from {_as_flag(options.period.from_ms)}")
    if options.period.until_ms != NO_END:
        flags.append(f"--until {_as_flag(options.period.until_ms)}")
    return " ".join(flags)


def _as_flag(time_ms: int) -> str:
    try:
        return rfc3339(time_ms)
    except OverflowError:  # after the year 9999
        return f"@{time_ms}"


def preview_lines(preview: Row) -> Iterator[str]:
    """Yield the preview as human-readable lines."""
    fields = (
        name if name == column else f"{'all' if name == WHOLE else name} from {quoted(column)}"
        for column, name in preview["fields"].items()
    )
    yield f"file      {preview['format']}"
    yield f"topics    {listed(preview['topics'])}"
    if preview["selection"]:
        yield f"rows      {preview['selection']}"
    yield f"time      {preview['time']}"
    yield f"period    {rfc3339(preview['first_ms'])} to {rfc3339(preview['last_ms'])}"
    yield f"fields    {', '.join(fields)}"
    if preview["removed"]:
        yield f"removes   {counted(preview['removed'], 'reading')}"
    else:
        yield f"readings  {preview['readings']:,}: {preview['new']:,} new, {preview['skipped']:,} already stored"
    if preview["superseded"]:
        yield f"replaces  {counted(preview['superseded'], 'reading')} of earlier imports"
    yield ""
    names = dict.fromkeys(name for row in preview["first_rows"] for name in row["values"])
    yield from table([_cells(row, list(names)) for row in preview["first_rows"]])
    yield ""
    yield from (f"note: {note}" for note in preview["notes"])
    yield _ONLY_HISTORY


def _cells(row: Row, names: list[str]) -> dict[str, str]:
    values = {name: (to_text(row["values"].get(name)) or "-")[:_CELL_CHARS] for name in names}
    return {"TIME": row["time"], "TOPIC": row["topic"], **values}


def _with_values(layout: RowLayout) -> list[Field]:
    return [field for field in layout.fields.by_column.values() if field and (field.charted or field.uncharted)]


def _how_times_are_read(layout: RowLayout) -> str:
    parts = [f"column {' and '.join(map(quoted, layout.time_columns))}", layout.timestamps.order]
    if layout.file_zone.is_used:
        parts.append(f"in {layout.file_zone.zone} (change it with --time-zone)")
    return ", ".join(filter(None, parts))


def _row_of(sensor: ImportedSensor, time_ms: int, content: Any) -> Row:
    return _as_charted(sensor.topic, sensor.layout.target.description, sensor.layout.file_zone.zone, time_ms, content)


def _as_charted(topic: str, description: Description, zone: tzinfo, time_ms: int, content: Any) -> Row:
    """Return a preview row with the values that charts and queries will show."""
    description = at(of_topic(description, topic.encode()), time_ms)
    names = [*(field.name for field in description.fields), *dict(listed_fields(content, description))]
    readers = {"value" if name == WHOLE else name: FieldReader(name, description) for name in names}
    return {
        "time": moment_at(time_ms, zone).isoformat(),
        "topic": topic,
        "values": {name: reader.convert(reader.find(content)) for name, reader in readers.items()},
    }


def _notes_on_fields(layout: RowLayout) -> Iterator[str]:
    fields = _with_values(layout)
    names = {field.name for field in fields}
    yield from _notes_on_texts(layout)
    if WHOLE in names:
        return
    if layout.fields.left_out:
        yield f"columns that are left out unless --field names them: {listed(layout.fields.left_out)}"
    description = layout.target.description
    keys = {field.key for field in fields}  # one key can fill several fields, such as the bits of a word
    lacking = {field.name for field in description.fields if keys.isdisjoint(field.paths)} - {description.time_field}
    if lacking and any(field.described is None for field in fields):
        yield f"the entry's fields {listed(list(map(str, lacking)))} get no values; map columns with --field NAME=COLUMN"
    for field in fields:
        if field.first_uncharted is not None and not field.is_text:
            line, value = field.first_uncharted
            what = f"{field.name} has text in {counted(field.uncharted, 'row')}, first {quoted(value)} in line {line}"
            yield f"{what}; it is stored, but charts leave it out"
        if field.first_numeric_text is not None and field.has_numbers:
            line, value = field.first_numeric_text
            rows = counted(field.numeric_texts, "row")
            what = f"{field.name} has text that looks like a number in {rows}, first {quoted(value)} in line {line}"
            yield f"{what}; it is stored as text, but charts read it as a number"


def _notes_on_texts(layout: RowLayout) -> Iterator[str]:
    texts = layout.fields.text_columns()
    for column, first in texts.items():
        yield f"column {quoted(column)} has {first}"
    if any(len(first.values) > 1 for first in texts.values()):
        yield "if such values tell sensors apart, import each into its own topic with --where COLUMN=VALUE"


def _notes_on_rows(file: CheckedFile, plan: ImportPlan) -> Iterator[str]:
    if plan.simultaneous:
        what = f"{counted(plan.simultaneous, 'row')} share a time but differ in their values"
        hint = "check --time-column, or select one sensor's rows with --where COLUMN=VALUE"
        yield f"{what}, first in line {plan.first_simultaneous_line}; {hint}"
    for layout in file.layouts.values():
        if label := layout.file_zone.overridden_label:
            yield f"the header says {quoted(label)}, but the times are read in {layout.file_zone.zone}; check --time-zone"
    if file.without_values:
        yield f"left out: {counted(file.without_values, 'row')} with a time but no value"
    if rejected := file.row_filter.rejected_rows:
        yield f"left out by --where: {counted(rejected, 'row')}; {file.row_filter.seen_values}"
    if file.outside_period:
        yield f"left out: {counted(file.outside_period, 'row')} outside --from and --until"
    if lines := [line for sensor in file.sensors.values() for line in sensor.hours.undecided]:
        yield f"the clocks repeated the hour of line {min(lines)}, but the file has it once; it is read as summer time"


def _notes_on_stored(file: CheckedFile, plan: ImportPlan) -> Iterator[str]:
    replaces = file.options.replaces
    lost = listed(plan.lost_by_replace)
    if plan.from_same_file > file.readings - plan.new and not replaces:
        hint = "add --replace, or both imports count"
        if plan.lost_by_replace:
            hint = f"both imports count, unless you first --remove the file and then import each field you need ({lost} too)"
        yield f"this file was imported before, with other times or values; {hint}"
    elif plan.conflicting:
        hint = ""
        if plan.replaceable and not replaces:
            hint = (
                "; --remove undoes a wrong import"
                if plan.lost_by_replace
                else "; if the topic is wrong, --remove undoes this import; if the earlier import is wrong, add --replace"
            )
        yield f"other values are stored for the time of {counted(plan.conflicting, 'row')}, and count as well{hint}"
    if replaces and plan.lost_by_replace:
        yield f"--replace also deletes imported readings of {lost}; import them again if you need them"
    if plan.left_over:
        what = f"the replaced imports keep {counted(plan.left_over, 'reading')} outside the period"
        yield f"{what}; if these are wrong too, remove them by widening it with --from and --until"


def _notes_on_published(plan: ImportPlan) -> Iterator[str]:
    untils_ms = {topic: overlap.until_ms for topic, overlap in plan.overlaps.items() if overlap.until_ms is not None}
    if not untils_ms:
        return
    what = f"new rows lie among the published readings of {listed(untils_ms)}, so sums may count a reading twice"
    hint = f"import with --until {rfc3339(min(untils_ms.values()))} to avoid that"
    if len(plan.overlaps) > 1:
        hint += ", or one topic at a time with --where topic=NAME"
    yield f"{what}; {hint} (after --apply, first undo this import with --remove)"
