"""The topic entry key `corrections`: other keys of a field, for some topics or a period."""

import math
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any, Literal, Self

import yaml
from pydantic import AfterValidator, BeforeValidator, Field, TypeAdapter, WrapValidator, model_validator

from highway.broker.topic_tables import TopicMap
from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.sections import Section, valid_filter
from highway.config.topics.alarms import Number
from highway.config.topics.descriptions import DescriptionKeys, FieldPaths, FieldSection, ValidRange, warn_of_json_path
from highway.descriptions import ALL_TOPICS, ALWAYS, NOTHING_VALID, Correction, Description, Variants, as_paths
from highway.mqtt.topics import intersection
from highway.readings.times import zone_named
from highway.readings.values import to_number

_VALID_RANGE = TypeAdapter(ValidRange)


def _check_moment(written: object) -> str:
    # `fromisoformat` alone would read a Unix time as a date, and the offset in 2027-01-05+01:00 as a time of day.
    if re.fullmatch(r"\d{4}-\d\d-\d\d([Tt ]\d.*)?", str(written)):
        with suppress(ValueError):
            datetime.fromisoformat(str(written))
            return str(written)
    raise ValueError("write a day or a time, such as 2027-01-05, 2027-01-05T14:30 or 2027-01-05T14:30+01:00")


def _check_valid(written: object, _union: object) -> Literal[False] | list[Any]:
    """Validate `false` or a range. pydantic's union validator would report an error for both forms."""
    if written is True:
        raise ValueError("write `false` to mark the readings as bad, or a range such as [-55, 84]")
    return False if written is False else _VALID_RANGE.validate_python(written)


_Moment = Annotated[str, BeforeValidator(_check_moment)]


class CorrectedField(Section):
    """The keys of a field that a correction replaces."""

    path: FieldPaths | None = None
    """Location of the value in the payload, in place of the field's `path`."""
    scale: Number = None
    """Factor in place of the field's `scale`. Write 1 for none."""
    add: Number = None
    """Offset in place of the field's `add`; the two don't add up. Write 0 for none."""
    valid: Annotated[Literal[False] | ValidRange, WrapValidator(_check_valid)] | None = None
    """Measuring range in place of the field's `valid`. With `false`, all values are bad, and are treated as missing."""

    @model_validator(mode="before")
    @classmethod
    def _check_keys(cls, written: Any) -> Any:
        if isinstance(written, dict) and "unit" in written:
            raise ValueError(
                "a field has one `unit`: remove it here, and convert these readings with `scale` and `add`"
            )
        if isinstance(written, dict) and (
            fixed := sorted(written.keys() & FieldSection.model_fields - cls.model_fields.keys())
        ):
            raise ValueError(
                f"a correction can't change `{fixed[0]}`: give these topics an entry and a log of their own"
            )
        return written

    @model_validator(mode="after")
    def _check_values(self) -> Self:
        if not self.replacements():
            raise ValueError("write `path`, `scale`, `add` or `valid`, such as {add: -0.4}")
        if self.scale == 0:
            raise ValueError("with this `scale` every value would be 0: write a factor, or `valid: false`")
        if self.valid and self.valid[0] > self.valid[1]:
            raise ValueError("no value is `valid`: write the lowest one first, or `valid: false`")
        return self

    def replacements(self) -> dict[str, Any]:
        """Return the written keys as members of `DescribedField`."""
        keys = {key: value for key, value in self if value is not None}
        if self.path is not None:
            keys["path"] = as_paths(self.path)
        if self.valid is not None:
            keys["valid"] = tuple(self.valid or NOTHING_VALID)
        return keys


class CorrectionSection(Section):
    """Other keys of some fields, for some of the entry's topics or for a period of reading times."""

    topic: Annotated[str, AfterValidator(valid_filter)] | None = None
    """Topic filter. Default: all topics in the entry's log."""
    start: _Moment | None = Field(None, alias="from")
    """Start of the period, such as `2027-01-05` or `2027-01-05T14:30+01:00`. Without an offset, it is in the entry's
    `time_zone`, or else in UTC. Default: no limit."""
    until: _Moment | None = None
    """End of the period, exclusive. A day means its start. Default: no limit."""
    fields: dict[str, CorrectedField] = Field(min_length=1)
    """The keys to replace, by the field's name."""

    def period(self, time_zone: str | None) -> tuple[int, int]:
        """Return the period in Unix ms."""
        from_ms = ALWAYS[0] if self.start is None else _time_ms(self.start, time_zone)
        until_ms = ALWAYS[1] if self.until is None else _time_ms(self.until, time_zone)
        return from_ms, until_ms


def _time_ms(text: str, time_zone: str | None) -> int:
    moment = datetime.fromisoformat(text)
    zone = zone_named(time_zone) if moment.tzinfo is None else moment.tzinfo
    return round(1000 * moment.replace(tzinfo=zone).timestamp())


class CorrectedKeys(DescriptionKeys):
    """What the topics of an entry send, and where single sensors or periods differ from that."""

    corrections: list[CorrectionSection] | None = None
    """Replacements for a field's `path`, `scale`, `add` or `valid`, for some topics or a period. For each of these keys,
    the first match applies. They also apply to the readings that are already stored."""

    def description(self) -> Description:
        corrections = tuple(one for item in self.corrections or () for one in self.corrections_of(item))
        return super().description()._replace(variants=Variants(corrections) if corrections else None)

    def corrections_of(self, item: CorrectionSection) -> Iterator[Correction]:
        """Yield an item's correction for each of its fields."""
        period = item.period(self.time_zone)
        for name, field in item.fields.items():
            yield Correction(item.topic or ALL_TOPICS, period, name, tuple(field.replacements().items()))


