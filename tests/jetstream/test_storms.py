"""Impatient devices get in after the death of their node."""

from highway.jetstream.errors import UnavailableError
from tests.harness import packets
from tests.harness.raw_client import CONNACK
from tests.jetstream.nodes import run_until

NAMES = [f"sensor-{number}" for number in range(10)]


def test_given_up_logins_do_not_restart_the_wait_for_a_dead_node(pair, monkeypatch):
    node, dead = pair
    for name in NAMES:
        dead.connect(name, clean=False).drop()
    dead.engine.kill()
    monkeypatch.setattr("highway.jetstream.clients.HAND_OVER_S", 0.5)
    impatient = []

    async def stay_silent(*_):
        while impatient:  # each device gives up during the first request
            impatient.pop().client.connection_lost()
        raise UnavailableError("no answer")

    def try_all():
        return [node.unsettled(packets.connect(name, clean=False)) for name in NAMES]

    monkeypatch.setattr(node.storage.cluster._calls, "call", stay_silent)
    impatient += try_all()
    run_until([node], lambda: not impatient and not node.storage.cluster.clients.asking)
    assert node.storage.is_gone(dead.storage.node)

    retries = try_all()
    run_until([node], lambda: all(retry.link.written for retry in retries))
    assert [retry.take() for retry in retries] == [[(CONNACK, b"\1\0")]] * len(NAMES)
    counters = node.broker.core.counters
    assert (counters.logins_abandoned, counters.connects["accepted"]) == (len(NAMES), len(NAMES))
