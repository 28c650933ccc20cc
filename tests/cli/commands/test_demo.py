"""`highway demo` shows a real broker, and leaves the machine as it was."""

import json
import re
import signal
import socket
import subprocess
import time
from contextlib import closing
from itertools import pairwise

import psutil
import pytest

from highway.cli.demo import site
from highway.cli.demo.fleet import CYCLE_STEPS, Fleet
from highway.cli.demo.sensors import DAY_S, SENSORS, Moment
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import run_at
from tests.harness.demo_process import running_demo
from tests.harness.http import request
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

READY = "The demo is ready"


def listed(demo, *words):
    return [json.loads(line) for line in run_at(demo, *words, "--json").out.splitlines()]


def run_suggested(demo, word, options=""):
    command = demo.wait_for(rf"\n  (.*highway {word} .*)\n")[1]
    return subprocess.check_output(f"{command} {options}", shell=True, text=True, timeout=PATIENCE_S)


def test_the_site_has_a_week_alarms_and_a_sensor_that_gets_its_missed_commands(tmp_path):
    ports = free_port(), free_port()
    with running_demo(tmp_path, ports=ports) as demo:
        demo.wait_for(READY)
        assert "are simulated" in demo.printed()
        sockets = psutil.Process(demo.process.pid).net_connections()
        assert {one.laddr for one in sockets if one.status == "LISTEN"} == {("127.0.0.1", port) for port in ports}
        assert request(demo.http_port, "/").status == 200

        wait_until(lambda: {one["topic"] for one in listed(demo, "alarms")} == {"cellar/boiler", "freezer/kitchen"})
        wait_until(lambda: re.search(rb"silent +greenhouse/west", run_at(demo, "devices").out))

        first_replayed = json.loads(run_suggested(demo, "sub", "-C 1"))
        assert time.time() - first_replayed["ts"] == pytest.approx(2 * 3600, abs=400)
        run_suggested(demo, "pub")
        demo.wait_for("south gets a .* command: water the plants")
        demo.wait_for("command: #6")
        assert re.findall(r"gets a \w+ command: #(\d+)", demo.printed())[:6] == list("123456")
        demo.wait_for(r"(?s)goes offline.*sends: (#\d+).*back online.*gets a missed command: \1")

        demo.wait_for(r"(?s)in garden's mailbox: (water.*?)\n.*takes from its mailbox: \1.*has a receipt: acknowledged")
        intervals_ms = {one["topic"]: one["interval_ms"] for one in listed(demo, "devices")}
        assert intervals_ms["greenhouse/north"] < 300_000 == intervals_ms["greenhouse/west"], "live, and only stored"

        records = listed(demo, "log", "dump", "greenhouse/north")
        times = [json.loads(record["payload"])["ts"] for record in records]
        assert times[-1] - times[0] > 7 * DAY_S, "a week, and live readings"
        assert all(0 <= later - earlier <= 300 for earlier, later in pairwise(times))


def test_the_demo_leaves_another_broker_and_its_ports_alone(tmp_path):
    def files():
        return {path: path.is_file() and path.read_bytes() for path in (tmp_path / "home").rglob("*")}

    data = tmp_path / "home/highway-data"
    data.mkdir(parents=True)
    (data.parent / "highway.yaml").write_text("not: [valid")
    variables = {"HIGHWAY__DATA_DIR": str(data), "HIGHWAY__HTTP__BIND": "192.0.2.1"}
    before = files()
    with socket.create_server(("127.0.0.1", 0)) as mqtt, socket.create_server(("127.0.0.1", 0)) as http:
        taken = mqtt.getsockname()[1], http.getsockname()[1]
        with running_demo(tmp_path, ports=taken, variables=variables) as demo:
            assert not {demo.port, demo.http_port} & set(taken)
            assert "temp" in run_suggested(demo, "sub", "-C 1")
    assert files() == before


def test_a_port_that_is_taken_after_the_check_is_replaced(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        monkeypatch.setattr(site, "_port_if_free", lambda usual: taken if usual == 8080 else 0)
        with site.demo_broker(int(time.time())) as broker:
            assert not broker.http_url.endswith(f":{taken}")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("number", "after"), [(signal.SIGINT, "Starting"), (signal.SIGINT, READY), (signal.SIGHUP, READY)]
)
def test_even_repeated_signals_leave_no_files(number, after, tmp_path):
    if number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN:
        pytest.skip("the tests run under nohup")

    def has_stopped():
        demo.process.send_signal(number)
        return demo.process.poll() is not None

    with running_demo(tmp_path) as demo:
        demo.wait_for(after)
        wait_until(has_stopped)
    assert "its files are deleted" in demo.printed()
    assert list(demo.home.iterdir()) == []


def test_a_banned_sensor_says_so_and_gets_its_commands_after_the_ban(tmp_path):
    events = []
    with BrokerProcess(tmp_path) as broker, closing(Fleet(broker.port, int(time.time()), events.append)) as fleet:
        fleet.start()
        assert run_at(broker, "ban", "client", "south").code == 0
        for _ in range(2 * CYCLE_STEPS):
            fleet.step()
        assert len([event for event in events if "refused the connection" in event]) == 1
        assert not [event for event in events if "gets" in event or "back online" in event]
        assert run_at(broker, "ban", "rm", "client", "south").code == 0
        wait_until(lambda: fleet.step() or any("command: #9" in event for event in events))
    assert re.findall(r"command: #(\d+)", "\n".join(events))[:9] == list("123456789")


def test_the_counter_of_a_meter_follows_its_power():
    for meter in (sensor for sensor in SENSORS if sensor.log == "meter"):
        hourly = [meter.measure(Moment(1_800_000_000, elapsed_s)) for elapsed_s in range(-7 * DAY_S, DAY_S, 3600)]
        for earlier, later in pairwise(hourly):
            mean_kw = (earlier["power"] + later["power"]) / 2
            assert 0 < later["energy"] - earlier["energy"] == pytest.approx(mean_kw, abs=0.05)
