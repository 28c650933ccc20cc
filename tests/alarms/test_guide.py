"""The worked examples of docs/alarms.md. test_state.py runs its recipes."""

import asyncio
import re

import pytest
import yaml

from highway.broker.operations import broker_uptime
from tests.alarms.cold_store import MINUTE_MS, WatchedSite
from tests.alarms.nights import after
from tests.harness.guides import ROOT, blocks, section, table_rows

GUIDE = (ROOT / "docs" / "alarms.md").read_text("utf-8")


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_uptime, "BREAK_S", 86_400)  # the manual clock advances in leaps
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


def entry_of(title):
    return yaml.safe_load(blocks(section(GUIDE, title), "yaml")[0])[0]


def states_after(site, topic, field, values, interval_s):
    """Send the values at an interval, and return the message that each causes, or an empty text."""
    states = []
    for value in values:
        site.send(topic, {field: value})
        states.append("".join(state for state, _ in after(site, interval_s)))
    return states


def test_the_tank_fires_and_clears_its_value_alarms(site):
    site.reload(entry_of("How alarms work"))
    levels = [9, 9, 10.2, 10.2, 10.3, 10.3, None, None, None, 50]
    assert states_after(site, "tank/1", "level", levels, 300) == [
        "",
        "below",
        "",
        "",
        "",
        "ok",
        "",
        "",
        "missing",
        "ok",
    ]


@pytest.mark.parametrize(
    ("alarm", "values"),
    [
        ("{above: 30, margin: 2}", [31, 28, 27.9]),
        ("{above: 30}", [31, 29.4, 29.3]),
        ("{above: 30}", [31, 29.8, 29.8, 29.8, 29.8, 29.8]),
        ("{below: 2, margin: 0}", [1, 1, 2]),
    ],
)
def test_the_examples_of_hysteresis_clear_with_their_last_hourly_value(site, alarm, values):
    assert f"| `{alarm}` |" in GUIDE
    site.reload({"topic": "room/+", "fields": {"v": {"alarm": yaml.safe_load(alarm)}}})
    fired, *between, last = states_after(site, "room/1", "v", values, 3600)
    assert (fired, set(between), last) == (alarm[1:6], {""}, "ok")


def test_an_edited_threshold_clears_the_freezer_after_its_for(site):
    freezer = entry_of("Recipes")
    site.reload(freezer)
    assert states_after(site, "cold/1", "temp", [-12] * 3, 300) == ["", "", "above"]
    freezer["fields"]["temp"]["alarm"]["above"] = -10
    site.reload(freezer)
    assert states_after(site, "cold/1", "temp", [-12] * 3, 300) == ["", "", "ok"]


def test_a_removed_rule_clears_the_freezer_at_once(site):
    freezer = entry_of("Recipes")
    site.reload(freezer)
    assert states_after(site, "cold/1", "temp", [-12] * 3, 300) == ["", "", "above"]
    del freezer["fields"]["temp"]["alarm"]
    site.reload(freezer)
    assert after(site, 1) == [("ok", None)]


def test_the_logger_follows_its_timestamps(site):
    rows = table_rows(GUIDE, "timestamp")
    assert len(rows) == 5
    site.reload(entry_of("Data loggers"))
    midnight_ms = site.now_ms() - 6 * 60 * MINUTE_MS
    for timestamp, temp, message, _ in rows:
        hours, minutes = map(int, re.findall(r"\d+", timestamp))
        site.send("logger/1", {"time": midnight_ms + (60 * hours + minutes) * MINUTE_MS, "temp": int(temp)})
        assert "".join(state for state, _ in after(site, 1)) == message.strip("`")
