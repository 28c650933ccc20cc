"""Measure a history beside InfluxDB 1: `python -m tests.benchmarks.history [--scale 0.1]`.

Both servers store the same readings and answer the same questions. The run fails if their answers differ. Without
`influxd`, only Highway is measured. The README describes the workload.
"""

import argparse
import csv
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from highway.storage.settings import StorageSettings
from tests.benchmarks.history_load import DAY_S, END_S, Site
from tests.benchmarks.replay import say
from tests.benchmarks.running import cpu_seconds_of
from tests.harness import packets
from tests.harness.broker_process import PROGRAM, BrokerProcess, free_port, wait_until
from tests.harness.databases import Influxdb
from tests.harness.http import request

PATIENCE_S = 600
INTERVALS = 1000  # of a chart, which shows the minimum and the maximum of each
PAYLOAD = b'{"ts":%d,"temp":%.2f,"hum":%.1f,"pressure":%.1f,"battery":%.2f,"rssi":%d}'
LINE = b"%s,topic=%s temp=%.2f,hum=%.1f,pressure=%.1f,battery=%.2f,rssi=%d %d"
DAILY_MEANS = "select topic, date_trunc('day', time) as day, avg(temp) as mean from readings group by all"
INFLUX_SETTINGS = (
    "query-log-enabled = false",
    'cache-snapshot-write-cold-duration = "10s"',  # by default, the files reach their final size after hours
    'compact-full-write-cold-duration = "15s"',
)
STORING, MEANS, DISK = "storing all readings (s)", "daily means (s)", "disk space per reading (bytes)"

Points = dict[Any, float]  # by time in ms, or by topic and time


class Result(NamedTuple):
    figures: dict[str, float]
    answers: dict[str, Points]


def charts(plant: Site, fleet: Site) -> list[tuple[str, Site, int]]:
    """Return the title, the site and the days of each chart."""
    return [
        ("chart of a day (ms)", plant, 1),
        ("chart of a year (ms)", plant, plant.days),
        ("chart of a week in the fleet (ms)", fleet, fleet.days),
    ]


def timed(pid: int, ask: Callable[[], Any]) -> tuple[Any, float]:
    """Ask five times. Return the answer, and the median of the server's CPU time in seconds."""
    used_s = []
    for _ in range(5):
        before_s = cpu_seconds_of(pid)
        answer = ask()
        used_s.append(cpu_seconds_of(pid) - before_s)
    return answer, statistics.median(used_s)


def wait_until_idle(pid: int) -> None:
    def is_idle() -> bool:
        before_s = cpu_seconds_of(pid)
        time.sleep(5)
        return cpu_seconds_of(pid) - before_s < 0.08

    wait_until(is_idle, timeout=PATIENCE_S, what="the end of background work")


def bytes_in(folder: Path, pattern: str = "*") -> int:
    try:
        return sum(path.stat().st_size for path in folder.rglob(pattern) if path.is_file())
    except FileNotFoundError:  # the server has just deleted a file
        return bytes_in(folder, pattern)


# Highway.


def settings(sites: list[Site], port: int, **keys: str) -> dict[str, Any]:
    entry = {"time_field": "ts", "fields": ["temp", "hum"], "history": "10y", **keys}
    journal_bytes = StorageSettings().journal_file_bytes  # the default, which the harness would lower
    return {
        "topics": [{"topic": f"{site.name}/#", "log": site.name, **entry} for site in sites],
        "http": {"bind": "127.0.0.1", "port": port},
        "storage": {"reaper_interval": "2s", "scrub_rate": "0B/s", "journal_file_bytes": f"{journal_bytes}B"},
    }


def publish(broker: BrokerProcess, site: Site) -> None:
    with broker.client("gateway") as gateway:
        for batch in site.batches():
            gateway.send(b"".join(packets.publish(topic, PAYLOAD % (at, *values)) for topic, at, values in batch))
            gateway.ping(timeout=PATIENCE_S)


def chart(port: int, site: Site, days: int) -> Points:
    period = {"from": f"@{(END_S - days * DAY_S) * 1000}", "until": f"@{END_S * 1000}"}
    parameters = urlencode({"topic": site.topic(1), "field": "temp", "points": 2 * INTERVALS, **period})
    (series,) = request(port, f"/api/v1/series?{parameters}").json()["series"]
    return {point["time"]: point["value"] for point in series["points"]}


def query(data: Path, site: Site, statement: str) -> tuple[list[list[str]], float]:
    """Return the rows of `highway query`, and the command's CPU time in seconds."""
    words = [*PROGRAM, "query", statement, "--log", site.name, "--format", "csv", "--data-dir", str(data)]
    before = os.times()
    _header, *rows = csv.reader(subprocess.check_output(words, text=True).splitlines())
    after = os.times()
    return rows, after.children_user + after.children_system - before.children_user - before.children_system


def daily_means(data: Path, site: Site) -> tuple[Points, float]:
    rows, used_s = query(data, site, DAILY_MEANS)
    assert len(rows) == site.sensors * site.days
    return {(topic, datetime.fromisoformat(day).timestamp() * 1000): float(mean) for topic, day, mean in rows}, used_s


