"""Run the machine and the Kepware gateway of docs/devices.md."""

import json
import re
from datetime import datetime
from urllib.parse import parse_qsl

import pytest
import yaml

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.guides import ROOT, blocks, section
from tests.harness.publisher import publish_all
from tests.history.api import get

GUIDE = (ROOT / "docs/devices.md").read_text("utf-8")
MACHINE = section(GUIDE, "A machine")
KEPWARE = section(GUIDE, "Kepware")
FIRST_S = int(datetime.fromisoformat("2025-10-25 06:00+02:00").timestamp())  # summer time ends in the night shift


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    settings = yaml.safe_load(*blocks(KEPWARE, "yaml"))
    settings["topics"] += yaml.safe_load(*blocks(MACHINE, "yaml"))["topics"]
    with SiteBroker(tmp_path_factory.mktemp("machine"), defaults={"durability": "SAFE"}, **settings) as broker:
        yield broker


def send(broker, topic, contents):
    publish_all(broker.port, topic, [json.dumps(content).encode() for content in contents])


def chart(broker, topic, **query):
    return [point["value"] for point in get(broker, "history", topic=topic, **query)]


def test_each_bit_of_the_fault_word_has_its_own_value_and_alarm(broker):
    with broker.client("pager") as pager:
        pager.subscribe(("$highway/alarms/presses/a", 1))
        send(broker, "presses/a", [json.loads(*blocks(MACHINE, "json")), {"faults": 5}])
        (alarm,) = pager.messages(1)
    assert json.loads(alarm.payload)["field"] == "emergency_stop"
    expected = {"emergency_stop": [0, 1], "guard_open": [1, 0], "faults": [8, 5], "oil": [-2], "parts": [33536]}
    assert {field: chart(broker, "presses/a", field=field, points="all") for field in expected} == expected


def day_of_a_press():
    """Yield a reading every five minutes. The press jams from 13:00 to 16:00, and is offline from 20:00 to 21:00."""
    changes = {
        -12: {"online": True, "running": True, "state": "RUN", "oil": 400},
        7 * 12: {"running": False, "state": "JAM", "oil": 65496},
        10 * 12: {"running": True, "state": "RUN", "oil": 310},
        14 * 12: {"online": False},
        15 * 12: {"online": True},
    }
    state, parts = {}, 32_000
    for tick in range(-12, 26 * 12):
        change = changes.get(tick, {})
        state |= change
        parts += 10 * (state["running"] and state["online"])
        counter = {"parts": (parts + 32_768) % 65_536 - 32_768} if state["online"] else {}
        if change or counter:
            yield {"ts": FIRST_S + 300 * tick, **change, **counter}


def test_the_requests_of_the_guide_give_the_figures_of_each_shift(broker):
    send(broker, "presses/b", day_of_a_press())
    day = {"from": f"@{FIRST_S}000", "until": f"@{FIRST_S + 25 * 3600}000", "time_field": "ts"}
    shifts = dict(parse_qsl(re.search(r"`(step=.+?)`", MACHINE)[1]))
    requests = re.findall(r"\| (.+) \| `(.+)` \|", MACHINE)
    assert {name: chart(broker, "presses/b", **day, **shifts, **dict(parse_qsl(text))) for name, text in requests} == {
        "run time": [7, 5, 9],
        "downtime from jams": [1, 2, 0],
        "parts": [840, 600, 1080],
        "mean oil temperature": [34.5, 21, 31],
    }


def test_bad_quality_is_no_counter_reset_and_the_last_good_value_holds(broker):
    (bad,) = json.loads(*blocks(KEPWARE, "json"))["values"]
    before = bad | {"v": 50_000, "q": True, "t": bad["t"] - 1000}
    after = bad | {"v": 50_003, "q": True, "t": bad["t"] + 1000}
    topic = f"plc/true/{bad['id']}"
    send(broker, "iotgateway", [{"values": [before]}, {"values": [bad]}])
    wait_until(lambda: get(broker, "values", topic=f"quality/{bad['id']}").get("pending"))
    send(broker, "iotgateway", [{"values": [after]}])
    wait_until(lambda: len(chart(broker, topic)) == 2)
    assert chart(broker, topic, aggregate="increase") == [3]
    assert chart(broker, topic, aggregate="min", hold="true", **{"from": f"@{bad['t']}"}) == [50_000]
