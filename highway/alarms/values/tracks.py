"""How the values of one field of one topic begin and end its alarms. All times are moments, see `sensor_clock`.

A field has up to two open alarms: one for a wrong value, which is its `state`, and `missing`.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from highway.config.alarms import MAX_TEXT_CHARS

from .rules import OK, Rule, decimals_of
from .sensor_clock import AT_ARRIVAL, CLOCK_SET_BACK_MS, LATE, SensorClock

USUAL_STREAK = 3  # a field that was in so many readings in a row usually comes with each
_MISSING_INTERVALS = 10
_MIN_INTERVAL_MS = 1000  # shorter pauses may be those within a burst


class Absence(NamedTuple):
    """The readings of a topic since the last one with a value of the field."""

    last_value_ms: int
    first_ms: int
    usual_pause_ms: int  # when it began
    readings: int = 1


@dataclass(slots=True)
class Track:
    """What the readings have said so far. It is stored with its fields in this order; 0.4.0 has the first six."""

    state: str = OK
    rule_id: int = 0  # the next four fields are about this rule
    last_ms: int = 0  # the sensor's own time of the newest value
    late_ms: int | None = None  # the commit time since which all values were older than that
    target: str | None = None  # the other state that the newest value speaks for
    target_ms: int = 0  # since when all values speak for a change, and are all right or all wrong
    decimals: int = 0  # of the value that has raised the alarm
    value: Any = None  # the newest one
    # It is that of a will, or has followed one before the field was settled: a device says `online` only once, too.
    is_will: bool = False
    streak: int = 0  # readings in a row with a value; it stays at USUAL_STREAK
    absence: Absence | None = None
    is_missing: bool = False

    @property
    def is_settled(self) -> bool:
        """Whether the values raise no alarm, and speak for none."""
        return self.state == OK and self.target is None

    def takes_odd_time(self, rule: Rule, kind: int, time_ms: int, commit_ms: int) -> bool:
        """Return whether a value counts whose time doesn't follow the others. `kind` is what the clock has found."""
        if kind == AT_ARRIVAL:
            return True  # `last_ms` stays, so that it makes no later value late
        if kind == LATE and self.is_missing:
            return False  # it is from before the readings that lack the field
        if time_ms < self.last_ms and rule.id == self.rule_id:
            if self.late_ms is None:
                self.late_ms = commit_ms
            if commit_ms - self.late_ms < CLOCK_SET_BACK_MS:
                return False
            self.target = None
        self.last_ms, self.late_ms = time_ms, None
        return True

    def add(self, rule: Rule, value: Any, moment_ms: int) -> None:
        """Take the newest value, and note which state it speaks for."""
        if rule.id != self.rule_id:
            self.rule_id, self.target = rule.id, None
        # One character more than a limit can have tells a longer text from it.
        self.value = value[: MAX_TEXT_CHARS + 1] if type(value) is str else value
        target = rule.state_of(value, self.state, self.decimals)
        if target == self.state:
            self.target = None
            return
        # A value that jumps from one side to the other, such as to an error code, is wrong all the time.
        if self.target is None or (self.target == OK) != (target == OK):
            self.target_ms = moment_ms
        self.target = target

    def holds(self, rule: Rule) -> bool:
        """Return whether `value` stays true until the next one."""
        return (rule.only_changes or self.is_will) and self.value is not None

    def due_ms(self, rule: Rule) -> int | None:
        """Return when the state changes without another value; None if it doesn't."""
        is_waiting = self.target is not None and self.rule_id == rule.id and self.holds(rule)
        return self.target_ms + rule.for_ms if is_waiting else None

    def reach_target(self) -> None:
        assert self.target is not None
        self.state, self.target, self.decimals = self.target, None, decimals_of(self.value)

    def add_absence(self, clock: SensorClock) -> Absence:
        """Note that the newest reading of the topic has no value."""
        if self.streak < USUAL_STREAK:
            self.streak = 0
        if self.absence is not None:
            self.absence = self.absence._replace(readings=self.absence.readings + 1)
        else:
            has_had_value = self.rule_id != 0
            last_value_ms = clock.moment_ms - clock.pause_ms if has_had_value else clock.moment_ms
            self.absence = Absence(last_value_ms, clock.moment_ms, clock.usual_pause_ms)
        return self.absence

    def has_lacked_too_long(self, rule: Rule, absence: Absence, moment_ms: int) -> bool:
        """Return whether the topic has gone on without the field for so long that it is missing."""
        if not rule.may_be_missing:
            return False
        if rule.missing_after_ms is not None:
            return moment_ms - absence.last_value_ms >= rule.missing_after_ms
        if self.streak < USUAL_STREAK:
            return False
        limit_ms = rule.silent_after_ms
        if limit_ms is None:
            limit_ms = _MISSING_INTERVALS * absence.usual_pause_ms
            if absence.usual_pause_ms < _MIN_INTERVAL_MS and absence.readings < _MISSING_INTERVALS:
                return False
        # A silence of the whole topic doesn't count. The first message after one often has no values yet.
        was_silent = absence.first_ms - absence.last_value_ms >= limit_ms
        since_ms = absence.first_ms if was_silent else absence.last_value_ms
        return moment_ms - since_ms >= limit_ms
