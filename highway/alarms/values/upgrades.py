"""Convert the stored sensors of data formats 4 and 5. Their alarms and timers go on, and nothing is sent again."""

from typing import Any, NamedTuple

from highway.readings.state import Sample

from .missing import MissingAlarm
from .sensor import PRESENT, Sensor
from .threshold import ThresholdAlarm
from .timeline import Timeline, Timer
from .tracks import Track

_TRACK_MEMBERS_OF_FORMAT_4 = 6  # the format has a seventh member, which is no longer needed


class _OldTrack(NamedTuple):
    """A field in data format 5. In format 4 it has only the members without a default."""

    state: str
    rule_id: int
    timestamp_ms: int  # the timestamp of the newest value
    late_ms: int | None
    target: str | None
    target_ms: int
    decimals: int = 0
    value: Any = None
    is_will: bool = False
    streak: int = 0
    absence: list[int] | None = None  # begins with the moments of the last value, and of the first reading without one
    is_missing: bool = False


class _OldClock(NamedTuple):
    """The leading members of a topic's clock in data format 5. The first five describe the newest reading."""

    moment_ms: int
    time_ms: int
    arrival_ms: int
    origin: int
    is_at_arrival: bool
    timestamp_ms: int  # the device's newest timestamp
    skew_ms: int  # a timestamp plus this is a moment


def sensor_of_format_4(mark: int, rows: dict[str, list[Any]]) -> Sensor:
    """Convert a sensor of data format 4, whose timers are measured directly in reading timestamps."""
    tracks = {name: _OldTrack(*row[:_TRACK_MEMBERS_OF_FORMAT_4]) for name, row in rows.items()}
    last_ms = max((track.timestamp_ms for track in tracks.values()), default=0)
    clock = _OldClock(last_ms, last_ms, last_ms, origin=0, is_at_arrival=False, timestamp_ms=last_ms, skew_ms=0)
    return _sensor(mark, tracks, clock)


def sensor_of_format_5(mark: int, rows: dict[str, list[Any]], clock: list[Any]) -> Sensor:
    """Convert a sensor of data format 5, which has one clock for all its fields."""
    tracks = {name: _OldTrack(*row) for name, row in rows.items()}
    return _sensor(mark, tracks, _OldClock(*clock[: len(_OldClock._fields)]))


def _sensor(mark: int, tracks: dict[str, _OldTrack], clock: _OldClock) -> Sensor:
    return Sensor(
        mark,
        {name: _track(old, clock) for name, old in tracks.items()},
        last=(clock.time_ms, clock.arrival_ms, clock.arrival_ms, clock.origin),
        heard_ms=clock.arrival_ms,
        newest=Sample(PRESENT, clock.timestamp_ms, clock.arrival_ms, clock.timestamp_ms, clock.arrival_ms),
    )


def _track(old: _OldTrack, clock: _OldClock) -> Track:
    timeline = Timeline(
        from_arrival_ms=clock.moment_ms - clock.arrival_ms,
        from_timestamp_ms=clock.skew_ms,
        to_time_ms=clock.time_ms - clock.moment_ms,
        timestamp_ms=clock.timestamp_ms,
    )
    timer = None if old.target is None else Timer(old.target_ms, old.target_ms)
    threshold = ThresholdAlarm(old.state, old.rule_id, old.decimals, old.target, timer)

    missing = MissingAlarm(old.is_missing, old.streak)
    good_ms = clock.moment_ms
    if old.absence is not None:
        good_ms, first_ms, *_ = old.absence
        missing.timer = Timer(first_ms, first_ms)
        missing.counted_ms = first_ms

    sample = None
    if old.rule_id:  # the field has had a value
        # Format 4 lacks the value. If a rule later needs it, the unset `good_ms` triggers a search of the log.
        missing.good_ms = None if old.value is None else good_ms
        arrival_ms = clock.arrival_ms if old.is_will else min(old.timestamp_ms, clock.arrival_ms)
        time_ms = arrival_ms if old.is_will else old.timestamp_ms
        sample = Sample(old.value, time_ms, arrival_ms, old.timestamp_ms, arrival_ms, may_reset=old.is_will)
    return Track(sample, old.is_will, timeline, threshold, missing)
