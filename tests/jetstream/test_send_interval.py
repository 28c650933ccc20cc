"""A cluster's bridge with `send_interval` collects the messages of all nodes, and its round survives a failover."""

from tests.harness import http
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.publisher import publish_all

ITEMS = [
    {"from": "plant/door", "send": "immediately"},
    {"from": "plant/power", "send": "latest"},
    {"from": "plant/#"},
]


def status(node):
    return http.request(node.data / "admin.sock", "/api/v1/bridges/up").json()


def test_a_round_ends_with_an_urgent_message_a_failover_a_reload_and_its_interval(new_node, tmp_path_factory):
    def publish_round(node, number):
        publish_all(node.port, "plant/power", [b"thinned", b"power %d" % number])
        publish_all(node.port, "plant/events", [b"event %d" % number])
        return [b"power %d" % number, b"event %d" % number]

    def received(count):
        return [message.payload for message in office.messages(count)]

    with BrokerProcess(tmp_path_factory.mktemp("centre")) as centre, centre.client("office", keep_alive=0) as office:
        office.subscribe(("plant/#", 0))
        bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": ITEMS, "send_interval": "1d"}
        settings = {"topics": [{"topic": "plant/#", "log": "plant"}], "bridges": {"up": bridge}}
        owner = new_node(**settings).start()
        other = new_node(**settings).start()
        wait_until(lambda: status(owner)["state"] == "connected", every=0.05)

        expected = publish_round(other, 1)
        publish_all(other.port, "plant/door", [b"open"])
        assert received(3) == [*expected, b"open"]
        assert status(other)["thinned"] == 1

        expected = publish_round(other, 2)
        owner.kill()
        assert received(2) == expected

        expected = publish_round(other, 3)
        other.reload(bridges={"up": bridge | {"send_interval": "1s"}})
        assert received(2) == expected

        wait_until(lambda: status(other)["state"] == "connected", every=0.05)
        publish_all(other.port, "plant/events", [b"on time"])
        assert received(1) == [b"on time"]

        other.reload(bridges={"up": bridge})
        wait_until(lambda: status(other)["state"] == "connected", every=0.05)
        expected = publish_round(other, 4)
        other.stop()
        assert received(2) == expected
