"""What a sensor really measures, and what its alarms must then be. It shares no code with the broker or `model.py`.

1. No `ok` is sent while the true value violates the rule, or the sensor is broken or dead.
2. Every alarm clears in time once the true value is normal.

Their counterpart is checked too, or a broker without alarms would pass: a lasting violation fires its alarm.
`Excuse` lists all exceptions. Add one only if no broker could know better. Times are in milliseconds.
"""

from collections import Counter
from dataclasses import dataclass
from enum import Enum

from tests.alarms.model import MINUTE, NEVER, SECOND

NORMAL, VIOLATING, FAULT, NULL = "normal", "violating", "fault", "null"  # FAULT and NULL are broken probes
TEN_MINUTES = 10 * MINUTE


class Excuse(Enum):
    """The exceptions to the rules, each with the reason why the broker can't know better."""

    NOT_REPORTED_YET = """The readings that show the truth weren't measured, or are still on their way. The broker
        evaluates a backlog in order, and must not wait for readings that may never come."""
    NO_TIMESTAMP = """Without a timestamp, a resent or queued reading looks like a new one."""
    CLOCK_AHEAD = """A timestamp in the future orders nothing: if it did, one wild date would turn all later readings
        into backfill. So an old reading looks new, and a backlog of single messages seems to take no time."""
    CLOCK_SET_BACK = """The new readings look like backfill, and older ones look newer. Only ten minutes with a steady
        lag show that the clock was set back."""
    REPEATED_READING = """The newest reading, sent again, is exactly what a constant sensor with a stopped clock sends.
        So it can complete the `for` of an all-clear, unless it is known to be a retained message of mosquitto."""
    PAUSED_UPLOAD = """Backfill that goes on after ten minutes, without a live or resent reading, is exactly what a
        clock that was set back sends."""
    RESENT_TOO_OFTEN = """Backfill that is sent again more than three times, without a live reading, is exactly what a
        clock that has stopped sends. Such a sensor's alarm must be able to clear."""
    UPLOAD_AFTER_WILL = """After its Last Will, an `only_changes` device may have rebooted with an earlier date. It may
        never send a second reading that would confirm that."""
    NULL_FROM_THE_START = """Devices also send null for a probe that they don't have."""
    QUEUED_AT_MOSQUITTO = """mosquitto forwards no arrival times, so a queued message looks like a sign of life."""
    SAME_AS_RETAINED = """Just after mosquitto connects, a new reading with an unchanged payload looks like the
        retained message that mosquitto resends."""


class TruthError(AssertionError):
    """An alarm contradicts the truth, and there is no excuse."""


@dataclass(frozen=True)
class Measurement:
    number: int  # in the order of measuring
    time: int
    timestamp: int | None  # by the device's clock
    value: float | None  # a good value occurs only once, so that an `ok` names its measurement
    condition: str


@dataclass(frozen=True)
class Delivery:
    measurement: Measurement
    arrival: int

    @property
    def clock_problem(self):
        """Why the broker can't use the timestamp, or None."""
        if self.measurement.timestamp is None:
            return Excuse.NO_TIMESTAMP
        return Excuse.CLOCK_AHEAD if self.measurement.timestamp > self.arrival + MINUTE else None

    @property
    def date(self):
        return self.arrival if self.clock_problem else self.measurement.timestamp


