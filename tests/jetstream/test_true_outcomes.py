"""In a cluster, an action at one node keeps to what another node has listed, and reports what happened."""

import json

from tests.harness.broker_process import wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all

TOPICS = [{"topic": "boiler/+", "fields": {"value": {"alarm": {"above": 90}}}}, {"topic": "#", "log": "other"}]


def send(node, method, path, body=None):
    return request(node.data / "admin.sock", f"/api/v1/{path}", method=method, body=body)


def retained(node):
    return {message["topic"]: message for message in ask(node, "retained")["messages"]}


def test_answers_tell_the_true_outcome_at_another_node(new_node):
    one = new_node(topics=TOPICS, limits={"max_retained": 2}).start()
    two = new_node(topics=TOPICS, limits={"max_retained": 2}).start()
    for topic in "listed", "replaced":
        assert "Warning" not in send(one, "POST", f"publish?topic={topic}&retain=true", b"old").headers
    wait_until(lambda: len(retained(one)) == len(retained(two)) == 2)
    assert "nothing was retained" in send(two, "POST", "publish?topic=third&retain=true", b"1").headers["Warning"]

    ids = json.dumps([message["id"] for message in retained(one).values()]).encode()
    send(two, "POST", "publish?topic=replaced&retain=true", b"new")
    assert send(two, "DELETE", "retained?topic=%23&listed=true", ids).json() == {"deleted": 1}
    wait_until(lambda: list(retained(one)) == ["replaced"])

    with one.client("pump", clean=False):
        assert "Warning" not in send(two, "POST", "disconnect?client=pump").headers
    assert "already offline" in send(two, "POST", "disconnect?client=pump").headers["Warning"]

    publish_all(one.port, "boiler/hot", [b"95"])
    wait_until(lambda: ask(two, "alarms")["total"] == 1)
    assert "1 open alarm" in send(two, "DELETE", "devices?topic=boiler/hot").headers["Warning"]
