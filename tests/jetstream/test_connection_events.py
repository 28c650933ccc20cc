"""On three nodes, each client's events alternate and end with the truth, wherever the client connects."""

import random
import signal
from itertools import permutations

import pytest

from highway.broker.cluster.node import PAUSE_S
from tests.harness.broker_process import wait_until
from tests.harness.connection_events import (
    ENTRY,
    ONLINE,
    expect_reasons,
    reasons_of,
    stored_events,
    wait_for_queued_events,
)
from tests.harness.depth import scaled, seeds
from tests.harness.http import ask
from tests.harness.raw_client5 import RawClient5
from tests.jetstream import processes

OLDEST, OTHER = 0, 2  # the oldest node takes over from a dead one
clean_or_not = pytest.mark.parametrize("clean", [True, False], ids=["clean", "persistent"])


def wait_for_each_other(nodes):
    wait_until(lambda: all(ask(node, "status")["nodes"] == len(nodes) for node in nodes), what="the membership")


@pytest.fixture
def three(new_node):
    nodes = [new_node(topics=[ENTRY, processes.ENTRY]).start() for _ in range(3)]
    wait_for_each_other(nodes)
    return nodes


def expect_finally(nodes, client_id, *reasons):
    """Check a client's events, and that no node has queued another one."""
    expect_reasons(nodes[0], client_id, *reasons)
    for node in nodes:
        wait_for_queued_events(node)
    assert reasons_of(stored_events(nodes[-1], client_id)) == list(reasons)


def expel(nodes):
    """Make the nodes give up a silent one before its lease expires: a new client's login must ask every node."""
    nodes[0].client("newcomer").disconnect()


@clean_or_not
def test_a_takeover_at_another_node_stores_the_end_first(three, clean):
    clients = [three[number % 3].client("pump", clean=clean) for number in range(7)]
    expect_finally(three, "pump", *[ONLINE, "takeover"] * 6, ONLINE)
    peers = ["{}:{}".format(*client.socket.getsockname()) for client in clients]
    assert [event["peer"] for event in stored_events(three[0], "pump")] == sorted(peers * 2, key=peers.index)[:-1]


@clean_or_not
def test_a_queued_end_precedes_a_quick_return_at_any_node(three, clean):
    for number in (0, 1, 1, 2, 0, 0, 2, 1):
        three[number].client("pump", clean=clean).disconnect()
    expect_finally(three, "pump", *[ONLINE, "disconnect"] * 8)


@pytest.mark.sampled
@clean_or_not
@pytest.mark.parametrize("returns_to", [OLDEST, OTHER], ids=["oldest", "other"])
def test_a_client_of_a_killed_node_returns_to_its_session_after_a_crash_event(three, returns_to, clean):
    three[1].client("pump", clean=clean).subscribe(("plant/pump", 1))
    expect_reasons(three[0], "pump", ONLINE)
    three[1].kill()
    assert three[returns_to].client("pump", clean=clean).session_present == (not clean)
    expect_finally(three[::2], "pump", ONLINE, "crash", ONLINE)


@pytest.mark.parametrize("killed", [OLDEST, OTHER], ids=["oldest", "other"])
def test_only_the_absent_clients_of_a_killed_node_get_a_crash_event(three, killed):
    three[killed].client("clean")
    three[killed].client("persistent", clean=False)
    three[1].client("bystander")
    for node in three:
        wait_for_queued_events(node)
    three.pop(killed).kill()
    expel(three)
    expect_finally(three, "clean", ONLINE, "crash")
    expect_finally(three, "persistent", ONLINE, "crash")
    expect_finally(three, "bystander", ONLINE)


def test_the_first_node_after_an_outage_stores_the_crash_events_of_all(three):
    for number, node in enumerate(three):
        node.client(f"pump-{number}")
        wait_for_queued_events(node)
    for node in three:
        node.kill()
    for node in three[1:]:
        node.start()
    for number in range(3):
        expect_finally(three[1:], f"pump-{number}", ONLINE, "crash")


def test_a_paused_node_adds_no_event_after_the_others_have_taken_over(three):
    paused = three[1]
    left_behind = paused.client("absent"), paused.client("returning", clean=False)
    wait_for_queued_events(paused)
    paused.process.send_signal(signal.SIGSTOP)
    assert three[OTHER].client("returning", clean=False).session_present
    paused.process.send_signal(signal.SIGCONT)
    for client in left_behind:
        client.expect_closed()
    wait_until(lambda: len(paused.lines("^highway: ready")) == 2, what="the paused node's return")
    expect_finally(three, "returning", ONLINE, "crash", ONLINE)
    expect_finally(three, "absent", ONLINE, "crash")


