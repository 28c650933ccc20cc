"""The schema of a field's alarm rule (the `alarm` key)."""

from typing import Annotated, Any, Self

from pydantic import Field, PlainValidator, WithJsonSchema, model_validator

from highway.config.sections import Section, Unit, duration
from highway.foundations.durations import SCHEMA_PATTERN, format_duration, parse_duration
from highway.readings.values import CONVERTERS, to_number

MAX_TEXT_CHARS = 200  # maximum length of a text value in an alarm or alarm rule
NEVER_MS = 1 << 53  # the value that represents `missing_after: never`


def ignores_bad_values(missing_after_ms: int | None, *, only_changes: bool) -> bool:
    """Return whether a field keeps its last good value when a bad one arrives.

    With `missing` disabled, a bad value would silently stop a held value's timer, so bad values are ignored.
    """
    return only_changes and missing_after_ms == NEVER_MS


def _to_limit(written: object) -> int | float:
    """Convert a configured value to a number. The YAML loader returns decimals such as 0.5 as text."""
    number = to_number(written)
    if number is None:
        shown = "this" if isinstance(written, dict | list) else repr(written)
        raise ValueError(f"{shown} is not a number: write it as -15 or 0.5, without a unit")
    return number


def _to_single_value(written: Any) -> Any:
    if not isinstance(written, bool | int | float | str):
        raise ValueError("a single value is expected here, such as true, 3 or open")  # noqa: TRY004  for pydantic
    if not 0 < len(str(written)) <= MAX_TEXT_CHARS:
        raise ValueError(f"a value of 1 to {MAX_TEXT_CHARS} characters is expected here")
    return written


def _parse_time_or_never(written: object) -> int:
    if str(written).lower() == "never":
        return NEVER_MS
    try:
        return parse_duration(written)
    except ValueError as error:
        raise ValueError(f"{error}, or never") from None


def _format_time_or_never(time_ms: int) -> str:
    return "never" if time_ms == NEVER_MS else format_duration(time_ms)


_TIME_OR_NEVER = Unit(_parse_time_or_never, _format_time_or_never, f"({SCHEMA_PATTERN}|never)", "1s", "never")
Number = Annotated[Any, PlainValidator(_to_limit), WithJsonSchema({"type": "number"})]
_Value = Annotated[Any, PlainValidator(_to_single_value), WithJsonSchema({"type": ["boolean", "number", "string"]})]


class AlarmSection(Section):
    """The alarm rule of a field. Alarm state changes are published on `$highway/alarms/<topic>`."""

    above: Number = None
    """The alarm fires above this threshold."""
    below: Number = None
    """The alarm fires below this threshold."""
    equals: _Value = None
    """The alarm fires when the field has this value."""
    for_ms: Annotated[int, duration("0s", "365d")] = Field(0, alias="for")
    """How long the value must be out of range before the alarm fires. The alarm clears once the value has been back in
    range for this duration."""
    margin: Number = None
    """Hysteresis (deadband). With `above: 30` and `margin: 2`, the value must fall below 28 to clear the alarm.
    Without this key, four hours on the normal side of the threshold also clear it."""
    missing_after: Annotated[int, _TIME_OR_NEVER] | None = None
    """A `missing` alarm fires if messages keep arriving, but the field has no valid value for this long.
    `never` disables the `missing` alarm."""
    urgent: bool = False
    """Adds `"urgent": true` to this rule's alarms, and to the same sensor's `silent_after` alarms."""

    @model_validator(mode="after")
    def _check_limits(self) -> Self:
        if self.above is None and self.below is None:
            if self.equals is None:
                raise ValueError("say when the value is wrong, with `above`, `below` or `equals`")
            if self.margin is not None:
                raise ValueError("`margin` is for `above` and `below`: remove it")
        if self.margin is not None and self.margin < 0:
            raise ValueError("`margin` is a distance from the limit: write it without a minus")
        if self.above is not None and self.below is not None:
            if self.below > self.above:
                raise ValueError(f"every value is above {self.above} or below {self.below}: swap the two limits")
            if self.margin and self.margin >= self.above - self.below:
                raise ValueError("`margin` reaches the other limit, so no alarm could end: make it smaller")
        return self

    def check_type(self, kind: str) -> None:
        """Raise ValueError unless a field of type `kind` can be compared with `above`, `below` and `equals`."""
        if kind in ("boolean", "text") and (self.above is not None or self.below is not None):
            raise ValueError(f"`above` and `below` need a number, but the type is {kind}: use `equals`")
        if self.equals is not None and CONVERTERS[kind](self.equals) is None:
            fitting = next(
                other for other in ("float", "boolean", "text") if CONVERTERS[other](self.equals) is not None
            )
            remedy = f"correct `equals`, or give the field `type: {fitting}`"
            raise ValueError(f"no value of the type {kind} equals this: {remedy}")
