"""promtool checks the shipped files for Prometheus, and evaluates the alert rules and the dashboard's queries."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.databases import Postgresql
from tests.harness.http import request
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")

FOLDER = Path(__file__).parents[2] / "examples" / "grafana"


@pytest.fixture
def database():
    with Postgresql() as database:
        yield database


def promtool(*words):
    ran = subprocess.run(["promtool", *map(str, words)], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def check(folder, values, expression, expected):
    """Check a query's result at some minutes. `values` has a value for every five minutes of each series."""
    checks = [
        {"expr": expression, "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": value}]}
        for minute, value in expected.items()
    ]
    series = [{"series": name, "values": text} for name, text in values.items()]
    test = {"interval": "5m", "input_series": series, "promql_expr_test": checks}
    file = folder / "test.yaml"
    file.write_text(
        json.dumps({"rule_files": [str(FOLDER / "alerts.yaml")], "evaluation_interval": "5m", "tests": [test]})
    )
    promtool("test", "rules", file)


def firing(alert):
    return f'count(ALERTS{{alertname="{alert}", alertstate="firing"}}) or vector(0)'


def series(metric, labels, instance="a"):
    return f'highway_{metric}{{{labels}, job="highway", instance="{instance}"}}'


def test_promtool_accepts_the_configuration_and_its_rules():
    assert "rules found" in promtool("check", "config", FOLDER / "prometheus.yaml")


