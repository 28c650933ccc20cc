"""The life of a changing site: random steps of its sensors and its operator, and after each a look at the readers."""

import json
import tempfile
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from random import Random

from highway.errors import HighwayError
from tests.history.changing_site.broker import START_MS, Site, running_site
from tests.history.changing_site.entries import Entry, Operator
from tests.history.changing_site.readers import Finding, Readers
from tests.history.changing_site.sensors import DAY_MS, HOUR_MS, KINDS, QUANTITIES, Family, Reading, Sensor

STEPS = 20
KINDS_OF_A_SITE = 2
UPLOAD_DELAY_MS = 20 * 60_000  # sensors measure at whole hours, and upload so much later


class ImpossibleError(Exception):
    """A step isn't possible now. It has changed nothing."""


class Run:
    def __init__(self, site: Site, seed: int) -> None:
        self.site, self.rng = site, Random(seed)
        self.families = [Family(kind, self.rng) for kind in self.rng.sample(list(KINDS), KINDS_OF_A_SITE)]
        self.sensors = [sensor for family in self.families for sensor in family.sensors]
        self.operator = Operator(self.families, self.rng)
        # The readers have their own random numbers, so that their answers can't change the story.
        self.readers = Readers(site, self.operator, Random(f"{seed} readers"))
        self.hour_ms = START_MS  # of the last measurement
        self.story: list[str] = []
        self.steps: Counter[str] = Counter()
        self.report: list[str] = []  # the story and the file at the first finding
        self._sinks: dict[str, Family] = {}
        self._expired: set[Reading] = set()

    def live(self) -> None:
        self.site.restart()
        self.measure(self.families[0])
        self.measure(self.families[0])
        weights = {
            self.measure: 5,
            self.go_offline: 2,
            self.wait: 3,
            self.add_entry: 6,
            self.add_field: 5,
            self.add_time_keys: 2,
            self.add_history: 2,
            self.give_other_a_history: 1,
            self.calibrate: 3,
            self.update_firmware: 3,
            self.mark_bad_period: 2,
            self.change_unit: 1,
            self.rename_log: 2,
            self.split_log: 2,
            self.join_logs: 1,
            self.add_sink: 2,
        }
        while self.steps.total() < STEPS:
            (step,) = self.rng.choices(list(weights), list(weights.values()))
            # One family gets most edits, so that they meet each other.
            (family,) = self.rng.choices(self.families, [3, 1])
            with suppress(ImpossibleError):
                step(family)
                self.steps[step.__name__] += 1
        self.measure(self.families[0])
        for family in self.families:
            self.look(family, with_commands=True)

    def tell(self, event: str) -> None:
        self.story.append(f"{datetime.fromtimestamp(self.site.clock.now_ms() // 1000, UTC):%Y-%m-%d %H:%M} {event}")

    # Looking.

    def look(self, family: Family, *, with_commands: bool = False) -> None:
        readers = self.readers
        self._look_at_live_readers()
        readers.check_presence(family)
        readers.check_charts(family)
        for sensor in family.sensors:
            readers.check_last_values(sensor)
        if with_commands or self.rng.random() < 0.2:
            readers.check_sql(family)
        if with_commands or self.rng.random() < 0.3:
            readers.check_export(self.rng.choice(family.sensors))
        self.keep_report()

    def _look_at_live_readers(self) -> None:
        self.site.catch_up()
        self.readers.check_alarms(self.sensors)
        self.readers.check_sinks(self._sinks)
        self.keep_report()

    def keep_report(self) -> None:
        if self.readers.findings and not self.report:
            self.report = [*self.story, "topics:", *(f"- {json.dumps(one)}" for one in self.operator.topics())]

    # The sensors, and time.

    def measure(self, family: Family, hours: int | None = None) -> None:
        hours = hours or self.rng.choice([2, 3, 6, 12, 24])
        self._keep_times(self.hour_ms + hours * HOUR_MS)
        self.upload(hours)
        self.look(family)

    def upload(self, hours: int) -> None:
        self.hour_ms += hours * HOUR_MS
        self.site.skip_to(self.hour_ms + UPLOAD_DELAY_MS)
        messages = []
        for sensor in self.sensors:
            if sensor.family.sends_lists:
                sensor.measure(self.hour_ms - HOUR_MS, self.rng)
            if not sensor.family.only_changes or self.rng.random() < 0.6:
                sensor.measure(self.hour_ms, self.rng)
            sensor.is_offline &= self.rng.random() < 0.7
            if not sensor.is_offline:
                messages += [(sensor, message) for message in sensor.messages(self.rng)]
        arrivals = self.site.send([(sensor.topic, sensor.payload_of(message)) for sensor, message in messages])
        for (sensor, message), arrival_ms in zip(messages, arrivals, strict=True):
            for reading in message:
                reading.arrival_ms = arrival_ms
                self.operator.stored_by[reading] = self.operator.present(sensor)
        uploads = (f"{sensor.topic} {[reading.number for reading in message]}" for sensor, message in messages)
        self.tell(f"uploads: {', '.join(uploads)}")
        self._note_histories()
        self._expire()

    def _note_histories(self) -> None:
        """A history keeps each reading whose message exists while the log's entry has `history`."""
        for reading, entry in self.operator.stored_by.items():
            if entry.has_history and self.readers.has_message(reading):
                self.readers.in_history.add(reading)

    def _expire(self) -> None:
        """Let retention delete what is due now, and not between the questions to two readers."""
        expired = {reading for reading in self.operator.stored_by if not self.readers.has_message(reading)}
        if expired != self._expired or self.rng.random() < 0.2:
            self._expired = expired
            self.site.catch_up()
            self.site.pass_days(0)

    def go_offline(self, family: Family) -> None:
        sensor = self.rng.choice(family.sensors)
        if family.clock is None or not self.operator.present(sensor).is_timed:
            raise ImpossibleError
        sensor.is_offline = True
        self.tell(f"{sensor.topic} goes offline")
        self.upload(3)
        self._look_at_live_readers()

    def wait(self, family: Family) -> None:
        days = self.rng.choice([3, 6, 9, 9, 40, 95])
        if self.hour_ms + days * DAY_MS > START_MS + 200 * DAY_MS:
            raise ImpossibleError  # in autumn, an hour of local time comes twice
        self.tell(f"{days} days pass")
        self.site.pass_days(0)
        self._keep_times(self.hour_ms + days * DAY_MS)
        self.hour_ms += days * DAY_MS
        self.site.skip_to(self.hour_ms + UPLOAD_DELAY_MS)
        self._expire()
        self.look(family)

    def _keep_times(self, time_ms: int) -> None:
        """Blocks whose messages have expired keep their times, so the operator adds the time keys before that."""
        for family in self.families:
            untimed = [
                sensor for sensor in family.sensors if family.clock and not self.operator.present(sensor).is_timed
            ]
            readings = [one for sensor in untimed for one in sensor.readings if one in self.readers.in_history]
            if any(
                one.arrival_ms + self.operator.stored_by[one].retention_days * DAY_MS < time_ms + DAY_MS
                for one in readings
            ):
                if self.operator.present(untimed[0]) is self.operator.other:
                    self.operator.add(family, family.topic_filter)
                for entry in self.operator.taking(family):
                    entry.is_timed = True
                self.apply(family, f"time keys for all of {family.topic_filter}")
                self.site.pass_days(0)

    # The operator.

    def apply(self, family: Family, edit: str) -> list[str]:
        """Write the file, reload or restart, and look at the readers. Return the warnings."""
        warnings = self._load(family, edit)
        self.look(family)
        return warnings

    def _load(self, family: Family, edit: str) -> list[str]:
        self.operator.complete_former_logs(family)
        self.site.clock.skipped_s += 1
        self.readers.edited_ms = self.site.clock.now_ms()
        how = self.rng.choice([self.site.reload, self.site.reload, self.site.restart])
        self.tell(f"{how.__name__}: {edit}")
        self.site.lines.clear()
        warnings = how(*self.operator.topics(), sinks=self.operator.sinks)
        self._note_histories()
        return warnings + self.site.lines.messages

    def _some_entries(self, entries: list[Entry]) -> list[Entry]:
        """Choose all entries, or one of a single sensor. So no entry knows less than the general one below it."""
        return self.rng.choice([entries, *([entry] for entry in entries if "+" not in entry.topic)])

    def _described_field(self, sensor: Sensor) -> str | None:
        fields = list(self.operator.present(sensor).fields)
        return self.rng.choice(fields) if fields else None

    def _past_hour(self, sensor: Sensor) -> int:
        """Choose the time of a reading, or the midnight before it."""
        time_ms = self.rng.choice([self.hour_ms, *(reading.time_ms for reading in sensor.readings)])
        return self.rng.choice([time_ms, time_ms, time_ms - time_ms % DAY_MS])

    def add_entry(self, family: Family) -> None:
        if self.operator.taking(family):
            raise ImpossibleError
        entry = self.operator.add(family, family.topic_filter)
        entry.is_timed = family.clock is not None and self.rng.random() < 0.6
        entry.has_history = self.rng.random() < 0.4
        entry.per_topic = not entry.has_history and self.rng.random() < 0.25
        for name in family.fields:
            if self.rng.random() < 0.7:
                self.operator.describe(entry, name)
        self.apply(family, f"the entry {entry.log}")

    def add_field(self, family: Family) -> None:
        name = self.rng.choice(family.fields)
        entries = self._some_entries([entry for entry in self.operator.taking(family) if name not in entry.fields])
        if not entries:
            raise ImpossibleError
        for entry in entries:
            self.operator.describe(entry, name)
        self.apply(family, f"the field {name} in {_logs(entries)}")

    def add_time_keys(self, family: Family) -> None:
        entries = self._some_entries([entry for entry in self.operator.taking(family) if not entry.is_timed])
        if not entries or family.clock is None:
            raise ImpossibleError
        for entry in entries:
            entry.is_timed = True
        self.apply(family, f"time keys in {_logs(entries)}")

    def add_history(self, family: Family) -> None:
        entries = [entry for entry in self.operator.taking(family) if not entry.has_history and not entry.per_topic]
        if not entries:
            raise ImpossibleError
        entry = self.rng.choice(entries)
        entry.has_history = True
        self.apply(family, f"a history for {entry.log}")

    def give_other_a_history(self, family: Family) -> None:
        if self.operator.other.has_history:
            raise ImpossibleError
        self.operator.other.has_history = True
        self.apply(family, "a history for other")

    def calibrate(self, family: Family) -> None:
        sensor = self.rng.choice(family.sensors)
        name = self._described_field(sensor)
        if name is None or QUANTITIES[name].usual is None:
            raise ImpossibleError
        error, from_ms = self.rng.choice([0.4, -0.4, 6, -6]), self.rng.choice([0, self._past_hour(sensor)])
        sensor.find_error(name, error, from_ms)
        self.operator.errors[sensor, name].append((from_ms, error))
        self.operator.reach_the_past([sensor], from_ms)
        self.apply(family, f"{name} of {sensor.topic} has read {error} too high since {from_ms}")

    def update_firmware(self, family: Family) -> None:
        """The operator knows of an update beforehand, or notices it after some readings."""
        sensors = self.rng.choice([family.sensors, [self.rng.choice(family.sensors)]])
        name, from_ms = self.rng.choice(family.fields), self.hour_ms + HOUR_MS
        encoding = self.rng.choice([one for one in QUANTITIES[name].encodings if one != sensors[0].firmware[name]])
        for sensor in sensors:
            sensor.firmware = sensor.firmware | {name: encoding}
        event = f"{[sensor.topic for sensor in sensors]} send {name} as {encoding} from {from_ms}"
        if self.rng.random() < 0.4:
            self.tell(f"unnoticed, {event}")
            self.readers.misdescribed = set(sensors)
            self.upload(2)
            self._look_at_live_readers()
            self.readers.misdescribed = set()
        for sensor in sensors:
            self.operator.firmware[sensor, name].append((from_ms, encoding))
        entries = self.operator.taking(family)
        if entries and len(sensors) == 1 and self.rng.random() < 0.3:
            self._split(sensors[0])
        if self.rng.random() < 0.5:  # correct the past, instead of the future
            for entry in dict.fromkeys(map(self.operator.present, sensors)):
                if name in entry.fields:
                    self.operator.describe(entry, name)
        if entries:
            self.apply(family, event)
        else:
            self.tell(event)
        self.measure(family, hours=2)

    def mark_bad_period(self, family: Family) -> None:
        sensor = self.rng.choice(family.sensors)
        name, sensors = self._described_field(sensor), self.rng.choice([[sensor], [sensor], family.sensors])
        start_ms, end_ms = sorted([self._past_hour(sensor), self._past_hour(sensor)])
        if name is None:
            raise ImpossibleError
        period = range(start_ms, end_ms if end_ms > start_ms and self.rng.random() < 0.7 else end_ms + HOUR_MS)
        for one in sensors:
            one.find_nonsense(name, period)
        self.operator.bad_periods.append((sensors, name, period))
        self.operator.reach_the_past(sensors, period.start)
        self.apply(family, f"{name} of {[one.topic for one in sensors]} is bad in {period}")

    def change_unit(self, family: Family) -> None:
        """At first, the operator forgets the logs that no entry names."""
        if not any("wind" in entry.fields for entry in self.operator.taking(family)) or family.units["wind"] == "km/h":
            raise ImpossibleError
        if self.rng.random() < 0.6:
            self.measure(family)
            self.rename_log(family)
            self.measure(family)
        entries = [entry for entry in self.operator.entries if entry.family is family and "wind" in entry.fields]
        family.change_unit("wind", "km/h", 3.6)
        if former_logs := [entry.log for entry in entries if not entry.is_written]:
            self._load(family, f"wind in km/h, except in {former_logs}")
            self.readers.check_presence(family)
            self.readers.check_two_units(family, "wind", former_logs)
            self.keep_report()
        self.operator.reach_the_past(family.sensors)
        self.apply(family, "wind in km/h")

    def rename_log(self, family: Family) -> None:
        if not (entries := self.operator.taking(family)):
            raise ImpossibleError
        former = self.rng.choice(entries)
        entry = self.operator.add(family, former.topic, like=former)
        self.operator.remove(former)
        self.apply(family, f"{former.log} is renamed to {entry.log}")

    def _split(self, sensor: Sensor) -> Entry | None:
        general = self.operator.present(sensor)
        if general.topic != sensor.family.topic_filter:
            return None
        entry = self.operator.add(sensor.family, sensor.topic, like=general)
        entry.per_topic = False
        self.tell(f"{sensor.topic} gets the entry {entry.log}")
        return entry

    def split_log(self, family: Family) -> None:
        if (entry := self._split(self.rng.choice(family.sensors))) is None:
            raise ImpossibleError
        entry.has_history = self.rng.random() < 0.5
        entry.is_timed |= family.clock is not None and self.rng.random() < 0.5
        for name in family.fields:
            if self.rng.random() < 0.6:
                self.operator.describe(entry, name)
        self.apply(family, f"the entry {entry.log}")

    def join_logs(self, family: Family) -> None:
        """A sensor returns to the general entry, which must describe as much as its own did."""
        entries = {entry.topic: entry for entry in self.operator.taking(family)}
        general, own = entries.get(family.topic_filter), entries.get(self.rng.choice(family.sensors).topic)
        if own is None or own.fields.keys() != general.fields.keys() or own.is_timed != general.is_timed:
            raise ImpossibleError
        self.operator.remove(own)
        self.apply(family, f"the entry {own.log} is removed")

    def add_sink(self, family: Family) -> None:
        if len(self._sinks) == 2 or not all(map(self.readers.is_readable, family.sensors)):
            raise ImpossibleError
        sink = f"sink{len(self._sinks) + 1}"
        self._sinks[sink] = family
        self.operator.sinks[sink] = {"topics": [family.topic_filter], "http": {"url": f"{self.site.web.url}/{sink}"}}
        self.readers.expect_sink(sink, family)
        warnings = self.apply(family, f"{sink} for {family.topic_filter}")
        self.readers.check_past_of_sink(sink, family, warnings)
        self.keep_report()


def _logs(entries: list[Entry]) -> str:
    return ", ".join(entry.log for entry in entries)


def run_seed(seed: int, directory: Path) -> Run:
    """Return the finished run. Its readers have the findings."""
    with running_site(directory) as site:
        run = Run(site, seed)
        try:
            run.live()
        except HighwayError as error:
            run.readers.note("edit", "refused", str(error))
            run.keep_report()
    return run


def report_of(run: Run) -> str:
    """Return the first finding of each sort, and the story up to the very first; or "" if there is none."""
    first: dict[tuple[str, str], Finding] = {}
    for finding in run.readers.findings:
        first.setdefault(finding[:2], finding)
    return "\n".join([*(": ".join(finding) for finding in first.values()), *run.report])


def failure_of(seed: int) -> str:
    with tempfile.TemporaryDirectory() as folder:
        return report_of(run_seed(seed, Path(folder)))
