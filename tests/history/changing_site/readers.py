"""Ask each reader, and compare its answer with the true values."""

import json
from collections import Counter, defaultdict
from datetime import datetime
from random import Random
from typing import Any, NamedTuple

from tests.history.changing_site import reports
from tests.history.changing_site.broker import START_MS, Site
from tests.history.changing_site.entries import Operator
from tests.history.changing_site.sensors import DAY_MS, HOUR_MS, QUANTITIES, Family, Reading, Sensor

TOLERANCE = 1e-4
HYSTERESIS = 0.02  # the default margin of an alarm, as a share of its threshold


class Finding(NamedTuple):
    reader: str
    fault: str  # such as "incorrect value", "missing" or "twice"
    detail: str


def _differ(found: float | None, true: float | None) -> bool:
    return found is not true if found is None or true is None else abs(found - true) > TOLERANCE


def _time_ms(text: str) -> int:
    return round(1000 * datetime.fromisoformat(text).timestamp())


class Readers:
    """Knows the true values, which fields the operator has described, and which readings must still exist."""

    def __init__(self, site: Site, operator: Operator, rng: Random) -> None:
        self._site, self._operator, self._rng = site, operator, rng
        self.findings: list[Finding] = []
        self.compared: Counter[str] = Counter()  # how many values of each reader were compared with the truth
        self.in_history: set[Reading] = set()
        self.edited_ms = 0  # when the configuration was last changed
        self.misdescribed: set[Sensor] = set()  # their firmware is new, and the operator doesn't know yet
        self._existing: dict[Sensor, list[Reading]] = {}  # as the last chart of `n` has shown
        self._alarms: set[tuple[str, str]] = set()  # open at the last look
        self._excused: dict[str, set[Reading]] = {}  # by sink: the readings that it needn't write
        self._written: defaultdict[str, set[Reading]] = defaultdict(set)

    def note(self, reader: str, fault: str, detail: str) -> None:
        self.findings.append(Finding(reader, fault, detail))

    # What the operator may expect.

    def has_message(self, reading: Reading) -> bool:
        if reading.arrival_ms is None:
            return False
        retention_ms = self._operator.stored_by[reading].retention_days * DAY_MS
        return self._site.clock.now_ms() < reading.arrival_ms + retention_ms

    def _must_exist(self, reading: Reading) -> bool:
        return reading in self.in_history or self.has_message(reading)

    def is_readable(self, sensor: Sensor) -> bool:
        """Without the key `readings`, nothing finds the readings in a list."""
        return self._operator.present(sensor).is_timed or not sensor.family.sends_lists

    def _fields(self, sensor: Sensor) -> list[str]:
        is_described = self.is_readable(sensor) and sensor not in self.misdescribed
        return list(self._operator.present(sensor).fields) if is_described else []

    def _by_time(self, sensor: Sensor) -> dict[int, Reading]:
        """Return the uploaded readings, oldest first. Without time keys, a reading has the time of its arrival."""
        present, stored_by = self._operator.present(sensor), self._operator.stored_by
        uploaded = (one for one in sensor.readings if one.arrival_ms)
        found = {
            one.time_ms if present.is_timed or stored_by[one].is_timed else one.arrival_ms: one for one in uploaded
        }
        return dict(sorted(found.items()))

    def _series(self, sensor: Sensor, name: str) -> reports.Series:
        existing = self._existing[sensor]
        return [(time_ms, one.values[name]) for time_ms, one in self._by_time(sensor).items() if one in existing]

    def _compare(self, reader: str, found: float | None, true: float | None, what: str) -> None:
        self.compared[reader] += 1
        if _differ(found, true):
            self.note(reader, "incorrect value", f"{what} is {found}, but should be {true}")

    def _describe(self, sensor: Sensor, reading: Reading) -> str:
        return f"{sensor.topic} {json.dumps(reading.sent)} in log {self._operator.stored_by[reading].log}"

    def _judge_rows(self, reader: str, sensor: Sensor, rows: list[tuple[int, dict]], needed: list[Reading]) -> list:
        """Check rows of (time, values), and return their readings. Each needed reading must be among them."""
        by_time, found = self._by_time(sensor), []
        for time_ms, row in rows:
            reading = by_time.get(time_ms)
            if reading is None or row.get("n", reading.number) != reading.number:
                self.note(reader, "wrong time", f"{sensor.topic} has no reading {row} at {time_ms}")
                continue
            if reading in found:
                self.note(reader, "twice", self._describe(sensor, reading))
            found.append(reading)
            for name in self._fields(sensor) if reader != "presence" else ():
                self._compare(
                    reader, row.get(name), reading.values[name], f"{name} of {self._describe(sensor, reading)}"
                )
        for reading in needed:
            if reading not in found:
                self.note(reader, "missing", self._describe(sensor, reading))
        return found

    # Charts and reports.

    def _points(self, reader: str, topic: str, **parameters: Any) -> defaultdict[str, list[dict]] | None:
        """Return the points by topic, from one of the two routes; None after a refusal."""
        route = self._rng.choice(["history", "series"])
        answer = self._site.ask(route, topic=topic, **parameters)
        if answer.status != 200:
            self.note(reader, "refused", f"{topic} {parameters}: {answer.body.decode()}")
            return None
        points = answer.json()
        if route == "series":
            points = [one | point for one in points["series"] for point in one["points"]]
        by_topic = defaultdict(list)
        for point in points:
            by_topic[point.get("topic", topic)].append(point)
        return by_topic

    def _some(self, family: Family, name: str) -> tuple[str, list[Sensor]]:
        """Choose the family's filter or one topic, and return it with the sensors whose field is described."""
        sensors = [sensor for sensor in family.sensors if name in self._fields(sensor)]
        if len(sensors) == len(family.sensors) and self._rng.random() < 0.7:
            return family.topic_filter, sensors
        sensor = self._rng.choice(sensors)
        return sensor.topic, [sensor]

    def _period(self, family: Family) -> range:
        """Choose a period of whole hours, or one until now. Readings lie exactly on its ends."""
        now_ms = self._site.clock.now_ms()
        times = sorted({one.time_ms for sensor in family.sensors for one in self._existing.get(sensor, ())})
        if len(times) < 2 or self._rng.random() < 0.5:
            return range(START_MS, now_ms + 1)
        return range(*sorted(self._rng.sample(times, 2)))

    def check_presence(self, family: Family) -> None:
        """Find out which readings exist. Retention may be late, but all other readers must then agree."""
        points = self._points("presence", family.topic_filter, field="n", points="all") or defaultdict(list)
        for sensor in filter(self.is_readable, family.sensors):
            rows = [(point["time"], {"n": point["value"]}) for point in points[sensor.topic]]
            needed = list(filter(self._must_exist, sensor.readings))
            self._existing[sensor] = self._judge_rows("presence", sensor, rows, needed)
            self.compared["expired"] += len(self._by_time(sensor)) - len(rows)

    def check_charts(self, family: Family) -> None:
        for name in family.fields:
            if any(name in self._fields(sensor) for sensor in family.sensors):
                self._check_raw_chart(family, name)
                self._check_report(family, name)

    def _check_raw_chart(self, family: Family, name: str) -> None:
        topic, sensors = self._some(family, name)
        points = self._points("chart", topic, field=name, points="all")
        for sensor in sensors if points is not None else ():
            true = {time_ms: value for time_ms, value in self._series(sensor, name) if value is not None}
            self._compare_points("chart", points[sensor.topic], true, f"{name} of {sensor.topic}")
            if units := {point.get("unit") for point in points[sensor.topic]} - {family.units[name]}:
                self.note("chart", "wrong unit", f"{name} of {sensor.topic} has {units}")

    def _compare_points(self, reader: str, points: list[dict], true: dict[int, float], what: str) -> None:
        found = {point["time"]: point["value"] for point in points}
        if len(found) < len(points):
            self.note(reader, "twice", what)
        default = 0 if reader in ("increase", "consumption") else None  # no growth may have a point, or none
        for time_ms in sorted(found.keys() | true.keys()):
            self._compare(reader, found.get(time_ms, default), true.get(time_ms, default), f"{what} at {time_ms}")

    def _check_report(self, family: Family, name: str) -> None:
        (topic, sensors), period = self._some(family, name), self._period(family)
        step_ms = self._rng.choice([DAY_MS, 7 * DAY_MS, *([6 * HOUR_MS] if len(period) < 10 * DAY_MS else [])])
        asked = {"field": name, "from": f"@{period.start}", "until": f"@{period.stop}", "step": f"{step_ms // 1000}s"}
        if QUANTITIES[name].usual is None:
            reader = aggregate = self._rng.choice(["increase", "consumption"])
            asked["look_back"] = "1000d"
        elif family.only_changes:
            reader, aggregate = "held", self._rng.choice(["mean", "min", "max"])
        else:
            reader, aggregate = "steps", self._rng.choice(["mean", *reports.PLAIN])
        points = self._points(reader, topic, aggregate=aggregate, **asked)
        for sensor in sensors if points is not None else ():
            series = self._series(sensor, name)
            if reader == "held":
                until_now = range(period.start, min(period.stop, self._site.clock.now_ms()))
                # No value holds into a bad period, even if the sensor was silent in it.
                gaps = [(bad.start, None) for bad_field, bad in sensor.bad_periods if bad_field == name]
                true = reports.held(sorted(dict(series + gaps).items()), aggregate, until_now, step_ms)
            elif reader == "steps":
                true = reports.plain(series, aggregate, period, step_ms)
            else:
                true = getattr(reports, aggregate)(series, period, step_ms)
            self._compare_points(reader, points[sensor.topic], true, f"{aggregate} of {sensor.topic} for {asked}")

    def check_two_units(self, family: Family, name: str, former_logs: list[str]) -> None:
        """While former logs have another unit, a chart is right, or its refusal names such a log."""
        for sensor in family.sensors:
            entries = {self._operator.stored_by[one] for one in self._existing.get(sensor, ()) if one.values[name]}
            logs = {entry.log for entry in entries}
            # With readings in only one unit, the chart has that unit.
            if name in self._fields(sensor) and logs.intersection(former_logs) and logs.difference(former_logs):
                answer = self._site.ask("history", topic=sensor.topic, field=name, points="all")
                self.compared["refusal"] += 1
                if answer.status != 422:
                    self.note("chart", "incorrect value", f"{name} of {sensor.topic} mixes two units")
                elif not any(log in answer.body.decode() for log in former_logs):
                    self.note("chart", "no advice", f"none of {former_logs} is in {answer.body.decode()}")

    # Commands.

    def _rows_of(self, reader: str, *words: str) -> list[dict]:
        ran = self._site.command(*words)
        if ran.code:
            self.note(reader, "refused", f"{' '.join(words)}: {ran.err}")
        return [json.loads(line) for line in ran.out.splitlines()]

    def _query(self, needed: dict[Sensor, list[Reading]], *words: str, condition: str = "true") -> defaultdict:
        """Return (time, row) by topic. A field has a column only if some selected reading's entry describes it."""
        names = sorted({name for sensor, readings in needed.items() if readings for name in self._fields(sensor)})
        statement = f"select {', '.join(['topic', 'time', *names])} from readings where {condition}"
        rows = defaultdict(list)
        for row in self._rows_of("SQL", "query", statement, "--json", *words):
            rows[row["topic"]].append((_time_ms(row["time"]), row))
        return rows

    def check_sql(self, family: Family) -> None:
        period, needed = self._period(family), {}
        for sensor in filter(self.is_readable, family.sensors):
            in_period = [one for time_ms, one in self._by_time(sensor).items() if time_ms in period]
            needed[sensor] = [one for one in in_period if one in self._existing[sensor]]
        words = self._rng.choice([[], ["--topic", family.topic_filter]])
        rows = self._query(needed, *words, "--from", f"@{period.start}", "--until", f"@{period.stop}")
        for sensor, readings in needed.items():
            if surplus := set(self._judge_rows("SQL", sensor, rows[sensor.topic], readings)).difference(readings):
                self.note("SQL", "surplus", f"{self._describe(sensor, surplus.pop())}, for {period}")

    def check_export(self, sensor: Sensor) -> None:
        """Export a topic, or each of its logs if it has several."""
        needed = list(filter(self.has_message, sensor.readings))
        if not needed or not self.is_readable(sensor):
            return
        entries = self._operator.entries_with_readings(sensor)
        logs = list(dict.fromkeys(self._operator.stored_by[one].log_of(sensor) for one in needed))
        selections = [[sensor.topic]] if len(entries) == 1 else [[log, "--topic", sensor.topic] for log in logs]
        fields = self._rng.choice([[], [word for name in self._fields(sensor) for word in ("--field", name)]])
        rows = [row for words in selections for row in self._rows_of("export", "export", "jsonl", *words, *fields)]
        self._judge_rows("export", sensor, [(row["time_ms"], row) for row in rows], needed)

    # Last values and alarms.

    def check_last_values(self, sensor: Sensor) -> None:
        if not self._fields(sensor):
            return
        answer = self._site.ask("values", topic=sensor.topic).json()
        shown = {value["field"]: value for value in answer["values"]}
        by_time = self._by_time(sensor)
        for name in self._fields(sensor):
            series, value, what = self._series(sensor, name), shown.get(name), f"{name} of {sensor.topic}"
            newest_ms = max((time_ms for time_ms, true in series if true is not None), default=0)
            if value is None:
                is_truly_bad = name in answer["bad"] and series and series[-1][1] is None
                if newest_ms and (sensor.family.only_changes or not is_truly_bad):
                    self.note("last value", "missing", what)
                continue
            # An alarm rule may hold a value whose message has expired, with the time that it had without time keys.
            expired = {one.arrival_ms: one for one in sensor.readings if one not in self._existing[sensor]}
            if (reading := (expired | by_time).get(value["time"])) is None or value["time"] < newest_ms:
                self.note("last value", "wrong time", f"{what} is {value}, but the newest is from {newest_ms}")
                continue
            what = f"{name} of {self._describe(sensor, reading)}"
            reader = "last value" if reading in self._existing[sensor] else "expired last value"
            self._compare(reader, value["value"], reading.values[name], what)
            if value["unit"] != sensor.family.units[name]:
                self.note(reader, "wrong unit", f"{what} has {value['unit']}")
            last = by_time[max(by_time)]
            if last in self._existing[sensor] and (value["quality"] == "good") != (last.values[name] is not None):
                self.note(reader, "wrong quality", f"{what} is {value['quality']}, after {json.dumps(last.sent)}")

    def check_alarms(self, sensors: list[Sensor]) -> None:
        alarms = [alarm for alarm in self._site.ask("alarms").json()["alarms"] if alarm["state"] == "above"]
        is_open = {(alarm["topic"], alarm["field"]): alarm for alarm in alarms}
        for sensor in sensors:
            for name in self._fields(sensor):
                if QUANTITIES[name].above:
                    self._check_alarm(sensor, name, is_open.get((sensor.topic, name)))
        self._alarms = set(is_open)

    def _check_alarm(self, sensor: Sensor, name: str, alarm: dict | None) -> None:
        limit, readings = QUANTITIES[name].above, list(self._by_time(sensor).values())
        if not readings:
            return
        last = readings[-1]
        what = f"{name} of {self._describe(sensor, last)}, truly {last.values[name]}"
        is_new = last.arrival_ms > self.edited_ms
        if alarm is not None and (sensor.topic, name) not in self._alarms:
            # Since the last look, only new readings can have raised it, or an edit with a value that still holds.
            causes = [one for one in readings if one.arrival_ms > self.edited_ms]
            if sensor.family.only_changes:
                causes += [one for one in readings if one.values[name] is not None][-1:]
            self.compared["alarm"] += 1
            if not any(
                (one.values[name] or 0) > limit and not _differ(alarm["value"], one.values[name]) for one in causes
            ):
                self.note("alarm", "false alarm", f"with the value {alarm['value']}; the last is {what}")
        # A held value counts after an edit too. But what an earlier entry has stored raises no alarm.
        is_own = self._operator.stored_by[last] is self._operator.present(sensor)
        is_held = sensor.family.only_changes and is_own and self._must_exist(last)
        if (value := last.values[name]) is not None and (is_new or is_held):
            self.compared["alarm"] += 1
            if value > limit and alarm is None:
                self.note("alarm", "no alarm", what)
            elif value < limit * (1 - HYSTERESIS) and alarm is not None:
                self.note("alarm", "no all-clear", what)

    # Sinks.

    def expect_sink(self, sink: str, family: Family) -> None:
        """A new sink must write each reading whose message exists, and all later ones."""
        uploaded = [one for sensor in family.sensors for one in sensor.readings if one.arrival_ms]
        self._excused[sink] = {one for one in uploaded if not self.has_message(one)}

    def check_sinks(self, families: dict[str, Family]) -> None:
        """Check the rows since the last look. Rows never change, so a later correction doesn't concern them."""
        rows = defaultdict(list)
        for sink, row in self._site.take_rows():
            rows[sink, row["topic"]].append((_time_ms(row["time"]), row))
        for sink, family in families.items():
            for sensor in family.sensors:
                written, excused = self._written[sink], self._excused[sink]
                needed = [one for one in sensor.readings if one.arrival_ms and one not in written | excused]
                found = self._judge_rows("sink", sensor, rows[sink, sensor.topic], needed)
                for reading in written.intersection(found):
                    self.note("sink", "twice", self._describe(sensor, reading))
                written.update(found)
                excused.update(needed)  # report a missing row once

    def check_past_of_sink(self, sink: str, family: Family, warnings: list[str]) -> None:
        """A sink doesn't read the history. The edit must say so, and its query must give exactly the rest."""
        existing = {sensor: self._existing[sensor] for sensor in family.sensors}
        lacking = {sensor: [one for one in some if one not in self._written[sink]] for sensor, some in existing.items()}
        if not any(lacking.values()):
            return
        self.compared["past of a sink"] += 1
        if not any(sink in warning and "log_offset is null" in warning for warning in warnings):
            self.note("sink", "no advice", f"{sink} lacks readings of a history, but the warnings are {warnings}")
        rows = self._query(lacking, "--topic", family.topic_filter, condition="log_offset is null")
        for sensor, needed in lacking.items():
            for reading in set(self._judge_rows("SQL", sensor, rows[sensor.topic], needed)).difference(needed):
                self.note("sink", "twice", f"{self._describe(sensor, reading)} is in the sink and in the query")