class Order:
    """Follows the deliveries of one sensor. `doubt` says why the broker may not know which measurement is the newest."""

    def __init__(self):
        self.newest = None  # a delivery
        self.doubt = None
        self.follows_will = False
        self._latest_date = 0
        self._behind_since = None  # the first of the live deliveries that all look like backfill
        self._forget_upload()

    def _forget_upload(self):
        self._last_backfill = self._upload_began = None
        self._resent_at = set()

    def add(self, delivery, *, is_latest_of_message):
        """Return whether the delivery is new, and the broker can know that."""
        step = delivery.measurement.number - (self.newest.measurement.number if self.newest else -1)
        if step > 0:
            self._add_new(delivery, is_latest_of_message)
            return self.doubt is None
        self._behind_since = None
        if step < 0:
            self.doubt = self._doubt_about_old(delivery, is_latest_of_message) or self.doubt
        elif not self.doubt:
            self._forget_upload()
        self._latest_date = max(self._latest_date, delivery.date)
        return False

    def _add_new(self, delivery, is_latest_of_message):
        self.newest = delivery
        self._forget_upload()
        is_later = delivery.clock_problem or delivery.date > self._latest_date
        if is_later or (is_latest_of_message and self._shows_reset(delivery)):
            self.doubt = self._behind_since = None
            self.follows_will = False
            self._latest_date = delivery.date
        else:
            self.doubt = Excuse.CLOCK_SET_BACK

    def _shows_reset(self, delivery):
        first = self._behind_since
        if first is None or abs((first.arrival - first.date) - (delivery.arrival - delivery.date)) > 10 * SECOND:
            first = self._behind_since = delivery
        return delivery.arrival - first.arrival >= TEN_MINUTES

    def _doubt_about_old(self, delivery, is_latest_of_message):
        if delivery.date >= self.newest.date:
            return delivery.clock_problem or self.newest.clock_problem or Excuse.CLOCK_SET_BACK
        if not is_latest_of_message:
            return None
        if self.follows_will:
            return Excuse.UPLOAD_AFTER_WILL
        last, self._last_backfill = self._last_backfill, delivery.date
        if last is not None and delivery.date <= last:
            self._resent_at.add(delivery.arrival)
        if last is None or delivery.date <= last:
            self._upload_began = delivery.arrival
        if len(self._resent_at) > 3:
            return Excuse.RESENT_TOO_OFTEN
        return Excuse.PAUSED_UPLOAD if delivery.arrival - self._upload_began >= TEN_MINUTES else None


class Evidence:
    """Consecutive new measurements with one condition, and for how long they prove that it has lasted."""

    def __init__(self, delivery):
        self.first = self.last = delivery
        self.condition = delivery.measurement.condition
        self.duration = 0
        self.moments = 1  # the readings that are seen to be apart in time

    def add(self, delivery, *, in_same_message):
        measured = delivery.measurement.time - self.last.measurement.time
        if delivery.clock_problem is Excuse.CLOCK_AHEAD and in_same_message and self.condition == VIOLATING:
            seen = delivery.measurement.timestamp - self.last.measurement.timestamp
        elif delivery.clock_problem:
            seen = delivery.arrival - self.last.arrival
        else:
            seen = delivery.date - self.last.date
        self.duration += min(measured, seen)
        self.moments += seen >= SECOND
        self.last = delivery


