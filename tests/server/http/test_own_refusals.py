"""With `own_refusals`, a refusal marks only the topics that it affects."""

import pytest

from highway.broker.devices import Devices
from highway.broker.refusals import Refusal
from tests.broker.harness import BrokerHarness
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask, request


def access_to(topic):
    return {"anonymous": True, "acl": [{"allow": "publish", "topic": topic}]}


def refused(broker, query="own_refusals=true"):
    answer = ask(broker, f"sensors?{query}")
    topics = {row["topic"] for row in answer["sensors"] if row["state"] == "refused"}
    assert answer["states"]["refused"] == len(topics)
    for row in answer["sensors"]:
        (device,) = ask(broker, f"devices?topic={row['topic']}&{query}")["devices"]
        assert device["state"] == row["state"]
        assert bool(device["refusal"]) == bool(row["refusal"]) == (row["topic"] in topics)
    return topics


@pytest.mark.slow
def test_a_denied_topic_marks_only_itself_and_a_ban_marks_all_topics(tmp_path):
    both = {"cold/fish", "yard/tank"}
    with BrokerProcess(tmp_path, auth=access_to("+/+")) as broker, broker.client("gateway") as gateway:
        for topic in (*both, "too/many/levels"):
            gateway.publish(topic, b"1")
        assert refused(broker) == set()
        assert refused(broker, query="") == both
    with BrokerProcess(tmp_path, auth=access_to("cold/+")) as broker, broker.client("gateway") as gateway:
        assert refused(broker) == set()
        gateway.publish("yard/tank", b"2")
        assert refused(broker) == {"yard/tank"}
        gateway.subscribe(("cold/fish", 1))
        assert refused(broker) == set()
        request(broker.data / "admin.sock", "/api/v1/bans?kind=client&name=gateway", method="POST")
        assert refused(broker) == both


@pytest.mark.parametrize("denied", [b"a/b ", b"x/a/b", b"it's/b", b"a/b" * 500], ids=len)
def test_a_refusal_does_not_concern_a_similar_topic(denied):
    devices = Devices()
    devices.note_refusal("gateway", Refusal(0, "denied", "", topic=denied.decode()))
    assert not devices.refusals["gateway"].concerns(b"a/b")


@pytest.mark.parametrize(("topic", "concerns_others"), [(b"$bridge", True), (b"cold/1", False), (None, True)])
def test_only_the_refusal_of_one_ordinary_topic_spares_the_others(tmp_path, topic, concerns_others):
    harness = BrokerHarness(tmp_path)
    harness.connect("gateway").client.note_refusal("any wording", topic)
    refusal = harness.broker.core.devices.refusals["gateway"]
    assert refusal.concerns(b"cold/1")
    assert refusal.concerns(b"a/b") == concerns_others
