"""A node acquires ahead for group members that keep acknowledging, and releases what they don't take."""

import random

import pytest

from highway.broker.cluster import fair_delivery
from highway.broker.cluster.acquire_ahead import AcquireAhead
from tests.harness import packets
from tests.harness.clock import ManualClock
from tests.harness.depth import seeds
from tests.jetstream.nodes import SESSION, acquisitions_at, join

WINDOW = 20


class Worker:
    """A group member that acknowledges only when the test says so."""

    def __init__(self, node, name):
        self.peer = join(node, name, WINDOW)
        self.done = []
        self._open = []

    def unacknowledged(self):
        self._open += self.peer.messages()
        return [int(message.payload) for message in self._open]

    def acknowledge(self, windows=1000):
        for _ in range(windows):
            if not (numbers := self.unacknowledged()):
                return
            self.done += numbers
            messages, self._open = self._open, []
            self.peer.send(b"".join(packets.ack(0x40, message.packet_id) for message in messages))


@pytest.fixture(autouse=True)
def stall(monkeypatch):
    """Stop time for the rates and the stall timer. Return a function that lets it pass for a node."""
    clock = ManualClock()
    monkeypatch.setattr(fair_delivery, "AcquireAhead", lambda _: AcquireAhead(clock))
    monkeypatch.setattr(fair_delivery, "FULL_S", 1000)

    def stall(node):
        clock.advance(fair_delivery.STUCK_S)
        node.follow()
        for _ in range(2):  # the first timer may belong to an earlier acquire
            node.run_timers()

    return stall


def store_backlog(node, count, qos=1):
    join(node, "absent", **SESSION).drop()
    readings = (packets.publish("plant/1", b"%d" % number, qos=qos, packet_id=number + 1) for number in range(count))
    node.connect("p").send(b"".join(readings))


def writes(node):
    return node.engine.complete(node.storage.link.describe("KV_HW_owners"))["state"]["last_seq"]


@pytest.mark.parametrize("qos", [0, 1])
def test_a_member_with_a_small_window_catches_up_in_few_writes(pair, qos):
    node, _ = pair
    store_backlog(node, 1000, qos)
    before = writes(node)
    worker = Worker(node, "a")
    if qos:
        worker.acknowledge()
    assert worker.done + worker.unacknowledged() == list(range(1000))
    assert writes(node) - before < 25


def test_nothing_is_acquired_ahead_for_a_member_that_never_acknowledges(pair):
    node, other = pair
    store_backlog(node, 200)
    Worker(node, "a")
    worker = Worker(other, "b")
    worker.acknowledge()
    assert worker.done == list(range(WINDOW, 200))


@pytest.mark.sampled
@pytest.mark.parametrize("event", ["stalls", "leaves", "leaves a stalled neighbour"])
def test_the_unsent_acquisitions_of_a_member_go_to_another_node_in_few_writes(pair, stall, event):
    node, other = pair
    store_backlog(node, 600)
    kept = Worker(node, "neighbour").unacknowledged() if "neighbour" in event else []
    first = Worker(node, "a")
    first.acknowledge(windows=10)
    assert acquisitions_at(node)[0].next > len(first.done) + 5 * WINDOW
    second = Worker(other, "b")
    second.acknowledge()
    node.follow()
    before = writes(node)

    if event == "stalls":
        kept = first.unacknowledged()
    else:
        first.peer.drop()
    if event != "leaves":
        stall(node)
    other.follow()
    second.acknowledge()
    assert sorted(first.done + second.done + kept) == list(range(600))
    assert writes(node) - before < 30


def test_the_only_member_keeps_the_order_although_its_release_meets_a_conflict(pair, stall, monkeypatch):
    node, _ = pair
    store_backlog(node, 600)
    worker = Worker(node, "a")
    worker.acknowledge(windows=10)
    node.run_timers()
    replies = []
    with monkeypatch.context() as patch:
        patch.setattr(node.storage.cluster.owners, "change", lambda _key, _value, done: replies.append(done))
        stall(node)
    worker.acknowledge()
    assert len(worker.done) == 11 * WINDOW
    replies.pop()(False)
    node.settle()
    worker.acknowledge()
    assert worker.done == list(range(600))


@pytest.mark.parametrize("seed", seeds(2))
def test_each_message_is_acknowledged_once_while_members_work_stall_and_leave(pair, stall, seed):
    choices = random.Random(seed)
    store_backlog(pair[0], 1500)
    online = [Worker(node, f"first-{number}") for number, node in enumerate(pair)]
    everyone = online.copy()
    for step in range(25):
        node, worker = choices.choice(pair), choices.choice(online)
        match choices.choice(["work", "work", "stall", "join", "leave"]):
            case "work":
                worker.acknowledge(windows=choices.randint(1, 8))
            case "stall":
                stall(node)
            case "leave" if len(online) > 1:
                online.remove(worker)
                worker.peer.drop()
            case _:
                online.append(Worker(node, f"worker-{step}"))
                everyone.append(online[-1])

    # One member must be able to finish everything that the others haven't received.
    for node in pair * 3:
        stall(node)
        online[0].acknowledge()
    done = [number for worker in everyone for number in worker.done]
    kept = [number for worker in online for number in worker.unacknowledged()]
    assert sorted(done + kept) == list(range(1500))
