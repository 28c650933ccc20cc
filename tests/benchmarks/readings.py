"""Measure history, SQL, devices and sensors: `python -m tests.benchmarks.readings DIRECTORY [MESSAGES]`.

The first run stores a week of readings of 1,000 sensors in DIRECTORY, and exports them. Later runs use these files.
A client sends PINGREQ every 5 ms during each measurement.
"""

import contextlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from urllib.parse import quote

import duckdb
import psutil
from playwright.sync_api import sync_playwright

from highway.storage import DISK, LogSettings, StorageSettings
from tests.benchmarks.replay import say
from tests.harness import packets
from tests.harness.broker_process import PROGRAM, BrokerProcess, free_port, wait_until
from tests.harness.clock import ManualClock
from tests.harness.http import request
from tests.storage.harness import StorageHarness

SENSORS = 1000
WEEK_S = 7 * 86_400
DEVICE_TOPICS = 100_000
TOPICS = [{"topic": "highway/#", "log": "telemetry", "retention": "unlimited"}]
SITES = [{"topic": f"highway/A{site}/#", "log": f"site-{site}", "retention": "unlimited"} for site in range(20)]
NAMES = [b"highway/A%d/sensor-%d/telemetry" % (number % len(SITES), number) for number in range(SENSORS)]
HOURLY = "select topic, date_trunc('hour', time) as hour, avg(speed_kmh) as mean from readings group by all"


def fill(data, messages, entries=TOPICS):
    """Store rounds in which every sensor sends one reading, so that the topic index can skip no frame."""
    rng = random.Random(1)
    harness = StorageHarness(DISK, StorageSettings(), ManualClock(int(time.time() - WEEK_S) * 1000), data)
    harness.open([LogSettings(entry["log"], retention_ms=None) for entry in entries])
    readings = [b'{"speed_kmh":%.1f,"lane":%d}' % (rng.gauss(90, 20), rng.randrange(4)) for _ in range(50_000)]
    count = SENSORS // len(entries)
    orders = [[rng.sample(NAMES[first :: len(entries)], count) for _ in range(100)] for first in range(len(entries))]
    rounds = messages // SENSORS
    for _ in range(rounds):
        for entry, of_log in zip(entries, orders, strict=True):
            payloads = rng.choices(readings, k=count)
            harness.log(entry["log"]).append(rng.choice(of_log), [1] * count, [b""] * count, payloads)
        harness.settle()
        harness.clock.advance(WEEK_S / rounds)
    harness.close()


@contextlib.contextmanager
def measured(title, broker):
    """Print how long a block takes, the broker's processor time, and how long PINGREQ takes meanwhile."""
    delays, ended = [], threading.Event()

    def ping(client):
        while not ended.wait(0.005) or not delays:
            began = time.monotonic()
            client.ping()
            delays.append(time.monotonic() - began)

    process = psutil.Process(broker.process.pid)
    with broker.client("ping") as client:
        thread = threading.Thread(target=ping, args=[client])
        thread.start()
        began, used = time.monotonic(), sum(process.cpu_times()[:2])
        try:
            yield
            seconds, used = time.monotonic() - began, sum(process.cpu_times()[:2]) - used
        finally:
            ended.set()
            thread.join()
    p99_ms = sorted(delays)[len(delays) * 99 // 100] * 1000
    say(f"{title}: {seconds:.2f} s; broker's processor {used:.2f} s; PINGREQ p99 {p99_ms:.1f} ms")


@contextlib.contextmanager
def browser_page():
    with sync_playwright() as playwright:
        sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=sandbox)
        yield browser.new_page()
        browser.close()


def measure_history(broker, port, messages):
    for name in NAMES[7:10]:
        with measured("history of one sensor", broker):
            (series,) = request(port, f"/api/v1/series?topic={name.decode()}").json()["series"]
        assert series["messages"] == messages // SENSORS
        last_day = f"from=@{series['points'][-1]['time'] - 86_400_000}"  # the files may be days old
        with measured("  its last day", broker):
            assert request(port, f"/api/v1/series?topic={name.decode()}&{last_day}").json()["series"]
    with browser_page() as page:
        page.goto(f"http://127.0.0.1:{port}/#/log/telemetry/{quote(NAMES[11], safe='')}")
        page.get_by_text("100 messages").wait_for()
        with measured("its chart in Chromium", broker):
            page.select_option("#range", "earliest")
            is_drawn = "(text) => document.querySelector('#plot-note').textContent === text"
            page.wait_for_function(is_drawn, arg=f"{messages // SENSORS:,} messages")


