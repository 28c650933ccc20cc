"""A counter's total says how many resets it assumes, and `add` doesn't hide a reset."""

import json
from urllib.request import urlopen

import pytest

from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.publisher import publish_all
from tests.history.api import FIRST_S, get

COUNTS = [490, 500, 3, -1, 100, 98, 0, 7]  # one an hour, with two resets, an invalid value and a correction
FIELDS = {"count": {"valid": [0, 999]}, "dial": {"path": "count", "add": 12000.1, "valid": [12000.1, 99999]}}


@pytest.fixture(scope="module")
def http_port():
    return free_port()


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    topics = [{"topic": "meter/+", "time_field": "at", "fields": FIELDS}]
    readings = [json.dumps({"at": FIRST_S + 3600 * hour, "count": count}).encode() for hour, count in enumerate(COUNTS)]
    with BrokerProcess(tmp_path_factory.mktemp("resets"), topics=topics, http={"port": http_port}) as broker:
        for topic in "meter/a", "meter/b":
            publish_all(broker.port, topic, readings)
        yield broker


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(
    ("aggregate", "hours", "total", "resets"),
    [
        ("increase", (0, 8), 115, 2),
        ("increase", (0, 2), 10, 0),
        ("increase", (2, 3), 3, 1),
        ("consumption", (0, 8), 115, 2),
        ("consumption", (0, 1), 10, 0),
        ("consumption", (1, 1.5), 1.5, 1),
        ("consumption", (2, 5), 95, 0),
    ],
)
def test_only_the_resets_that_affect_a_total_are_counted(broker, field, aggregate, hours, total, resets):
    first, end = (f"@{round(FIRST_S + 3600 * hour) * 1000}" for hour in hours)
    asked = {"topic": "meter/a", "field": field, "aggregate": aggregate, "step": "1h", "from": first, "until": end}
    (series,) = get(broker, "series", **asked)["series"]
    assert sum(point["value"] for point in series["points"]) == total
    assert series["resets"] == resets


def test_the_last_value_of_a_counter_includes_add(broker):
    (series,) = get(broker, "series", topic="meter/a", field="dial", aggregate="increase")["series"]
    assert series["last"] == "12007.1"


@pytest.mark.parametrize(("aggregate", "expected"), [("increase", "4"), ("consumption", "4"), ("max", None)])
def test_a_header_has_the_resets_of_all_series(broker, http_port, aggregate, expected):
    with urlopen(f"http://127.0.0.1:{http_port}/api/v1/history?topic=meter/%2B&aggregate={aggregate}") as answer:
        assert answer.headers["Highway-Resets"] == expected
