"""Follow the guides to replay and to readings, step by step."""

import json
import re
from pathlib import Path

import pytest

from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import request
from tests.integration.test_documentation import ROOT, Terminal, blocks, commands_of
from tests.sinks.mail_server import IGNORE_PGPY, MailServer

READINGS = (ROOT / "docs" / "readings.md").read_text("utf-8")
REPLAY = (ROOT / "docs" / "replay.md").read_text("utf-8")


@pytest.mark.usefixtures("mosquitto_clients")
def test_the_guide_to_replay_shows_the_real_output(tmp_path: Path) -> None:
    with BrokerProcess(tmp_path) as broker:
        terminal = Terminal(tmp_path, broker.port)
        for console in blocks(REPLAY, "console"):
            terminal.check(console)


@IGNORE_PGPY
def test_the_guide_to_readings_leads_to_a_chart_an_alarm_and_a_mail(tmp_path: Path) -> None:
    initialise, publish, read_alarm, write_url, trial, export = blocks(READINGS, "console")
    greenhouse, cold, sink, weather = blocks(READINGS, "yaml")
    broker, http_port = BrokerProcess(tmp_path), free_port()
    broker.config.unlink()
    broker.environment = {"HIGHWAY__LISTENERS__LOCAL__PORT": str(broker.port), "HIGHWAY__HTTP__PORT": str(http_port)}
    terminal = Terminal(tmp_path, broker.port)
    terminal.check(initialise)
    terminal.add_entries(greenhouse)
    with MailServer() as mail, broker:
        terminal.check(publish)
        chart = request(http_port, "/api/v1/history?topic=greenhouse/north")
        assert [point["value"] for point in json.loads(chart.body)] == [21.5, 31.5]
        ((command, (alarm,)),) = commands_of(read_alarm)
        assert re.sub(r"\d{13}", "1797570000000", terminal.run(command)) == f"{alarm}\n"

        terminal.check(write_url.replace("mailto://127.0.0.1:25", mail.url.partition("?")[0]))
        broker.config.write_text(broker.config.read_text().replace("sinks: {}\n", sink))
        terminal.check(trial)
        terminal.add_entries(cold + weather)
        terminal.run("highway reload")
        terminal.run(commands_of(publish)[0][0])
        wait_until(lambda: any("greenhouse/north" in text and "21.5" in text for text in mail.texts()))

        (payload,) = blocks(READINGS, "json")
        terminal.run(f"highway pub -t weather/roof -m '{payload.strip()}'")
        terminal.check(export)
