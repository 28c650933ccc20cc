"""Compare readings with the rules, and store an alarm for each change.

    V/s NUL <topic>    JSON: the mark of the last reading that was checked, and the `Track` of each field

This key changes atomically with each alarm of its topic, and readings up to the mark are skipped. So the check may read
any message again after a crash, and still stores each alarm once. One mark serves all logs, because the offsets of a
topic also increase when it moves.

Owner: the event loop, at the node that checks.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, TypeAlias

from pydantic_core import from_json, to_json

from highway.broker import Broker
from highway.broker.access.authorisation import ALARMS, is_alarm
from highway.broker.devices import MAX_TOPIC_BYTES, MAX_TOPICS
from highway.config.alarms import MAX_TEXT_CHARS
from highway.errors import StorageError
from highway.readings.batched_readings import split
from highway.readings.decoding import Column, Decoder, as_columns, described_columns
from highway.readings.times import CLOCK_TOLERANCE_MS
from highway.storage import Record
from highway.stored_keys import VALUE_ALARMS

from .open_alarms import OpenAlarm, OpenAlarms, open_key
from .rules import OK, EntryRules, Track

SENSORS = VALUE_ALARMS + b"s\0"
_INDEX_BITS = 20  # a message has fewer readings, see `batched_readings`

# (mark, topic name, time of the reading, commit time, the value for each rule). The mark is the offset of the message,
# followed by the index of the reading in it.
Reading: TypeAlias = tuple[int, bytes, int, int, Sequence[Any]]

_FIELDS_OF_TRACK = attrgetter(*(one.name for one in fields(Track)))


def readings_of(records: Sequence[Record], entry: EntryRules, wall_ms: Callable[[int], int]) -> list[Reading]:
    """Return the readings of some messages, those of one message in the order of their times. Any thread may call it."""
    messages = as_columns(records)
    commit_times = dict(zip(messages.offsets, messages.times, strict=True))
    wall_times = {commit_ms: wall_ms(commit_ms) for commit_ms in set(messages.times)}
    dated = messages._replace(times=list(map(wall_times.__getitem__, messages.times)))
    columns = described_columns([Column(name, (name,)) for name in entry.rules], entry.description)
    decoder = Decoder(columns, description=entry.description)
    readings: list[Reading] = []
    for part in split(dated, entry.description):
        times, values = decoder.decode(part)
        rows = list(zip(part.offsets, times, part.times, part.topics, zip(*values, strict=True), strict=True))
        if entry.description.readings is not None:
            rows.sort(key=lambda row: row[:2])
        mark = -1
        for offset, time_ms, stored_ms, topic_name, row in rows:
            mark = mark + 1 if mark >> _INDEX_BITS == offset else offset << _INDEX_BITS
            # After a reading that is dated in the future, all others would be late.
            is_ahead = time_ms > stored_ms + CLOCK_TOLERANCE_MS
            readings.append((mark, topic_name, stored_ms if is_ahead else time_ms, commit_times[offset], row))
    return readings


@dataclass(slots=True)
class _Sensor:
    """What is known of one topic."""

    mark: int = -1
    tracks: dict[str, Track] = field(default_factory=dict)  # by field

    def encode(self) -> bytes:
        return to_json([self.mark, {name: _FIELDS_OF_TRACK(track) for name, track in self.tracks.items()}])

    @property
    def is_quiet(self) -> bool:
        return all(track.state == OK and track.target is None for track in self.tracks.values())


class Sensors:
    """The topics with checked readings. After a StorageError they are ahead of the alarms, and must be loaded again."""

    def __init__(self, broker: Broker, open_alarms: OpenAlarms) -> None:
        self._core = broker.core
        self._dispatcher = broker.dispatcher
        self._open = open_alarms
        self.topics: dict[bytes, _Sensor] = {}
        self.unstored: set[bytes] = set()  # topics that have changed
        self.unsynced_alarms = 0
        self.refused: bytes | None = None  # the last topic that wasn't checked because of a limit
        self._added: dict[bytes, bytes | None] = {}  # the puts of the alarms in the broker's current batch

    def load(self, stored: Iterable[tuple[bytes, bytes]]) -> None:
        """Add stored keys."""
        for key, value in stored:
            mark, tracks = from_json(value)
            sensor = _Sensor(mark, {name: Track(*track) for name, track in tracks.items()})
            self.topics[key.removeprefix(SENSORS)] = sensor

    def store(self, topic_names: Iterable[bytes], sync_ms: int) -> None:
        """Store some topics as they are now. Raises StorageError."""
        puts = []
        for name in topic_names:
            sensor = self.topics.get(name)
            puts.append((SENSORS + name, None if sensor is None else sensor.encode()))
            self.unstored.discard(name)
        self._core.storage.put(puts, sync_ms=sync_ms)

    def check(self, readings: Iterable[Reading], log: str, entry: EntryRules) -> None:
        """Check readings from the log of an entry, and store their alarms. Raises StorageError."""
        rules = list(enumerate(entry.rules.items()))
        with self._one_batch():
            for mark, topic_name, time_ms, commit_ms, values in readings:
                sensor = self.topics.get(topic_name) or self._add(topic_name, values)
                if sensor is None or mark <= sensor.mark:
                    continue
                sensor.mark = mark
                self.unstored.add(topic_name)
                changes = []
                for column, (name, rule) in rules:
                    value = values[column]
                    if value is None or value == "":
                        continue
                    track = sensor.tracks.get(name) or sensor.tracks.setdefault(name, Track())
                    before = track.state
                    since_ms = track.add(rule, value, time_ms, commit_ms)
                    if since_ms is not None:
                        limit = rule.limits.get(before if track.state == OK else track.state)
                        shown = value[:MAX_TEXT_CHARS] if isinstance(value, str) else value
                        unit = rule.field.unit
                        changes.append(OpenAlarm(name, track.state, shown, limit, since_ms, unit, log, rule.urgent))
                if changes:
                    self._send(topic_name, changes, time_ms, time_ms, entry.silent_after_ms)

    def _add(self, topic_name: bytes, values: Sequence[Any]) -> _Sensor | None:
        # A rule for the alarms themselves would feed on its own messages, or repeat those of a gateway.
        if values.count(None) == len(values) or is_alarm(topic_name):
            return None
        if len(topic_name) > MAX_TOPIC_BYTES or len(self.topics) >= MAX_TOPICS:
            self.refused = topic_name
            return None
        sensor = self.topics[topic_name] = _Sensor()
        return sensor

    def keep_only(self, topic_names: Iterable[bytes], entry_for: Callable[[bytes], EntryRules | None]) -> None:
        """Forget the fields of some topics that have no rule, and end their alarms. Raises StorageError."""
        now_ms = self._core.clock.now_ms()
        with self._one_batch():
            for topic_name in topic_names:
                entry, tracks = entry_for(topic_name), self.topics[topic_name].tracks
                rules = {} if entry is None else entry.rules
                last_ms = max((track.last_ms for track in tracks.values()), default=0)
                for name, track in list(tracks.items()):
                    if name not in rules or track.state not in (OK, *rules[name].limits):
                        del tracks[name]
                        self.unstored.add(topic_name)
                ended = [alarm for alarm in self._open.get(topic_name, ()) if alarm.field not in tracks]
                if ended:
                    changes = [alarm._replace(state=OK, value=None, since=now_ms) for alarm in ended]
                    self._send(topic_name, changes, now_ms, last_ms, None if entry is None else entry.silent_after_ms)

    def drop_quiet(self, topic_names: Iterable[bytes]) -> None:
        """Forget those topics that have no alarm and wait for none. Their marks must be below the stored positions."""
        for name in topic_names:
            if self.topics[name].is_quiet:
                del self.topics[name]
                self.unstored.add(name)

    def _send(
        self, topic_name: bytes, changes: Sequence[OpenAlarm], time_ms: int, last_ms: int, silent_after_ms: int | None
    ) -> None:
        """Add the alarms of one topic to the broker's batch. They go to one log, and so are stored together."""
        sensor = SENSORS + topic_name, self.topics[topic_name].encode()
        for change in changes:
            members = {
                "topic": topic_name.decode(),
                "state": change.state,
                "time_ms": time_ms,
                "last_ms": last_ms,
                "silent_after_ms": silent_after_ms,
                "field": change.field,
                "value": change.value,
                "limit": change.limit,
                "since_ms": change.since,
            }
            if change.unit is not None:
                members["unit"] = change.unit
            if change.urgent:
                members["urgent"] = True
            puts = [sensor, (open_key(topic_name, change.field), None if change.state == OK else to_json(change))]
            self._dispatcher.add_own(ALARMS + topic_name, json.dumps(members, ensure_ascii=False).encode(), puts)
            self._added.update(puts)
            self.unsynced_alarms += 1

    @contextmanager
    def _one_batch(self) -> Iterator[None]:
        """Append the alarms of the block. Raises StorageError unless the logs take all of them."""
        try:
            yield
        finally:
            added, self._added = self._added, {}
            self._dispatcher.buffer.flush()
            for key in added:
                if not key.startswith(SENSORS):
                    self._open.refresh(key)
        if any(self._core.storage.meta.get(key) != value for key, value in added.items()):
            raise StorageError("the log of the alarms has refused them")
