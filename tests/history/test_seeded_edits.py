"""Random edits, by reload and by restart: no reading disappears or changes its time without a warning beforehand.

The model is an operator who expects less of a history only after a warning. A reading that has had its arrival time
needs no warning to get the timestamp that its topic's entry names.
"""

import random
from dataclasses import dataclass

import pytest

from highway.errors import ReloadRefusedError
from tests.harness.depth import seeds
from tests.history.edited_site import site  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

SEEDS = seeds(4)
TOPICS = "room/lab", "room/hall"
DAYS = {"10y": 3650, "1mo": 30, "120m": 0, None: 0}
FIRST = {"topic": "room/+", "log": "rooms", "retention": "2d", "history": "10y", "time_field": "ts"}
VALUES = {"history": list(DAYS), "time_field": ["ts", "at", None], "history_bytes": ["1GiB", None]}


@dataclass
class Reading:
    log: str
    day: int  # on which it was published
    kept_days: int  # as far as the operator knows
    topic: str
    content: dict
    held_until: int = 0
    is_pending: bool = True  # it may be in no block yet
    time: str | None = None
    may_be_redated: bool = False

    @property
    def end_day(self):
        return max(self.day + self.kept_days, self.held_until)


def entry_of(entries, topic):
    return next((entry for entry in entries if entry["topic"] in (topic, "room/+")), {"log": "other"})


class Run:
    def __init__(self, edited_site, seed):
        self.site, self.rng = edited_site, random.Random(seed)
        self.entries = self.previous = [FIRST]
        self.day = self.serial = 0
        self.readings = {}
        self.kept_days = dict.fromkeys(TOPICS, 3650)  # what the operator expects for new readings
        self.site.restart(FIRST)

    def publish(self):
        for topic in TOPICS:
            contents = []
            for keys in ["ts"], ["at"], ["ts", "at"], []:
                self.serial += 1
                contents.append({"n": self.serial} | {key: 1_500_000_000 + self.rng.randrange(10**8) for key in keys})
                log = entry_of(self.entries, topic)["log"]
                self.readings[self.serial] = Reading(log, self.day, self.kept_days[topic], topic, contents[-1])
            self.site.publish(topic, contents)

    def wait(self):
        days = self.rng.choice([1, 3, 6, 40])
        self.site.pass_days(days)
        self.day += days
        for reading in self.readings.values():
            reading.is_pending = False

    def edit_key(self):
        entries = [dict(entry) for entry in self.entries or [FIRST]]
        key = self.rng.choice(["history", *VALUES])
        self.rng.choice(entries)[key] = self.rng.choice(VALUES[key])
        self.apply([{key: value for key, value in entry.items() if value} for entry in entries])

    def move_topics(self):
        general = [entry for entry in self.entries if entry["topic"] == "room/+"]
        lab = {"topic": "room/lab", "log": "lab", "retention": "2d"} | self.rng.choice([{}, {"history": "1mo"}])
        self.apply(self.rng.choice([[lab, *general], [FIRST | {"log": "renamed"}], [FIRST], self.entries[1:]]))

    def revert(self):
        self.apply(self.previous)

    def apply(self, entries):
        how = self.rng.choice([self.site.reload, self.site.restart])
        consents = self.rng.random() < 0.15
        try:
            warnings = how(*entries, allow_trim=consents)
        except ReloadRefusedError:
            warnings = self.site.restart(*entries)
        self.previous, self.entries = self.entries, entries
        for topic in TOPICS:
            entry = entry_of(entries, topic)
            days = DAYS[entry.get("history")]
            if days > self.kept_days[topic] or says(warnings, entry["log"], "stops getting", "shorter", "(history: "):
                self.kept_days[topic] = days
        for reading in self.readings.values():
            self.expect(reading, warnings, consents=consents)

    def expect(self, reading, warnings, *, consents):
        """Change what the operator expects of a stored reading."""
        history = next((entry.get("history") for entry in self.entries if entry["log"] == reading.log), None)
        reading.may_be_redated |= says(warnings, reading.log, "re-dated")
        if says(warnings, reading.log, "deleted sooner (history: "):
            reading.held_until = 0 if reading.is_pending else min(reading.end_day, self.day + 7)
            reading.kept_days = min(reading.kept_days, DAYS[history])
        elif history is not None and reading.end_day > self.day:
            reading.kept_days = max(reading.kept_days, DAYS[history])
        if consents:
            reading.held_until = 0

    def is_described_late(self, reading, time_ms):
        entry = entry_of(self.entries, reading.topic)
        had_timestamp = reading.time // 1000 in reading.content.values()
        is_elsewhere = entry["log"] != reading.log
        return is_elsewhere and not had_timestamp and time_ms == 1000 * reading.content.get(entry.get("time_field"), 0)

    def check(self):
        times = self.site.times()
        for serial, reading in list(self.readings.items()):
            if serial not in times:
                assert self.day >= reading.end_day, (serial, reading)
                del self.readings[serial]
                continue
            is_expected = reading.time in (None, times[serial]) or self.is_described_late(reading, times[serial])
            assert is_expected or reading.may_be_redated, (serial, reading)
            reading.time = times[serial]


def says(warnings, log, *phrases):
    return any(text.startswith(f"topics.{log}:") and phrase in text for text in warnings for phrase in phrases)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_reading_disappears_or_changes_its_time_without_a_warning(site, seed):  # noqa: F811
    run = Run(site, seed)
    steps = [run.publish, run.wait, run.edit_key] * 3 + [run.move_topics, run.revert, run.revert]
    for step in [run.publish, *run.rng.choices(steps, k=40), run.wait]:
        step()
        run.check()
