"""The operator: what he has noted about his sensors, and the topic entries that he writes from his notes."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, time
from random import Random
from typing import Any

from tests.history.changing_site.sensors import DAY_MS, LOCAL_FORMAT, QUANTITIES, ZONE, Family, Reading, Sensor

DEFAULT_RETENTION_DAYS = 7
OTHER_RETENTION_DAYS = 90
FOR_EVER = 1 << 62

type Timeline = tuple[tuple[int, tuple], ...]  # (from_ms, keys), oldest first; the first begins at 0


@dataclass(eq=False)
class Entry:
    """A topic entry, and its log. An entry that is no longer in the file remains for its log's sake."""

    log: str
    topic: str
    family: Family | None = None
    fields: dict[str, dict[str, Any]] = field(default_factory=dict)  # `path`, `scale` and `add`, in the first unit
    is_timed: bool = False
    has_history: bool = False
    per_topic: bool = False
    retention_days: int = DEFAULT_RETENTION_DAYS
    takes_topics: bool = True  # if not, it has an unused filter, or is absent
    is_written: bool = True
    style: str = "periods"  # of its corrections: or `until` alone, or `from` alone

    def log_of(self, sensor: Sensor) -> str:
        return f"{self.log}/{sensor.topic}" if self.per_topic else self.log