def measure_highway(directory: Path, plant: Site, fleet: Site) -> Result:
    figures, answers = result = Result({}, {})
    sites, port = [plant, fleet], free_port()
    with BrokerProcess(directory, **settings(sites, port)) as broker:
        pid = broker.process.pid
        before_s = cpu_seconds_of(pid)
        for site in sites:
            publish(broker, site)
        wait_until_idle(pid)
        figures[STORING] = cpu_seconds_of(pid) - before_s
        for title, site, days in charts(plant, fleet):
            answers[title], used_s = timed(pid, partial(chart, port, site, days))
            figures[title] = used_s * 1000
    answers[MEANS], figures[MEANS] = daily_means(broker.data, fleet)
    _, figures["startup of highway query (s)"] = query(broker.data, fleet, "select 1")

    # Let the messages expire, so that only the history is left.
    logs = broker.data / "logs"
    with_messages = bytes_in(logs)
    broker.write_config(settings(sites, port, retention="1s"))
    with broker:
        wait_until(lambda: bytes_in(logs) < with_messages / 2, timeout=PATIENCE_S, every=1, what="the expiry")
        wait_until_idle(broker.process.pid)
        for title, site, days in charts(plant, fleet):
            points, used_s = timed(broker.process.pid, partial(chart, port, site, days))
            assert points == answers[title], f"{title} has changed since the messages expired"
            figures[f"history alone: {title}"] = used_s * 1000
    figures[DISK] = bytes_in(logs) / (plant.total + fleet.total)
    return result


# InfluxDB.


def write(influx: Influxdb, site: Site) -> None:
    for batch in site.batches():
        lines = b"\n".join(LINE % (site.name.encode(), topic, *values, at) for topic, at, values in batch)
        answer = request(influx.port, "/write?db=plant&precision=s", method="POST", body=lines)
        assert answer.status == 204, answer.body


def select(influx: Influxdb, columns: str, site: Site, days: int, rest: str) -> Any:
    statement = f"select {columns} from {site.name} where time >= {END_S - days * DAY_S}s and time < {END_S}s {rest}"
    parameters = urlencode({"db": "plant", "epoch": "ms", "q": statement})
    return request(influx.port, f"/query?{parameters}").json()["results"][0]["series"]


def is_compacted(folder: Path) -> bool:
    shards = (folder / "data/plant/autogen").iterdir()
    return not bytes_in(folder / "wal") and all(len(list(shard.glob("*.tsm"))) == 1 for shard in shards)


def measure_influxdb(influx: Influxdb, plant: Site, fleet: Site) -> Result:
    """Measure InfluxDB. Its answer for a chart has all readings of the period, to check Highway's choice of points."""
    figures, answers = result = Result({}, {})
    before_s = cpu_seconds_of(influx.pid)
    for site in (plant, fleet):
        write(influx, site)
    wait_until(lambda: is_compacted(influx.directory), timeout=PATIENCE_S, every=1, what="the compaction")
    figures[STORING] = cpu_seconds_of(influx.pid) - before_s
    for title, site, days in charts(plant, fleet):
        of_sensor = f"and topic = '{site.topic(1)}'"
        grouped = f"{of_sensor} group by time({days * DAY_S * 1000 // INTERVALS}ms) fill(none)"
        _, used_s = timed(influx.pid, partial(select, influx, "min(temp), max(temp)", site, days, grouped))
        figures[title] = used_s * 1000
        answers[title] = dict(select(influx, "temp", site, days, of_sensor)[0]["values"])
    ask = partial(select, influx, "mean(temp)", fleet, fleet.days, "group by time(1d), topic")
    found, figures[MEANS] = timed(influx.pid, ask)
    answers[MEANS] = {(series["tags"]["topic"], at): mean for series in found for at, mean in series["values"]}
    figures[DISK] = bytes_in(influx.directory / "data", "*.tsm") / (plant.total + fleet.total)
    return result


# The comparison.


def are_equal(ours: Points, theirs: Points) -> bool:
    return ours.keys() == theirs.keys() and all(math.isclose(ours[key], theirs[key]) for key in ours)


def is_chart_of(points: Points, readings: Points) -> bool:
    """Return whether the points are enough of the readings, and include the lowest and the highest."""
    return (
        len(points) >= min(len(readings), 0.9 * INTERVALS)
        and points.items() <= readings.items()
        and {min(readings.values()), max(readings.values())} <= set(points.values())
    )


def report(ours: Result, theirs: Result) -> None:
    """Print the figures. Exit with 1 if an answer differs."""
    say(f"{'':50}{'Highway':>10}{'InfluxDB':>10}{'ratio':>10}")
    for title, figure in ours.figures.items():
        other = theirs.figures.get(title)
        say(f"{title:50}{figure:10.2f}" + (f"{other:10.2f}{figure / other:10.2f}" if other else ""))
    for title, answer in theirs.answers.items():
        agree = are_equal if title == MEANS else is_chart_of
        if not agree(ours.answers[title], answer):
            sys.exit(f"the answers of Highway and InfluxDB differ: {title}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="fraction of the 365 days and of the 1,000 sensors")
    scale = parser.parse_args().scale
    plant = Site("plant", sensors=2, interval_s=60, days=max(2, round(365 * scale)))
    fleet = Site("fleet", sensors=max(2, round(1000 * scale)), interval_s=300, days=7, backfills=True)
    say(f"{plant.total + fleet.total:,} readings; times are CPU time")
    with tempfile.TemporaryDirectory() as directory:
        ours = measure_highway(Path(directory), plant, fleet)
    if shutil.which("influxd"):
        with Influxdb(*INFLUX_SETTINGS) as influx:
            theirs = measure_influxdb(influx, plant, fleet)
    else:
        say("influxd is not installed, so nothing is compared")
        theirs = Result({}, {})
    report(ours, theirs)


if __name__ == "__main__":
    main()
