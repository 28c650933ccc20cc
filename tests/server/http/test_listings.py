"""Searching, sorting and paging the clients, refusals, sensors and alarms."""

import asyncio
import json

import pytest

from highway.server.http.lists.name_order import in_order
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all

TOPICS = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": 0}}}}, {"topic": "#"}]
WAITING = {"door-1": 2, "door-2": 0, "door-10": 5}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    rules = [
        {"allow": "subscribe", "topic": "#"},
        *({"allow": "publish", "topic": f"{top}/#"} for top in ("cold", "a")),
    ]
    auth = {"anonymous": True, "acl": rules}
    with BrokerProcess(tmp_path_factory.mktemp("listings"), topics=TOPICS, auth=auth) as process:
        for name, count in WAITING.items():
            with process.client(name, clean=False) as door:
                door.subscribe((f"a/{name}", 1))
                door.publish("denied", b"")
                for temp in (5, -5, 5):
                    door.publish(f"cold/{name}", json.dumps({"temp": temp}).encode())
                door.disconnect()
            publish_all(process.port, f"a/{name}", [b"open"] * count)
        wait_until(lambda: len(ask(process, "alarms/past")["alarms"]) == ask(process, "alarms")["total"] == 3)
        request(process.data / "admin.sock", "/api/v1/alarms/mutes?topic=cold/door-2&for=1h", method="POST")
        yield process


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("clients?", "door-10 door-1 door-2 live"),
        ("clients?state=behind", "door-10 door-1"),
        ("clients?state=connected", "live"),
        ("clients?state=offline&sort=client", "door-1 door-2 door-10"),
        ("clients?search=DOOR-1&reverse=true", "door-1 door-10"),
        ("refusals?sort=client&reverse=true", "door-10 door-2 door-1"),
        ("refusals?client=door-1", "door-1"),
        ("refusals?search=access%20RULES&sort=client", "door-1 door-2 door-10"),
        ("sensors?", "cold/door-1 cold/door-2 cold/door-10 a/door-1 a/door-10"),
        ("sensors?reverse=true", "a/door-10 a/door-1 cold/door-10 cold/door-2 cold/door-1"),
        ("sensors?sort=topic", "a/door-1 a/door-10 cold/door-1 cold/door-2 cold/door-10"),
        ("sensors?sort=client&state=alarm", "cold/door-1 cold/door-10 cold/door-2"),
        ("alarms?sort=topic&reverse=true", "cold/door-10 cold/door-2 cold/door-1"),
        ("alarms?muted=true", "cold/door-2"),
        ("alarms?search=DOOR-1&sort=topic", "cold/door-1 cold/door-10"),
        ("alarms/past?sort=topic", "cold/door-1 cold/door-2 cold/door-10"),
        ("alarms/past?search=door-2", "cold/door-2"),
    ],
)
def test_the_pages_of_a_list_join_up_in_the_requested_order(broker, path, expected):
    member = path.partition("?")[0].partition("/")[0]
    names = expected.split()
    with broker.client("live"):
        answers = [ask(broker, f"{path}&skip={skip}&limit=2") for skip in range(len(names) + 1)]
    for skip, answer in enumerate(answers):
        assert [row.get("topic") or row["client"] for row in answer[member]] == names[skip : skip + 2]
        assert answer.get("total", len(names)) == len(names)


@pytest.mark.slow
def test_every_list_has_the_same_waiting_messages(broker):
    assert {row["client"]: row["waiting_messages"] for row in ask(broker, "clients?search=door")["clients"]} == WAITING
    assert {row["client"]: row["waiting"] for row in ask(broker, "sensors?search=cold")["sensors"]} == WAITING


@pytest.mark.slow
@pytest.mark.parametrize("path", ["clients?sort=size", "clients?state=gone", "clients?skip=5001", "sensors?state=x"])
def test_a_wrong_parameter_is_a_problem(broker, path):
    assert ask(broker, path)["status"] == 400


def test_a_long_list_has_the_order_of_a_short_one():
    topics = [b"rack%d/%02d" % (number // 7, number % 7) for number in range(10_001)]
    assert asyncio.run(in_order(topics[::-1], 60, 90)) == topics[60:90]
    assert asyncio.run(in_order(topics, stop=3, is_reversed=True)) == topics[:-4:-1]
