"""`highway alarms` and its routes, with a real broker."""

import json

import pytest
from jsonschema import Draft202012Validator

from highway.cli.console.exits import Exit
from highway.server.http import application  # noqa: F401  it fills the document
from highway.server.http.openapi import document
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request

FIELDS = {"temp": {"unit": "°C", "alarm": {"above": -15, "urgent": True}}}
TOPICS = [{"topic": "cold/+", "log": "cold", "fields": FIELDS}, {"topic": "door", "log": "door", "silent_after": "1s"}]
FORWARDED = {"state": "missing", "field": "leak", "time_ms": 5, "value": None, "limit": None}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess(tmp_path_factory.mktemp("alarms"), topics=TOPICS) as running:
        with running.client("probe") as probe:
            probe.publish("door", b"1")
            for topic, temp in ("cold/a", -9), ("cold/a", -20), ("cold/b", -2):
                probe.publish(topic, json.dumps({"temp": temp}).encode())
            probe.publish("site7/$highway/alarms/cellar", json.dumps(FORWARDED).encode())
            probe.publish("site7/$highway/alarms/junk", b'{"state": "above"}')
        socket = running.data / "admin.sock"
        wait_until(lambda: request(socket, "/api/v1/alarms/past").json()["alarms"])  # once its messages are synced
        wait_until(lambda: request(socket, "/api/v1/alarms").json()["total"] == 3)
        yield running


@pytest.fixture
def alarms(broker, highway):
    return lambda *words: highway("alarms", *words, "--data-dir", broker.data)


@pytest.mark.slow
def test_the_open_alarm_of_a_gateway_needs_attention(broker):
    items = request(broker.data / "admin.sock", "/api/v1/status").json()["attention"]
    assert "Topic site7/cellar has an alarm at its gateway; see: highway alarms" in [item["text"] for item in items]


def test_open_and_past_alarms_are_listed_acknowledged_and_muted(alarms):
    def listed(*words):
        return [json.loads(line) for line in alarms("list", "--json", *words).out.splitlines()]

    assert [(one["topic"], one["field"], one["state"], one["until_ms"] is None) for one in listed()] == [
        ("cold/b", "temp", "above", True),
        ("door", None, "silent", True),
        ("site7/cellar", "leak", "missing", True),
        ("cold/a", "temp", "above", False),
    ]
    assert [one["value"] for one in listed("cold/+")] == [-2, -9]
    assert len(listed("--open")) == len(listed("--until", "2001-01-01")) == 3
    assert "1 of 3 open alarms" in alarms("--limit", "1").err

    assert alarms("ack", "cold/+").out == "1 alarm acknowledged\n"
    assert alarms("ack", "cold/a").code == Exit.NOT_FOUND
    assert alarms("mute", "cold/#", "--for", "2h").out.startswith("cold/#: muted until 20")
    (mute,) = map(json.loads, alarms("mutes", "--json").out.splitlines())
    assert mute["until_ms"] - mute["since_ms"] == 7_200_000
    header, *_, acknowledged, ended = (" ".join(line.split()) for line in alarms().out.splitlines())
    assert header == "STATE TOPIC ALARM VALUE CURRENT SINCE FOR NOTES"
    assert acknowledged.startswith("open cold/b temp above -15 °C -2 -2 20")
    assert "urgent, acknowledged, muted until 20" in acknowledged
    assert ended.startswith("ended cold/a temp above -15 °C -9 - 20")
    assert "acknowledged" not in ended
    assert [alarms("unmute", "cold/#").code for _ in range(2)] == [0, Exit.NOT_FOUND]
    assert listed("cold/b")[0]["muted_until_ms"] is None


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["mute", "a", "--for", "2"], "write a number with ms, s"),
        (["mute", "a", "--for", "0s"], "from 1ms to 366d"),
        (["mute", "$highway/alarms/#", "--for", "2h"], "without $highway/alarms/"),
        (["ack", "a/#/b"], "invalid topic"),
        (["--from", "12"], "alarms have no offsets"),
        (["--open", "--from", "2h"], "select past alarms"),
    ],
)
def test_bad_input_is_refused_with_advice(alarms, words, advice):
    ran = alarms(*words)
    assert ran.code
    assert advice in ran.err


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/api/v1/alarms", "/api/v1/alarms/past"])
def test_the_document_has_exactly_the_members_of_the_answers(broker, path):
    closed = {name: {**one, "additionalProperties": False} for name, one in document()["components"]["schemas"].items()}
    schema = document()["paths"][path]["get"]["responses"]["200"]["content"]["application/json"]["schema"]
    answer = request(broker.data / "admin.sock", path).json()
    assert answer["alarms"]
    Draft202012Validator({**schema, "components": {"schemas": closed}}).validate(answer)
