"""How the dashboard and `highway alarms` show values, a gateway's problems and a metered bridge's backlog."""

import json
import random
import re

import pytest
from playwright.sync_api import expect

from highway.alarms.alarm import Alarm, encode_alarm
from highway.cli.console.rounding import rounded
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask

pytestmark = pytest.mark.slow

TOPICS = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"unit": "°C", "alarm": {"above": 5}}}}]
SHOWN = {"cold/a": (5.7222222222222, "5.72"), "cold/b": (5.0012345, "5.001"), "cold/c": (4.9987654, "4.999")}
PROBLEM = Alarm(b"site7/$highway/alarms/$SYS/health", "read-only", "equals", 1, 1, "The disk <b>is</b> full", "error")


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    live = {"addresses": [f"127.0.0.1:{free_port()}"], "topics": ["cold/+ out 1"]}
    settings = {"topics": TOPICS, "bridges": {"live": live, "metered": live | {"send_interval": "5m"}}}
    with BrokerProcess(tmp_path_factory.mktemp("shown"), http={"port": http_port}, **settings) as process:
        with process.client("gateway") as gateway:
            for topic, (temp, _) in SHOWN.items():
                gateway.publish(topic, json.dumps({"temp": temp}).encode())
            gateway.publish(PROBLEM.topic_name.decode(), encode_alarm(PROBLEM))
        wait_until(lambda: ask(process, "alarms")["total"] == 3)
        yield process


def test_the_command_rounds_only_its_table(broker):
    table = highway("alarms", "--data-dir", broker.data).out.decode()
    assert sorted(re.findall(r"°C +(\S+) +(\S+)", table)) == [("5.001", "5.001"), ("5.72", "5.72")]
    row = json.loads(highway("alarms", "list", "cold/a", "--json", "--data-dir", broker.data).out)
    assert row["value"] == row["current"]["value"] == SHOWN["cold/a"][0]


def test_the_device_list_names_a_gateways_problem(broker):
    assert re.search(r"site7/\$SYS/health +read-only for", highway("devices", "--data-dir", broker.data).out.decode())


@pytest.mark.sampled
@pytest.mark.parametrize("topic", SHOWN)
def test_each_page_rounds_a_temperature_but_not_to_its_threshold(broker, show, topic):
    temp, text = SHOWN[topic]
    if temp > 5:
        expect(show("#/alarms").locator("tr", has_text=topic)).to_contain_text(f"{text} °C")
    page = show("#/sensors")
    expect(page.locator(f"[data-topic='{topic}'] .reading b")).to_have_text(text)
    page.get_by_role("link", name=topic).click()
    expect(page.locator("button[data-field=temp] b")).to_have_text(text)
    expect(page.locator("#last-value")).to_have_text(text)


def test_the_dashboard_and_the_command_round_alike(broker, show):
    rng = random.Random(0)
    cases = [(value, "°F", limits) for value in (1.005, -0.004, 1e-30, 0.125, 1e20 / 3) for limits in ([], [0])]
    for _ in range(2000):
        value = rng.uniform(-1, 1) * 10 ** rng.randint(-8, 8)
        cases.append((value, rng.choice(["°C", "bar", None]), [round(value, rng.randint(0, 12))]))
    script = """async cases => {
      const { rounded } = await import("./dashboard/format.js");
      return cases.map(([value, unit, thresholds]) => rounded(value, { unit, thresholds }));
    }"""
    for case, text in zip(cases, show("#/clients").evaluate(script, cases), strict=True):
        value, _, thresholds = case
        assert repr(float(text.replace(",", ""))) == repr(rounded(*case)), case
        assert (rounded(*case) in thresholds) == (value in thresholds)


@pytest.mark.parametrize("address", ["#/alarms", "#/gateways"])
def test_a_gateways_problem_is_shown_by_its_text(broker, show, address):
    row = show(address).locator("tr", has_text="site7/$SYS/health")
    expect(row).to_contain_text(PROBLEM.value)
    expect(row).not_to_contain_text("equals")


def test_a_metered_bridge_shows_its_interval_with_its_backlog(broker, show):
    page = show("#/forwarding")
    expect(page.locator("td[data-label=Backlog]")).to_have_text(["3", "3sent every 5 min"])
    page.get_by_role("link", name="metered").click()
    expect(page.locator("main")).to_contain_text(re.compile(r"Sends\s*every 5 min"))