def check_corrections(document: Document, path: KeyPath, entry: CorrectedKeys, topic_filter: str) -> None:
    """Report the corrections that don't suit their topic entry, or that can never apply."""
    earlier: TopicMap[list[tuple[KeyPath, Correction]]] = TopicMap()
    for number, item in enumerate(entry.corrections or ()):
        item_path = (*path, "corrections", number)
        from_ms, until_ms = item.period(entry.time_zone)
        if from_ms >= until_ms:
            document.add((*item_path, "until"), "the period is empty: `until` is exclusive, and a day means its start")
        if item.topic is not None and intersection(item.topic.encode(), topic_filter.encode()) is None:
            text = (
                f"is outside the entry's topics, {topic_filter!r}, so it applies only if their log has stored it before"
            )
            document.warn((*item_path, "topic"), f"{text}; check the spelling, or move the item to the topic's entry")
        own_filter = (item.topic or "#").encode()
        for correction, keys in zip(entry.corrections_of(item), item.fields.values(), strict=True):
            field_path = (*item_path, "fields", correction.field)
            if problem := _misfit(correction.field, keys, entry):
                document.add(field_path, problem, document.key_mark_of(field_path))
            warn_of_json_path(document, (*field_path, "path"), keys.path)
            _check_order(document, field_path, correction, [one for some in earlier.match(own_filter) for one in some])
            earlier.set(own_filter, [*earlier.get(own_filter, ()), (field_path, correction)])


def _misfit(name: str, keys: CorrectedField, entry: CorrectedKeys) -> str | None:
    """Return why the entry's field can't have these keys, or None."""
    field = (entry.fields or {}).get(name)
    if field is None:
        known = f", which are {', '.join(entry.fields)}" if entry.fields else ""
        return f"{name!r} is none of the entry's `fields`{known}: use one of their names, or add the field there"
    if name == entry.time_field:
        return "the timestamp decides which corrections apply, so it can't have one: list both keys in its `path`"
    if field.kind in ("boolean", "text") and (keys.scale or keys.add or keys.valid):
        return f"`scale`, `add` and a `valid` range need a number, but the field's type is {field.kind}"
    if field.kind == "integer" and any(number % 1 for number in (keys.scale, keys.add) if number):
        return "this gives fractions, but the field is an integer: give it `type: float` in the entry's `fields`"
    if field.circular and keys.add:
        return "`add` would move a `circular` value beyond 0 to 360: remove `add`, and align the sensor"
    return None


def _check_order(
    document: Document, path: KeyPath, correction: Correction, earlier: list[tuple[KeyPath, Correction]]
) -> None:
    """Refuse a key that an earlier item always gives another value, as if a second calibration is added below the first."""
    covering = [(other_path, dict(other.keys)) for other_path, other in earlier if _covers(other, correction)]
    for key, value in correction.keys:
        if first := next((other_path for other_path, keys in covering if keys.get(key, value) != value), None):
            text = f"never applies, because the first match decides, and that is at {document.mark_of((*first, key))}"
            document.add((*path, key), f"{text}; move this item above that one, or end that one with `until`")


def _covers(wide: Correction, narrow: Correction) -> bool:
    """Return whether one correction matches every value that another one matches."""
    has_period = wide.period[0] <= narrow.period[0] and narrow.period[1] <= wide.period[1]
    if wide.field != narrow.field or not has_period:
        return False
    narrow_filter = narrow.topic_filter.encode() or b"#"
    return wide.topic_filter == ALL_TOPICS or intersection(wide.topic_filter.encode(), narrow_filter) == narrow_filter


def as_correction(special: dict[str, Any], general: dict[str, Any]) -> str | None:
    """Return the line of YAML with which a general entry reads some topics as a special one does, if there is any.

    The entries are as written, and need not be valid.
    """
    own_fields = special.get("fields")
    general_fields = general.get("fields")
    if not isinstance(own_fields, dict) or not isinstance(general_fields, dict):
        return None
    differences = {name: _differences(keys, general_fields.get(name)) for name, keys in own_fields.items()}
    fields = {name: keys for name, keys in differences.items() if keys}
    if not fields or intersection(special["topic"].encode(), general["topic"].encode()) is None:
        return None
    item = yaml.safe_dump(
        [{"topic": special["topic"], "fields": fields}],
        default_flow_style=True,
        sort_keys=False,
        allow_unicode=True,
        width=math.inf,
    )
    return f"corrections: {item.strip()}"


def _differences(special: object, general: object) -> dict[str, Any]:
    if not isinstance(special, dict) or not isinstance(general, dict):
        return {}
    keys = (key for key in CorrectedField.model_fields if special.get(key) not in (None, general.get(key)))
    return {key: special[key] if key == "path" else _as_numbers(special[key]) for key in keys}


def _as_numbers(written: object) -> object:
    """Convert decimals, which the YAML loader returns as text."""
    return list(map(to_number, written)) if isinstance(written, list) else to_number(written)