def measure_sites(directory, messages):
    """The same readings, with a topic entry for each site."""
    directory.mkdir(exist_ok=True)
    port = free_port()
    broker = BrokerProcess(directory, topics=SITES, http={"port": port})
    if not broker.data.exists():
        fill(broker.data, messages, SITES)
    with broker:
        wait_until(lambda: request(port, "/api/v1/devices").json()["complete"])
        for name in NAMES[7:10]:
            with measured(f"history of one sensor, with {len(SITES)} logs", broker):
                (series,) = request(port, f"/api/v1/series?topic={name.decode()}").json()["series"]
            assert series["messages"] == messages // SENSORS


def measure_query(broker, export):
    result = broker.directory / "hourly.csv"
    with measured("hourly mean of all", broker), result.open("wb") as output:
        words = [*PROGRAM, "query", HOURLY, "--format", "csv", "--data-dir", broker.data]
        process = subprocess.Popen(words, stdout=output)
        _, process.returncode, usage = os.wait4(process.pid, 0)
    assert process.returncode == 0
    say(f"  the command: processor {usage.ru_utime + usage.ru_stime:.1f} s, {usage.ru_maxrss / 1024:.0f} MiB")
    # DuckDB itself takes the number from each payload.
    columns = "topic, epoch_ms(time_ms) as time, (payload->>'speed_kmh')::double as speed_kmh"
    duckdb.sql(f"set TimeZone = 'UTC'; create view readings as select {columns} from '{export}'")
    rows, equal = duckdb.sql(
        f"select count(*), count_if(abs(ours.mean - theirs.mean) < 1e-9) "
        f"from '{result}' ours full join ({HOURLY}) theirs using (topic, hour)"
    ).fetchall()[0]
    say(f"  {equal:,} of {rows:,} rows equal DuckDB's result on the export")
    assert equal == rows


def measure_devices(directory):
    port = free_port()
    with BrokerProcess(directory, topics=[{**TOPICS[0], "silent_after": "1s"}], http={"port": port}) as broker:
        with broker.client("gateway") as gateway:
            for start in range(0, DEVICE_TOPICS, 1000):
                gateway.send(b"".join(packets.publish(f"highway/{start + n}/speed", b"1") for n in range(1000)))
                gateway.ping()
        with browser_page() as page:
            for _ in range(3):
                page.goto("about:blank")
                with measured(f"page of {DEVICE_TOPICS:,} devices in Chromium", broker):
                    page.goto(f"http://127.0.0.1:{port}/#/devices")
                    page.wait_for_function("() => document.querySelector('.devices tbody tr')")
        assert request(port, "/api/v1/devices").json()["total"] == DEVICE_TOPICS


def measure_sensors(directory):
    """Each topic has 20 readings. A described field that is never sent makes the broker search the longest."""
    port, names = free_port(), [f"highway/{number}/air" for number in range(DEVICE_TOPICS)]
    random.Random(1).shuffle(names)
    one_round = b"".join(packets.publish(name, b'{"temp":21.5,"humidity":60}') for name in names)
    for fields in (["temp", "humidity"], ["temp", "absent"]):
        topics = [{**TOPICS[0], "silent_after": "1h", "fields": {name: {"unit": "x"} for name in fields}}]
        broker = BrokerProcess(directory, topics=topics, http={"port": port})
        rounds = 0 if broker.data.exists() else 20
        with broker, broker.client("gateway") as gateway, browser_page() as page:
            for _ in range(rounds):
                gateway.send(one_round)
                gateway.ping()
            wait_until(lambda: request(port, "/api/v1/sensors").json()["total"] == DEVICE_TOPICS)
            process = psutil.Process(broker.process.pid)
            used_s = sum(process.cpu_times()[:2])
            for _ in range(10):
                request(port, "/api/v1/sensors")
            used_s = sum(process.cpu_times()[:2]) - used_s
            say(f"an update of the sensors with the fields {fields}: broker's processor {used_s / 10:.2f} s")
            for _ in range(3):
                page.goto("about:blank")
                with measured(f"  page of {DEVICE_TOPICS:,} sensors in Chromium", broker):
                    page.goto(f"http://127.0.0.1:{port}/")
                    page.wait_for_function("() => document.querySelector('.sensors .reading')")
            with measured("  a search", broker):
                page.fill("#search", "/7777/")
                page.wait_for_function("() => document.querySelector('#status').textContent === '1 ok'")


def main(directory, messages=10_000_000):
    directory.mkdir(parents=True, exist_ok=True)
    port, export = free_port(), directory / "export.parquet"
    broker = BrokerProcess(directory, topics=TOPICS, http={"port": port})
    if not broker.data.exists():
        fill(broker.data, messages)
    if not export.exists():
        subprocess.run(
            [*PROGRAM, "export", "parquet", "telemetry", "-o", export, "--data-dir", broker.data], check=True
        )
    with broker:
        measure_history(broker, port, messages)
        measure_query(broker, export)
    measure_sites(directory / "sites", messages)
    for measure in (measure_devices, measure_sensors):
        with tempfile.TemporaryDirectory() as folder:
            measure(Path(folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), *map(int, sys.argv[2:]))