class Operator:
    def __init__(self, families: list[Family], rng: Random) -> None:
        self._rng = rng
        self.other = Entry("other", "#", retention_days=OTHER_RETENTION_DAYS, is_written=False)
        self.entries: list[Entry] = []
        self.stored_by: dict[Reading, Entry] = {}
        self.sinks: dict[str, dict[str, Any]] = {}
        self.bad_periods: list[tuple[list[Sensor], str, range]] = []
        # His notes, by sensor and field: (from_ms, encoding) and (from_ms, a further error).
        self.firmware = {
            (sensor, name): [(0, encoding)]
            for family in families
            for sensor in family.sensors
            for name, encoding in sensor.firmware.items()
        }
        self.errors: defaultdict[tuple[Sensor, str], list[tuple[int, float]]] = defaultdict(list)

    # Entries.

    def present(self, sensor: Sensor) -> Entry:
        """Return the entry that takes a sensor's new messages."""
        taking = {entry.topic: entry for entry in self.entries if entry.takes_topics}
        return taking.get(sensor.topic) or taking.get(sensor.family.topic_filter) or self.other

    def taking(self, family: Family) -> list[Entry]:
        return [entry for entry in self.entries if entry.family is family and entry.takes_topics]

    def add(self, family: Family, topic: str, like: Entry | None = None) -> Entry:
        log = f"{family.kind}{len(self.entries) + 1}"
        entry = replace(like, log=log, topic=topic, fields=dict(like.fields)) if like else Entry(log, topic, family)
        entry.style = self._rng.choice(["periods", "until", "from"])
        self.entries.append(entry)
        return entry

    def remove(self, entry: Entry) -> None:
        entry.takes_topics = entry.is_written = False

    def describe(self, entry: Entry, name: str) -> None:
        """Write a field's keys as one of the entry's sensors sends it now."""
        sensors = [sensor for sensor in entry.family.sensors if sensor.topic == entry.topic] or entry.family.sensors
        entry.fields[name] = self._keys_at(self._rng.choice(sensors), name, FOR_EVER)

    def reach_the_past(self, sensors: list[Sensor], from_ms: int = 0) -> None:
        """Before a change that concerns readings in logs without an entry, name these logs again."""
        for sensor in sensors:
            for reading in sensor.readings:
                entry = self.stored_by.get(reading, self.other)
                if entry is not self.other and reading.time_ms >= from_ms:
                    entry.is_written = True

    def complete_former_logs(self, family: Family) -> None:
        """A log that no entry names gets no fields and no time keys from the present entry, so he writes them."""
        for sensor in family.sensors:
            present = self.present(sensor)
            for entry in self.entries_with_readings(sensor):
                lacking = [name for name in present.fields if name not in entry.fields]
                if entry.family and not entry.takes_topics and (lacking or present.is_timed > entry.is_timed):
                    entry.is_written = True
                    entry.is_timed |= present.is_timed
                    for name in lacking:
                        self.describe(entry, name)

    def entries_with_readings(self, sensor: Sensor) -> list[Entry]:
        return list(dict.fromkeys(self.stored_by[one] for one in sensor.readings if one in self.stored_by))

    # The file.

    def topics(self) -> list[dict[str, Any]]:
        """Return the list `topics`. The entries of single sensors stand above the general ones."""
        written = sorted((entry for entry in self.entries if entry.is_written), key=lambda entry: "+" in entry.topic)
        topics = [self._written(entry) for entry in written]
        if self.other.has_history:
            topics.append({"topic": "#", "log": "other", "retention": f"{OTHER_RETENTION_DAYS}d", "history": "10y"})
        return topics

    def _written(self, entry: Entry) -> dict[str, Any]:
        family = entry.family
        keys = {
            "topic": entry.topic if entry.takes_topics else f"unused/{entry.log}",
            "log": entry.log,
            "retention": not entry.takes_topics and "unlimited",  # as it was while no entry named the log
            "history": entry.has_history and "10y",
            "per_topic": entry.per_topic,
            "only_changes": family.only_changes,
            "fields": {name: self._written_field(entry, name) for name in entry.fields},
            "corrections": [item for name in entry.fields for item in self._corrections(entry, name)],
        }
        if entry.is_timed:
            local = {"time_field": "at", "time_format": LOCAL_FORMAT, "time_zone": ZONE.key}
            keys |= local if family.clock == "local" else {"time_field": "ts"}
            keys["readings"] = family.sends_lists and "samples"
        return {key: value for key, value in keys.items() if value}

    def _written_field(self, entry: Entry, name: str) -> dict[str, Any]:
        quantity, defaults = QUANTITIES[name], {"path": name, "scale": 1, "add": 0}
        converted = _converted(entry.fields[name], entry.family.factors[name])
        keys = {key: value for key, value in converted.items() if value != defaults[key]}
        keys["unit"] = entry.family.units[name]
        if quantity.valid:
            keys["valid"] = quantity.valid
        if quantity.above and entry.takes_topics:
            keys["alarm"] = {"above": quantity.above}
        return keys

    # Corrections.

    def _keys_at(self, sensor: Sensor, name: str, time_ms: int) -> dict[str, Any]:
        encoding = next(one for from_ms, one in reversed(self.firmware[sensor, name]) if from_ms <= time_ms)
        error = sum(error for from_ms, error in self.errors[sensor, name] if from_ms <= time_ms)
        return {"path": encoding.path, "scale": encoding.scale, "add": round(encoding.add - error, 6)}

    def _span(self, entry: Entry, sensor: Sensor, name: str) -> range:
        """Return the times of a sensor for which an entry must describe a field. He corrects nothing else there."""
        is_present = self.present(sensor) is entry
        times = []
        for reading in sensor.readings:
            own = self.stored_by.get(reading)
            if own is entry or (is_present and (own is None or name not in own.fields)):
                times.append(reading.time_ms)
        if is_present:
            latest_ms = sensor.readings[-1].time_ms if sensor.readings else 0
            return range(min(times, default=latest_ms + 1), FOR_EVER)
        return range(min(times), max(times) + 1) if times else range(0)

    def _timeline(self, sensor: Sensor, name: str, span: range, keys: tuple[str, ...]) -> Timeline:
        notes = self.firmware[sensor, name] + self.errors[sensor, name]
        timeline = []
        for from_ms in sorted({span.start, *(from_ms for from_ms, _ in notes if from_ms in span)}):
            found = self._keys_at(sensor, name, from_ms)
            values = tuple((key, found[key]) for key in keys)
            if not timeline or timeline[-1][1] != values:
                timeline.append((from_ms if timeline else 0, values))
        return tuple(timeline)

    def _corrections(self, entry: Entry, name: str) -> list[dict[str, Any]]:
        spans = {sensor: span for sensor in entry.family.sensors if (span := self._span(entry, sensor, name))}
        items = []
        for keys in ("path", "scale"), ("add",):
            own = tuple((key, entry.fields[name][key]) for key in keys)
            timelines = {sensor: self._timeline(sensor, name, span, keys) for sensor, span in spans.items()}
            # What most sensors have in common needs no `topic`, and stands last.
            shared = next((one for one, n in Counter(timelines.values()).items() if 2 * n > len(spans)), ((0, own),))
            for sensor, timeline in timelines.items():
                if timeline != shared:
                    items += self._items(entry, name, sensor.topic, timeline, own if shared == ((0, own),) else None)
            items += self._items(entry, name, None, shared, own)
        return items + self._bad_items(entry, name, spans)

    def _bad_items(self, entry: Entry, name: str, spans: dict[Sensor, range]) -> list[dict[str, Any]]:
        """A period that an earlier item covers is refused, so he leaves it out."""
        items, marked = [], []
        for sensors, bad_field, period in self.bad_periods:
            # The present entry keeps a period without readings too, because it ends a held value.
            listed = (sensor for sensor in sensors if sensor in spans)
            concerned = [one for one in listed if spans[one].start < period.stop or self.present(one) is entry]
            covering = [some for some, wide in marked if period.start in wide and period[-1] in wide]
            if bad_field == name and concerned and not any(set(concerned) <= set(some) for some in covering):
                marked.append((sensors, period))
                topic = None if len(sensors) > 1 else sensors[0].topic
                items.append(_item(entry, topic, period.start, period.stop, {name: {"valid": False}}))
        return items

    @staticmethod
    def _items(entry: Entry, name: str, topic: str | None, timeline: Timeline, default: tuple | None) -> list[dict]:
        """Return the corrections for a timeline. With only `until` or only `from`, they rely on the first match."""
        ends = [from_ms for from_ms, _ in timeline[1:]] + [0]
        periods = [(from_ms, until_ms, keys) for (from_ms, keys), until_ms in zip(timeline, ends, strict=True)]
        if entry.style == "periods":
            periods = [period for period in periods if period[2] != default]
        else:
            if entry.style == "until":
                periods = [(0, until_ms, keys) for _, until_ms, keys in periods]
            else:
                periods = [(from_ms, 0, keys) for from_ms, _, keys in reversed(periods)]
            if periods[-1][2] == default:
                periods.pop()
        factor = entry.family.factors[name]
        return [
            _item(entry, topic, from_ms, until_ms, {name: _converted(dict(keys), factor)})
            for from_ms, until_ms, keys in periods
        ]


def _converted(keys: dict[str, Any], factor: float) -> dict[str, Any]:
    return {key: value if key == "path" else value * factor for key, value in keys.items()}


def _item(entry: Entry, topic: str | None, from_ms: int, until_ms: int, fields: dict[str, Any]) -> dict[str, Any]:
    keys = {"topic": topic, "from": _moment(entry, from_ms), "until": _moment(entry, until_ms), "fields": fields}
    return {key: value for key, value in keys.items() if value}


def _moment(entry: Entry, time_ms: int) -> str | None:
    """Write a time in the entry's `time_zone`: as a day, if it is midnight there."""
    if time_ms < DAY_MS:
        return None
    zone = ZONE if entry.is_timed and entry.family.clock == "local" else UTC
    moment = datetime.fromtimestamp(time_ms // 1000, zone)
    return f"{moment:%Y-%m-%d}" if moment.time() == time() else f"{moment:%Y-%m-%dT%H:%M}"
