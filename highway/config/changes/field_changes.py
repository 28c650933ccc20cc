"""Compares how a former log and the present entry describe a topic, and an entry before and after an edit."""

from collections.abc import Iterator
from typing import Any

from highway.config.topics.corrections import CorrectedField, as_correction
from highway.descriptions import ALWAYS, NOTHING_VALID, DescribedField, Description
from highway.mqtt.topics import intersection
from highway.readings.variants import at, of_topic, periods, typical_topic


def unapplied_keys(
    topics: str, former: Description, present: Description, left_ms: int
) -> Iterator[tuple[str, str | None]]:
    """Yield the parts of the filter `topics` whose readings up to `left_ms` the two descriptions read differently.

    Each comes with the correction for the former entry, if one without a period will do.
    """
    corrected = (intersection(one.topic_filter.encode(), topics.encode()) for one in present.corrections)
    for part in dict.fromkeys(filter(None, [topics.encode(), *corrected])):
        typical = typical_topic(part)
        applied, wanted = of_topic(former, typical), of_topic(present, typical)
        # The former log may well have corrections for its past that the present entry lacks.
        times = {left_ms, *(min(one.period[0], left_ms) for one in wanted.corrections)}
        by_time = [_other_keys(at(applied, time_ms), at(wanted, time_ms)) for time_ms in times]
        if fields := next(filter(None, by_time), None):
            values = [(key, value) for keys in fields.values() for key, value in keys.items()]
            can_correct = all(key in CorrectedField.model_fields and value is not None for key, value in values)
            special = {"topic": part.decode(), "fields": fields}
            general: dict[str, Any] = special | {"fields": {field.name: {} for field in applied.fields}}
            yield part.decode(), as_correction(special, general) if can_correct and not wanted.corrections else None


def changes_values(topics: str, before: Description, after: Description, left_ms: int) -> bool:
    """Return whether an edit changes a described field of a log's readings up to `left_ms`, for a filter's own topics."""
    was, will = (of_topic(one, typical_topic(topics.encode())) for one in (before, after))
    starts = {from_ms for one in (was, will) for from_ms, _, _ in periods(one) if from_ms <= left_ms}
    pairs = ((at(was, time_ms), at(will, time_ms)) for time_ms in starts)
    return any(_other_keys(new, old) for old, new in pairs)


def redated_filters(before: Description, after: Description) -> Iterator[str]:
    """Yield the filters whose readings in a log have had the time keys of another entry, and now get others."""
    for topic_filter, _, _ in before.successors if before.borrows_time_keys else ():
        topic = typical_topic(topic_filter.encode())
        keys = of_topic(before, topic).time_keys
        if any(keys) and keys != of_topic(after, topic).time_keys:
            yield topic_filter


def overridden_edits(before: Description, after: Description) -> Iterator[tuple[str, str, str]]:
    """Yield (field, key, topic filter) for each edited key that an older correction without an end still replaces."""
    edited = _other_keys(before, after)
    for one in after.corrections:
        if one.period[1] == ALWAYS[1] and one in before.corrections:
            yield from ((one.field, key, one.topic_filter) for key, _ in one.keys if key in edited.get(one.field, ()))


def _other_keys(applied: Description, wanted: Description) -> dict[str, dict[str, Any]]:
    found = {}
    for field in wanted.fields:
        before = _keys(applied.field(field.name) or DescribedField(field.name, field.name, field.kind, field.unit))
        if keys := {key: value for key, value in _keys(field).items() if value != before[key]}:
            found[field.name] = keys
    return found


def _keys(field: DescribedField) -> dict[str, Any]:
    """Return a field's keys as a correction would write them."""
    valid = field.valid and field.valid != NOTHING_VALID and list(field.valid)
    return field._asdict() | {"name": None, "scale": field.scale or 1, "add": field.add or 0, "valid": valid}
