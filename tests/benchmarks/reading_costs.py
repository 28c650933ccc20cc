"""Count the bytecodes that the alarm rules need for a reading: `python -m tests.benchmarks.reading_costs`.

The count covers decoding a stored message and evaluating it, but not reading the log. It is the same in every run.
"""

import inspect
import json
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

from highway.alarms.values.open_alarms import OpenAlarms
from highway.alarms.values.readings import readings_of
from highway.alarms.values.rules import EntryRules, rules_as_json
from highway.alarms.values.sensor_format import compress_sensor
from highway.alarms.values.sensors import Sensors
from highway.config.schema import TopicSection
from tests.benchmarks.bytecode_counter import Counter, interpret
from tests.broker.harness import BrokerHarness

TOPICS = 200
FIRST_MS = 1_800_000_000_000
MINUTE_MS = 60_000
LIST_LENGTH = 6
TEMP = {"temp": {"valid": [-55, 84], "alarm": {"above": -15, "for": "10m"}}}
OTHERS = {"humidity": {"alarm": {"above": 80}}, "battery": {"alarm": {"below": 2.4}}}

# name: the keys of the topic entry, the values of each reading, and the messages that are decoded together
LOADS = {
    "plain": ({}, {"temp": -20.5}, TOPICS),
    "alone": ({}, {"temp": -20.5}, 1),
    "dated": ({"time_field": "at"}, {"temp": -20.5}, TOPICS),
    "held": ({"only_changes": True}, {"temp": -20.5}, TOPICS),
    "three fields": ({"fields": TEMP | OTHERS}, {"temp": -20.5, "humidity": 40, "battery": 3.1}, TOPICS),
    "list": ({"time_field": "at", "readings": "all"}, {"temp": -20.5}, TOPICS),
    "out of range": ({}, {"temp": -3.5}, TOPICS),
    "null": ({}, {"temp": None}, TOPICS),
    "fault": ({}, {"temp": 85}, TOPICS),
    "omitted": ({}, {}, TOPICS),
}


def _count(work):
    counter = Counter()
    counter.install()
    counter.start()
    try:
        work()
    finally:
        sys.settrace(None)
        threading.settrace(None)
    # The counter's own start costs more with each thread of the process.
    own_files = (__file__, inspect.getfile(Counter))
    return sum(count for file, _, count, _ in counter.counts() if file not in own_files)


def _records(hour, values, *, is_list):
    now_ms = FIRST_MS + hour * 60 * MINUTE_MS
    readings = [{"at": now_ms - age * MINUTE_MS, **values} for age in reversed(range(LIST_LENGTH))]
    payload = json.dumps({"all": readings} if is_list else readings[-1]).encode()
    return [(hour * TOPICS + number, 1, now_ms, b"cold/%d" % number, b"", payload) for number in range(TOPICS)]


def _measure(broker, keys, values, batch):
    """Return the bytecodes for one reading, and for storing one sensor in a checkpoint."""

    def check(records):
        for start in range(0, TOPICS, batch):
            sensors.check(readings_of(records[start : start + batch], entry, int), "cold", entry)

    section = TopicSection.model_validate({"topic": "cold/+", "log": "cold", "fields": TEMP, **keys})
    entry = EntryRules.from_json(json.loads(json.dumps(rules_as_json(section))))
    sensors = Sensors(broker, OpenAlarms(broker.core), tuple, lambda _: 0)
    is_list = "readings" in keys
    for hour in range(6):  # three normal readings make the fields expected, and three more fire the alarms
        check(_records(hour, values | {"temp": -20.5} if hour < 3 else values, is_list=is_list))
    checking = _count(partial(check, _records(6, values, is_list=is_list)))
    storing = _count(lambda: list(map(compress_sensor, sensors.topics.values())))
    return round(checking / TOPICS / (LIST_LENGTH if is_list else 1)), round(storing / TOPICS)


def measure(directory):
    """Return the bytecodes for one reading of each load, and for one sensor in a checkpoint."""
    broker = BrokerHarness(directory).broker
    measured = {name: _measure(broker, *load) for name, load in LOADS.items()}
    return {name: checking for name, (checking, _) in measured.items()} | {"checkpoint": measured["plain"][1]}


if __name__ == "__main__":
    interpret()
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(measure(Path(folder))))  # noqa: T201
