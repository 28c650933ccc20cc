"""The stored form of a `Sensor`, as JSON:

    [mark, {field: [Sample, follows_will, Timeline, ThresholdAlarm, MissingAlarm]}, last, heard_ms, newest]

Each class is the list of its members. The lists of earlier releases are shorter, and `upgrades` converts them.
A checkpoint stores the JSON as a zstd frame.

If `ThresholdAlarm.settling` timers are running, a newline and `{field: Timer}` follow the JSON or its frame. Release
0.11.0 would refuse a longer list, but reads only the frame. It drops the timers when it stores the sensor again, so a
rollback leaves no outdated timer behind.
"""

from dataclasses import fields
from operator import attrgetter
from typing import Any

from pydantic_core import from_json, to_json

from highway.foundations.compression import compress, decompressor
from highway.readings.state import Sample

from .missing import MissingAlarm
from .sensor import Sensor
from .threshold import ThresholdAlarm
from .timeline import Timeline, Timer
from .tracks import Track
from .upgrades import sensor_of_0_4, sensor_of_0_5

_TIMELINE = attrgetter(*(one.name for one in fields(Timeline)))
_THRESHOLD = attrgetter(*(one.name for one in fields(ThresholdAlarm) if one.name != "settling"))
_MISSING = attrgetter(*(one.name for one in fields(MissingAlarm)))


def encode_sensor(sensor: Sensor) -> bytes:
    """Return the stored form of a sensor."""
    tracks = {
        name: (one.sample, one.follows_will, _TIMELINE(one.timeline), _THRESHOLD(one.threshold), _MISSING(one.missing))
        for name, one in sensor.tracks.items()
    }
    members = to_json([sensor.mark, tracks, sensor.last, sensor.heard_ms, sensor.newest])
    settling = {name: one.threshold.settling for name, one in sensor.tracks.items() if one.threshold.settling}
    return members + b"\n" + to_json(settling) if settling else members


def compress_sensor(sensor: Sensor) -> bytes:
    """Return the compressed form for checkpoints, which would otherwise write more bytes than the readings do."""
    members, newline, settling = encode_sensor(sensor).partition(b"\n")
    return compress(members) + newline + settling


def decode_sensor(stored: bytes) -> Sensor:
    """Return the sensor that this release or an earlier one has stored."""
    if not stored.startswith(b"["):
        frame = decompressor().decompressobj()
        stored = frame.decompress(stored) + frame.unused_data
    members, _, settling = stored.partition(b"\n")
    mark, rows, *others = from_json(members)
    if not others:
        return sensor_of_0_4(mark, rows)
    if len(others) == 1:
        return sensor_of_0_5(mark, rows, others[0])
    last, heard_ms, newest = others
    tracks = {name: _decode_track(row) for name, row in rows.items()}
    if settling:
        for name, timer in from_json(settling).items():
            tracks[name].threshold.settling = Timer(*timer)
    return Sensor(mark, tracks, tuple(last), heard_ms, newest and Sample(*newest))


def _decode_track(row: list[Any]) -> Track:
    sample, follows_will, timeline, threshold, missing = row
    return Track(
        sample and Sample(*sample),
        follows_will,
        Timeline(*timeline),
        ThresholdAlarm(*map(_with_timer, threshold)),
        MissingAlarm(*map(_with_timer, missing)),
    )


def _with_timer(member: Any) -> Any:
    """Decode one stored attribute of an alarm: a list is a `Timer`, and anything else is unchanged."""
    return Timer(*member) if isinstance(member, list) else member
