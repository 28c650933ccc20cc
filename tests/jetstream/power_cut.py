"""Cut the power of one machine of three, and time the recovery: `python -m tests.jetstream.power_cut 10 [default-pings]`.

Each machine has a NATS server and a node. SIGSTOP stands for the power cut, because it closes no connection.
"""

import json
import os
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.jetstream.cluster import Cluster
from tests.jetstream.server import SHIPPED_PINGS

SENSORS = ("cold", "hall", "roof", "yard")  # each has a log
TOPICS = [{"topic": f"{name}/#", "log": name, "retention": "7d", "history": "365d"} for name in SENSORS]
READINGS = [-20, -19, -18]
SESSION_RESUMED = (0x20, b"\1\0")


def recovery_seconds(directory, route_settings):
    """Return how long after the cut each sensor has its session and its command, and a chart and a query are right."""
    with Cluster(directory, nodes=3, route_settings=route_settings, topics=TOPICS) as cluster:
        lost, *survivors = cluster.nodes  # the oldest node also runs the background tasks
        for name in SENSORS:
            sensor = lost.client(name, clean=False)
            sensor.subscribe((f"{name}/command", 1))
            for value in READINGS:
                sensor.publish(f"{name}/box", json.dumps({"temp": value}).encode())
            sensor.disconnect()
            survivors[0].client("operator").publish(f"{name}/command", b"defrost")
        checks = {name: partial(_resumes, survivors[number % 2], name) for number, name in enumerate(SENSORS)}
        checks |= {"chart": partial(_draws_chart, survivors[0]), "query": partial(_answers_query, survivors[1])}
        wait_until(checks["query"])  # this also imports the query engine, which isn't part of the recovery

        cluster.leader_of("HW_state").send_signal(signal.SIGSTOP)
        lost.process.send_signal(signal.SIGSTOP)
        cut_at = time.monotonic()

        def seconds_until(name):
            wait_until(checks[name], every=0.2, timeout=200, what=name)
            return time.monotonic() - cut_at

        with ThreadPoolExecutor(len(checks)) as threads:
            return dict(zip(checks, threads.map(seconds_until, checks), strict=True))


def _resumes(node, name):
    try:
        with node.connect() as sensor:
            sensor.send(packets.connect(name, clean=False))
            connack = sensor.read_packet()
            if connack is None or connack[1][1]:  # closed or refused, so the sensor tries again
                return False
            assert connack == SESSION_RESUMED
            assert sensor.message().payload == b"defrost"
    except OSError:
        return False
    return True


def _draws_chart(node):
    try:
        answer = request(node.data / "admin.sock", "/api/v1/history?topic=cold/box&field=temp&points=all")
    except OSError:
        return False
    if answer.status != 200:
        return False
    assert [point["value"] for point in answer.json()] == READINGS
    return True


def _answers_query(node):
    ran = highway("query", "--json", "select temp from readings order by temp", "--topic=cold/box", "-c", node.config)
    if ran.code:
        return False
    assert [json.loads(line)["temp"] for line in ran.out.splitlines()] == READINGS
    return True


def main():
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are ended too
    route_settings = "" if "default-pings" in sys.argv else SHIPPED_PINGS
    for _ in range(int(sys.argv[1])):
        with tempfile.TemporaryDirectory() as directory:
            seconds = recovery_seconds(Path(directory), route_settings)
        logins = max(seconds[name] for name in SENSORS)
        times = f"logins {logins:.1f} s, chart {seconds['chart']:.1f} s, query {seconds['query']:.1f} s"
        print(f"{times}; load average {os.getloadavg()[0]:.1f}", flush=True)  # noqa: T201  the result


if __name__ == "__main__":
    main()