def test_a_node_that_is_paused_but_not_given_up_stores_why_it_closes_its_connections(three):
    client = three[1].client("pump", clean=False)
    expect_reasons(three[0], "pump", ONLINE)
    three[1].process.send_signal(signal.SIGSTOP)
    client.expect_silence(PAUSE_S + 0.5)
    three[1].process.send_signal(signal.SIGCONT)
    client.expect_closed()
    assert three[OTHER].client("pump", clean=False).session_present
    expect_finally(three, "pump", ONLINE, "closed", ONLINE)


@pytest.mark.parametrize("stopped", [OLDEST, OTHER], ids=["oldest", "other"])
def test_a_stopping_node_stores_a_shutdown_event_for_each_client(three, stopped):
    node = three.pop(stopped)
    node.client("absent")
    client = node.client("returning", clean=False)
    node.process.send_signal(signal.SIGTERM)
    client.expect_closed()
    assert three[0].client("returning", clean=False).session_present
    assert node.wait() == 0
    expect_finally(three, "returning", ONLINE, "shutdown", ONLINE)
    expect_finally(three, "absent", ONLINE, "shutdown")


def lets_clients_publish_events(node):
    with RawClient5.connected(node.port, "") as client:
        return client.publish("$highway/connections/forged", b'{"client": "forged", "peer": ""}') < 0x80


def test_a_reload_at_one_node_turns_the_events_on_and_off_at_all(new_node):
    off, on = [ENTRY | {"topic": "$highway/#"}], [ENTRY]
    nodes = [new_node(topics=off).start() for _ in range(3)]
    wait_for_each_other(nodes)
    clients = [node.client(f"pump-{number}") for number, node in enumerate(nodes)]
    nodes[1].reload(topics=on)
    for number in range(3):
        expect_finally(nodes, f"pump-{number}", ONLINE)

    nodes[1].reload(topics=off)
    wait_until(lambda: all(map(lets_clients_publish_events, nodes)), what="the reload at every node")
    clients[0].disconnect()
    nodes[0].client("pump-2")
    nodes[1].reload(topics=on)
    expect_finally(nodes, "pump-2", ONLINE, "crash", ONLINE)
    expect_finally(nodes, "pump-0", ONLINE, "crash")
    expect_finally(nodes, "pump-1", ONLINE)


def test_clients_that_moved_or_left_while_the_events_were_off_get_true_events(three):
    def use_entries(*entries):
        for node in three:
            node.reload(topics=[*entries, processes.ENTRY])

    moves = {f"from-{old}-to-{new}": (three[old], three[new]) for old, new in permutations(range(3), 2)}
    for name, (old, _) in moves.items():
        old.client(name)
    leaves = three[1].client("leaves")
    for node in three:
        wait_for_queued_events(node)
    use_entries()
    leaves.disconnect()
    for name, (_, new) in moves.items():
        new.client(name)
    use_entries(ENTRY)
    for name in moves:
        expect_finally(three, name, ONLINE, "crash", ONLINE)
    expect_finally(three, "leaves", ONLINE, "crash")


@pytest.mark.parametrize("seed", seeds(1))
def test_events_alternate_and_end_with_the_truth(three, seed):
    rng, names = random.Random(seed), [f"device-{number}" for number in range(6)]
    online = {}  # the node and the connection of each client
    outages = rng.sample(["kill", "stop", "pause"], 3)
    for outage in (outages[number % 3] for number in range(max(3, scaled(3)))):
        for _ in range(60):
            name, node = rng.choice(names), rng.choice(three)
            if name in online and rng.random() < 0.4:
                client = online.pop(name)[1]
                rng.choice([client.disconnect, client.close])()
            else:
                online[name] = node, node.client(name, clean=names.index(name) % 2 == 0)
        failed = rng.choice(three)
        others = [node for node in three if node is not failed]
        starts = len(failed.lines("^highway: ready"))
        failed.process.send_signal({"kill": signal.SIGKILL, "stop": signal.SIGTERM, "pause": signal.SIGSTOP}[outage])
        if outage != "pause":
            failed.wait()
        for name in [name for name, (node, _) in online.items() if node is failed]:
            del online[name]
            if rng.random() < 0.5:
                node = rng.choice(others)
                online[name] = node, node.client(name, clean=names.index(name) % 2 == 0)
        expel(others)
        if outage == "pause":
            failed.process.send_signal(signal.SIGCONT)
            wait_until(lambda: len(failed.lines("^highway: ready")) > starts)  # noqa: B023
        else:
            failed.start()

    def is_true(name):
        last = stored_events(three[0], name)[-1]
        peer = "{}:{}".format(*online[name][1].socket.getsockname()) if name in online else None
        return (last["peer"] if last["online"] else None) == peer

    wait_until(lambda: all(map(is_true, names)), what="the truth")
    for node in three:
        wait_for_queued_events(node)
    for name in names:
        events = stored_events(three[0], name)
        assert [event["online"] for event in events] == [index % 2 == 0 for index in range(len(events))], events
        assert [event["peer"] for event in events[1::2]] == [event["peer"] for event in events[:-1:2]]
        assert is_true(name)