class Truth:
    """The true state of one sensor, and the judge of its alarms."""

    def __init__(self, rule, *, only_changes, silent_after):
        self.rule = rule
        self.only_changes = only_changes
        self.excused = Counter()
        self._missing_after = rule.missing_after or silent_after or (TEN_MINUTES if only_changes else None)
        self._condition, self._since = NORMAL, 0
        self._violates = self._is_dead = False
        self._delivered = set()  # of measurements
        self._order = Order()
        self._evidence = None
        self._was_valid = False  # for long enough to show that the device has this probe
        self._has_queued_message = False  # since `judge_state`
        self._signs_of_life = []  # for each new message since `judge_state`: whether it looks like a retained copy
        self._before_message = None, None  # the newest delivery and the doubt
        self._repeated = []  # the measurements of the last message that had been delivered before
        self._is_known_copy = False

    # What happens.

    def note_state(self, level, probe, now, *, is_dead):
        """Return the condition that a measurement would show. `probe` is FAULT, NULL, or None if it works."""
        self._violates = bool(self.rule.violated_by(level))
        self._is_dead = is_dead
        condition = probe or (VIOLATING if self._violates else NORMAL)
        if condition != self._condition:
            self._condition, self._since = condition, now
        return condition

    def note_message(self, measurements, now, *, was_queued, looks_resent):
        """Note that the broker has stored a message. It `looks_resent` if it is unchanged, and mosquitto has just connected."""
        order = self._order
        self._has_queued_message |= was_queued
        self._before_message = order.newest, order.doubt
        if self.only_changes and self.rule.missing_after == NEVER:  # such a rule asks to ignore invalid values
            measurements = [one for one in measurements if one.condition in (NORMAL, VIOLATING)]
        self._repeated = [one for one in measurements if one in self._delivered]
        self._is_known_copy = looks_resent and all(one.timestamp for one in measurements)
        if len(self._repeated) < len(measurements):
            self._signs_of_life.append(looks_resent)
        # A list may be in any order, so only its latest timestamp shows what the device's clock says now.
        latest = max(measurements, key=lambda one: one.timestamp or 0, default=None)
        for measurement in measurements:
            self._delivered.add(measurement)
            delivery = Delivery(measurement, now)
            if order.add(delivery, is_latest_of_message=measurement is latest):
                self._add_evidence(delivery, in_same_message=measurement is not measurements[0])
            elif order.doubt:
                self._note_doubt()
        if latest is not None and latest is not measurements[-1]:  # the list's older readings look newer
            order.doubt = Excuse.CLOCK_SET_BACK
            self._note_doubt()

    def _note_doubt(self):
        self._evidence = None
        self._before_message = self._before_message[0], self._order.doubt

    def _add_evidence(self, delivery, *, in_same_message):
        evidence = self._evidence
        if evidence and evidence.condition == delivery.measurement.condition:
            evidence.add(delivery, in_same_message=in_same_message and evidence.last.arrival == delivery.arrival)
        else:
            evidence = self._evidence = Evidence(delivery)
        self._was_valid |= evidence.condition in (NORMAL, VIOLATING) and (self.only_changes or evidence.moments >= 3)

    def note_will(self):
        self._order.follows_will = self.only_changes

    def note_outage(self, duration):
        """The broker was down, which pauses its timers."""
        if self._evidence:
            self._evidence.duration -= duration

    def note_waiting(self):
        """The next alarms aren't caused by the last message."""
        self._before_message = self._order.newest, self._order.doubt
        self._repeated = []

    # The first rule.

    def judge_all_clear(self, value):
        is_broken = self._condition in (FAULT, NULL) and self.rule.missing_after != NEVER
        if not (self._violates or is_broken):
            return
        newest, doubt = self._before_message
        (reported,) = (one for one in self._delivered if one.value == value)
        is_overtaken = newest is not None and newest.measurement.number > reported.number
        is_by_repeat = reported in self._repeated
        if is_by_repeat and self._is_known_copy:
            excuse = None
        elif is_by_repeat and not is_overtaken and reported.condition == NORMAL:
            excuse = Excuse.REPEATED_READING
        elif (newest.measurement if is_overtaken else reported).condition == NORMAL:
            excuse = Excuse.NOT_REPORTED_YET
        else:
            excuse = doubt if is_overtaken else None
        self._require(excuse, f"false all-clear: `ok` with {value}")

    def judge_end_of_silence(self):
        if self._is_dead:
            excuse = Excuse.QUEUED_AT_MOSQUITTO if self._has_queued_message else None
            self._require(excuse, "false all-clear: `ok` for a dead sensor")

    # The second rule, and its counterpart.

    def judge_state(self, open_alarms, now):
        """Judge the kinds of the open alarms, once the broker has evaluated all messages and timers."""
        if "silent" in open_alarms and self._signs_of_life:
            excuse = Excuse.SAME_AS_RETAINED if all(self._signs_of_life) else None
            self._require(excuse, "late all-clear: `silent` is still open")
        self._signs_of_life = []
        self._has_queued_message = False

        on_value = open_alarms - {"silent"}
        if self._condition == NORMAL and on_value:
            self._judge_delay(self.rule.for_ms, now, f"late all-clear: {on_value} is still open")
        elif self._condition == VIOLATING and not on_value - {"missing"}:
            self._judge_delay(self.rule.for_ms, now, "missed alarm: the threshold is violated")
        elif self._condition in (FAULT, NULL) and "missing" not in on_value:
            self._judge_delay(self._missing_after, now, "missed alarm: the probe is broken")

    def _judge_delay(self, limit, now, complaint):
        """Require an excuse if the condition has lasted for `limit`. None stands for ten readings."""
        if now - self._since <= (limit or 0) or limit == NEVER:
            return
        evidence = self._evidence
        if evidence is None or evidence.condition != self._condition:
            excuse = self._order.doubt or Excuse.NOT_REPORTED_YET
        elif not self._is_proven(evidence, limit, now):
            has_reported = evidence.last.measurement.time - evidence.first.measurement.time > (limit or 0)
            excuse = (has_reported and evidence.last.clock_problem) or Excuse.NOT_REPORTED_YET
        elif self._condition == NULL and not (self._was_valid or self.rule.missing_after):
            excuse = Excuse.NULL_FROM_THE_START
        else:
            excuse = None
        self._require(excuse, complaint)

    def _is_proven(self, evidence, limit, now):
        if limit is None:
            return evidence.moments >= 10
        held = now - evidence.last.arrival if self.only_changes else 0
        return max(0, evidence.duration + held) >= limit

    def _require(self, excuse, complaint):
        if excuse is None:
            raise TruthError(complaint)
        self.excused[excuse] += 1
