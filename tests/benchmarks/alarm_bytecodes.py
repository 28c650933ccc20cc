"""Count the bytecodes that the alarm check spends on a normal reading: `python -m tests.benchmarks.alarm_bytecodes`.

To count another release, run this file in its tree: `PYTHONPATH=. python -P PATH/alarm_bytecodes.py`.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

from tests.alarms.cold_store import Site
from tests.benchmarks.bytecode_counter import Counter
from tests.benchmarks.replay import say

READINGS = 500
SHAPES = {
    "undated": (1, {}),
    "dated": (1, {"time_field": "at"}),
    "only_changes": (1, {"only_changes": True}),
    "three rules": (3, {}),
    "three rules, dated": (3, {"time_field": "at"}),
}


def send(site, names, count):
    for _ in range(count):
        site.harness.advance(0.01)
        site.send("cold/1", dict.fromkeys(names, -20.5) | {"at": site.now_ms() - 5})


def measure(site, rules, keys):
    """Return the bytecodes for each reading in the packages `alarms` and `readings`, and in generated constructors."""
    names = [f"temp{number}" for number in range(rules)]
    site.reload({"topic": "cold/+", "fields": {name: {"alarm": {"above": -15}} for name in names}, **keys})
    send(site, names, 5)
    assert site.alarms() == []
    send(site, names, READINGS)
    counter = Counter()
    counter.install()
    counter.start()
    site.run(site.values.check())
    sys.settrace(None)
    parts = ("highway/alarms/", "highway/readings/", "<string>")
    return sum(count for file, _, count, _ in counter.counts() if any(part in file for part in parts)) / READINGS


def main():
    for name, (rules, keys) in SHAPES.items():
        with tempfile.TemporaryDirectory() as directory, asyncio.Runner() as runner:
            say(f"{name}: {measure(Site(Path(directory), runner), rules, keys):.0f} bytecodes")


if __name__ == "__main__":
    main()