COUNTERS = {
    "HighwayDamaged": ("corrupt_records_total", 'log="plant"'),
    "HighwayHistoryLost": ("history_lost_messages_total", 'log="plant"'),
    "HighwayDeadLetters": ("bridge_messages_total", 'bridge="up", result="skipped"'),
    "HighwayBridgeLost": ("bridge_messages_total", 'bridge="up", result="lost"'),
}
# A counter's values, and the number of alerts at some minutes. `3x11` stands for twelve values, and `_x12` for no scrape
# in an hour.
COURSES = {
    "nothing": ("0x40", {0: 0, 100: 0}),
    "while running": ("0x23 3x20", {115: 0, 120: 1, 170: 1, 185: 0}),
    "before the first scrape": ("3x40", {0: 1, 55: 1, 65: 0}),
    "during a long stop": ("0x11 _x24 3x20", {55: 0, 180: 1, 235: 1, 245: 0}),
    "more during a long stop": ("2x23 _x24 3x20", {115: 0, 240: 1, 305: 0}),
    "an old count after a gap in the scrapes": ("3x23 _x24 3x20", {115: 0, 240: 0, 270: 0}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("course", COURSES)
@pytest.mark.parametrize("alert", COUNTERS)
def test_a_loss_fires_an_alert_for_an_hour(tmp_path, alert, course):
    values, expected = COURSES[course]
    check(tmp_path, {series(*COUNTERS[alert]): values}, firing(alert), expected)


@pytest.mark.parametrize(("gaps", "alerts"), [("1x24 2x5", 1), ("1x30", 0)])
def test_a_start_that_finds_as_much_damage_as_the_run_before_fires_an_alert(tmp_path, gaps, alerts):
    values = {
        series(*COUNTERS["HighwayDamaged"]): "1x30",
        series("gap_records", 'log="plant", reason="corruption"'): gaps,
    }
    check(tmp_path, values, firing("HighwayDamaged"), {115: 0, 130: alerts})


@pytest.mark.parametrize(("reason", "alerts"), [("denied", 1), ("expired", 0)])
def test_messages_dropped_before_the_first_scrape_fire_an_alert(tmp_path, reason, alerts):
    values = {series("publish_dropped_total", f'reason="{reason}"'): "3x10"}
    check(tmp_path, values, firing("HighwayDropped"), {10: alerts, 20: 0})


@pytest.mark.parametrize(("count", "alerts"), [(3, 0), (4, 1)])
@pytest.mark.parametrize("alert", ["HighwayDeadLetters", "HighwayBridgeLost"])
def test_a_bridge_that_moves_to_another_node_fires_an_alert_only_with_a_new_loss(tmp_path, alert, count, alerts):
    values = {series(*COUNTERS[alert], "a"): "3x23 stale", series(*COUNTERS[alert], "b"): f"_x24 {count}x5"}
    check(tmp_path, values, firing(alert), {115: 0, 130: alerts})


@pytest.mark.parametrize(("expects_rejections", "alerts"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("alert", ["HighwayDeadLetters", "HighwayBridgeLost"])
def test_expected_rejections_fire_no_alert(tmp_path, alert, expects_rejections, alerts):
    values = {
        series(*COUNTERS[alert]): "0+1x5",
        series("bridge_expects_rejections", 'bridge="up"'): f"{expects_rejections}x5",
    }
    check(tmp_path, values, firing(alert), {20: alerts})


@pytest.mark.parametrize(
    ("alert", "metric", "labels", "values"),
    [
        ("HighwayHistoryLost", *COUNTERS["HighwayHistoryLost"], "0x1 3x9"),
        ("HighwayHistoryLags", "history_lag_seconds", 'log="plant"', "1000x1 200000x9"),
        ("HighwayNatsServerDown", "nats_server_up", 'server="nats-1"', "1x1 0x9"),
        ("HighwaySensorsSilent", "silent_topics", 'log="plant"', "0x1 3x9"),
    ],
)
def test_what_every_node_reports_fires_one_alert(tmp_path, alert, metric, labels, values):
    check(tmp_path, {series(metric, labels, node): values for node in "ab"}, firing(alert), {5: 0, 40: 1})


@pytest.mark.parametrize(
    ("title", "total"),
    [
        ("Silent topics", 3),
        ("Bytes on the disk, by log", 50),
        ("Compression", 2),
        ("Records kept", 9),
        ("Gaps and damage", 4),
    ],
)
def test_a_panel_shows_once_what_every_node_reports(tmp_path, title, total):
    figures = {"silent_topics": 3, "log_bytes": 50, "log_raw_bytes": 100, "high_watermark": 10, "log_start_offset": 1}
    values = {series(name, 'log="plant"', node): f"{value}x1" for name, value in figures.items() for node in "ab"}
    values |= {series("gap_records", 'log="plant", reason="skipped"', node): "4x1" for node in "ab"}
    panels = json.loads((FOLDER / "highway.json").read_text(encoding="utf-8"))["panels"]
    (query,) = [panel["targets"][0]["expr"] for panel in panels if panel["title"] == title]
    check(tmp_path, values, f"sum({query.replace('$instance', '.+')})", {0: total})


def test_a_real_scrape_fires_the_alert_for_the_sink_with_a_dead_letter(tmp_path, database):
    def scrape():
        answer = request(port, "/metrics", headers={"Authorization": f"Bearer {token}"})
        return dict(line.rsplit(" ", 1) for line in answer.body.decode().splitlines() if not line.startswith("#"))

    def skipped(sink):
        return scrape()[f'highway_bridge_messages_total{{bridge="{sink}",result="skipped"}}']

    token, port = "0123456789abcdef", free_port()
    for name, text in (("token", token[::-1]), ("read", token)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text)
    http = {"port": port, "token": {"file": "token"}, "read_token": {"file": "read"}}
    postgresql = {"url": database.url, "password": {"file": str(database.password)}, "table": "readings"}
    columns = {"v": {"type": "float", "required": True}}
    sinks = {
        "db": {"topics": ["radio/#"], "columns": columns, "postgresql": postgresql},
        "unpacker": {"topics": ["radio/#"], "unpack": {"to": "sensors/{id}"}},
    }
    with BrokerProcess(tmp_path, http=http, topics=[{"topic": "radio/#", "log": "radio"}], sinks=sinks) as broker:
        wait_until(lambda: "highway_bridge_lag_records" in "".join(scrape()))
        assert [skipped(sink) for sink in sinks] == ["0.0", "0.0"]  # a series exists before its first event
        publish_all(broker.port, "radio/1", [b"not JSON"])
        wait_until(lambda: [skipped(sink) for sink in sinks] == ["1.0", "1.0"])
        values = {name: f"{value}x5" for name, value in scrape().items() if "Inf" not in value}
    check(tmp_path, values, 'count(ALERTS{alertname="HighwayDeadLetters", bridge="db"}) == count(ALERTS)', {20: 1})
