"""In a cluster, `min_qos` applies at every node, and a client that moves loses no QoS 0 message."""

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.http import ask

ENTRY = {"topic": "plant/#", "log": "plant"}
GROUP = "$share/workers/plant/#"


def publish(node, payload):
    with node.client("sensor") as sensor:
        sensor.publish("plant/press", payload, qos=0)
        sensor.ping()


def take_unacknowledged(client):
    message = packets.parse_publish(*client.read_packet())
    return message.payload, message.qos


def test_a_session_and_a_group_get_unacknowledged_qos_0_messages_again_at_another_node(new_node):
    settings = {"topics": [ENTRY]}
    one = new_node(**settings).start()
    with one.client("archive", clean=False) as archive:
        archive.subscribe(("plant/#", 1))
        archive.disconnect()
    with one.client("worker", clean=False) as worker:  # a named group would send with QoS 1 without the key
        worker.subscribe((GROUP, 1))
        worker.disconnect()
    publish(one, b"waiting")
    wait_until(lambda: ask(one, "sessions/archive")["lag"] == 1)
    one.edit(topics=[ENTRY | {"min_qos": 1}])
    assert one.run("reload").code == 0
    two = new_node(**settings).start()  # it learns the key from the cluster

    with (
        one.client("archive", clean=False) as archive,
        one.client("worker", clean=False) as worker,
        one.client("page") as page,
    ):
        page.subscribe(("plant/#", 1))
        assert [take_unacknowledged(client) for client in (archive, worker)] == [(b"waiting", 1)] * 2
        publish(two, b"live")
        assert [take_unacknowledged(client) for client in (archive, worker)] == [(b"live", 1)] * 2
        assert take_unacknowledged(page) == (b"live", 0)

    with two.client("archive", clean=False) as archive, two.client("successor") as worker:
        worker.subscribe((GROUP, 1))
        for client in archive, worker:
            assert [(message.payload, message.qos) for message in client.messages(2)] == [(b"waiting", 1), (b"live", 1)]
