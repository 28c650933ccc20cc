"""The examples of columns and corrections give the values that docs/sinks.md and docs/payloads.md show."""

import json
import re

import pytest
import yaml

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import output_of
from tests.harness.guides import ROOT, blocks, section
from tests.sinks.servers import WebServer

pytestmark = pytest.mark.slow

COLUMNS = section((ROOT / "docs/sinks.md").read_text("utf-8"), "Columns")
CORRECTIONS = section((ROOT / "docs/payloads.md").read_text("utf-8"), "Corrections")


def test_a_sink_writes_the_row_that_the_guide_shows(tmp_path):
    ((payload, topic),) = re.findall(r"The payload `(.+?)` on `(.+?)`", COLUMNS)
    with WebServer() as server:
        settings = yaml.safe_load(*blocks(COLUMNS.replace("https://app.example", server.url), "yaml"))
        with BrokerProcess(tmp_path, **settings) as broker, broker.client("sensor") as sensor:
            sensor.publish(topic, payload.encode())
            wait_until(lambda: server.taken)
    assert json.loads(server.taken[0].body) == [json.loads(*blocks(COLUMNS, "json"))]


def test_a_correction_gives_the_values_that_the_guide_shows(tmp_path):
    (payload,) = re.findall(r"The payload `(.+?)`", CORRECTIONS)
    shown = {topic: float(value) for value, topic in re.findall(r"([\d.]+) °C on `(.+?)`", CORRECTIONS)}
    assert len(shown) == 2
    entries = yaml.safe_load(*blocks(CORRECTIONS, "yaml"))
    with BrokerProcess(tmp_path, topics=entries) as broker, broker.client("sensor") as sensor:
        for topic in shown:
            sensor.publish(topic, payload.encode())
    rows = map(json.loads, output_of("export", "jsonl", "soil", "-c", broker.config).splitlines())
    assert {row["topic"]: row["temp"] for row in rows} == shown
