"""When a value is wrong, and how readings begin and end an alarm. docs/configuration.md has the rules for users."""

import json
import zlib
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, NamedTuple

from highway.broker.descriptions import DescribedField, Description
from highway.config.alarms import AlarmSection
from highway.config.schema import TopicSection
from highway.readings.values import CONVERTERS

OK, ABOVE, BELOW, EQUALS = "ok", "above", "below", "equals"

# The default margin. Decimal, so that a sensor that sends 4.9 is exactly 2% below 5.
_SHARE_OF_LIMIT = Decimal("0.02")
_MARGIN_AT_ZERO = Decimal("0.2")
_SHARE_OF_RANGE = Decimal("0.25")  # the most between two limits
# If a field has only late readings for so long, the clock of its sensor was set back.
CLOCK_SET_BACK_MS = 600_000


class Limits(NamedTuple):
    """The keys of one `alarm`, as they are stored."""

    above: float | None = None
    below: float | None = None
    equals: Any = None
    for_ms: int = 0
    margin: float | None = None


class Rule:
    """The alarm of one field."""

    def __init__(self, field: DescribedField, limits: Limits, *, urgent: bool = False) -> None:
        self.field = field
        self.for_ms = limits.for_ms
        self.urgent = urgent
        # The id is stored. It changes only with what a value speaks for, and only with keys that are set.
        adjustments = [field.scale, field.valid] if field.is_adjusted else []
        self.id = zlib.crc32(json.dumps([field.path, field.kind, limits, *adjustments]).encode())
        self._above, self._below = limits.above, limits.below
        self._equals = None if limits.equals is None else CONVERTERS[field.kind](limits.equals)
        by_state = {ABOVE: self._above, BELOW: self._below, EQUALS: self._equals}
        self.limits = {state: limit for state, limit in by_state.items() if limit is not None}
        # An open alarm goes on up to these values. Without a margin, the limit itself is a right value.
        self._above_down_to = _back_from(limits, limits.above, -1)
        self._below_up_to = _back_from(limits, limits.below, 1)
        # A count or a flow never gets below 0.
        self._ends_at_zero = limits.above == 0 and limits.margin is None

    def state_of(self, value: Any, state: str) -> str:
        """Return the state that a value speaks for, while the field is in `state`."""
        if value == self._equals:
            return EQUALS
        if self._above is not None and value > self._above:
            return ABOVE
        if self._below is not None and value < self._below:
            return BELOW
        if state == ABOVE and self._above_down_to is not None and value >= self._above_down_to:
            return OK if self._ends_at_zero and value == 0 else ABOVE
        if state == BELOW and self._below_up_to is not None and value <= self._below_up_to:
            return BELOW
        return OK


def _back_from(limits: Limits, limit: float | None, direction: int) -> float | None:
    """Return the value at the end of the margin of a limit; None if it has no margin."""
    if limit is None:
        return None
    exact = Decimal(str(limit))
    if limits.margin is not None:
        margin = Decimal(str(limits.margin))
    else:
        margin = abs(exact) * _SHARE_OF_LIMIT or _MARGIN_AT_ZERO
        if limits.above is not None and limits.below is not None:
            margin = min(margin, (Decimal(str(limits.above)) - Decimal(str(limits.below))) * _SHARE_OF_RANGE)
    return float(exact + direction * margin) if margin else None


@dataclass(slots=True)
class Track:
    """What the readings of one field of one topic have said so far. It is stored with its fields in this order."""

    state: str = OK
    rule_id: int = 0  # the other fields are about this rule
    last_ms: int = 0  # the time of the newest reading
    late_ms: int | None = None  # the commit time since which all readings were older than that
    target: str | None = None  # the other state that the newest reading speaks for
    target_ms: int = 0  # since when all readings do
    left_ms: int = 0  # since when no reading speaks for `state`

    def add(self, rule: Rule, value: Any, time_ms: int, commit_ms: int) -> int | None:
        """Add a reading. If that changes `state`, return since when the readings have spoken for the change."""
        if rule.id != self.rule_id:
            self.rule_id, self.target = rule.id, None
        elif time_ms < self.last_ms:
            if self.late_ms is None:
                self.late_ms = commit_ms
            if commit_ms - self.late_ms < CLOCK_SET_BACK_MS:
                return None
            self.target = None
        self.last_ms, self.late_ms = time_ms, None

        target = rule.state_of(value, self.state)
        if target == self.state:
            self.target = None
            return None
        if self.target is None:
            self.left_ms = time_ms
        if target != self.target:
            self.target, self.target_ms = target, time_ms
        if time_ms - self.target_ms >= rule.for_ms:
            self.state, self.target = target, None
            return self.target_ms
        if self.state != OK and time_ms - self.left_ms >= rule.for_ms:
            # The alarm is over, although the value hasn't settled on another state.
            self.state = OK
            if target == OK:
                self.target = None
            return self.left_ms
        return None


class EntryRules(NamedTuple):
    """The rules of one topic entry, and how to read its messages."""

    description: Description
    rules: dict[str, Rule]  # by field
    silent_after_ms: int | None

    @classmethod
    def from_json(cls, members: dict[str, Any]) -> "EntryRules":
        """Return the rules that `rules_as_json` has described."""
        description, alarms = Description.from_json(members["description"]), members["alarms"]
        rules = {one.name: _rule_of(one, alarms[one.name]) for one in description.fields if one.name in alarms}
        return cls(description, rules, members["silent_after_ms"])


def _rule_of(field: DescribedField, keys: dict[str, Any]) -> Rule:
    limits = Limits(*(keys[name] for name in Limits._fields))
    return Rule(field, limits, urgent=keys.get("urgent", False))


def _alarm_as_json(alarm: AlarmSection) -> dict[str, Any]:
    """Return the limits, and the other keys if they are set. So an unchanged entry of 0.4.0 stays in its epoch."""
    defaults = AlarmSection.model_fields
    return {key: value for key, value in alarm if key in Limits._fields or value != defaults[key].default}


def rules_as_json(entry: TopicSection) -> dict[str, Any]:
    """Return what the check needs of an entry with alarms."""
    alarms = {name: _alarm_as_json(alarm) for name, alarm in entry.alarms().items()}
    return {"description": entry.description().as_json(), "alarms": alarms, "silent_after_ms": entry.silent_after}
