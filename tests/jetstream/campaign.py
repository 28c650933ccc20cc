"""Kill, pause and cut off parts of a cluster under load: `python -m tests.jetstream.campaign 50 [SEED [FAULT ...]]`.

Publishers with QoS 1 and 2 write at both nodes, while retention deletes by size in two logs and by age in another.
In each round, half of the clients move their sessions to the other node. After each fault, the log and two subscribers
must have every message in order, and those with QoS 2 once; so must two members of a group together, in any order. All
nodes must have the same offsets and retained messages. A crowd of sleeping sensors is spread anew whenever a node comes or
goes; some of them wake after each round, and must have their session and their command. A fault such as `pause-node:180` says how many seconds it lasts.

An ordered group has a backlog during each fault, and a node's fault hits the node that serves the group. No job may be lost,
overtake another of its topic, or run beside it. One job in each round crashes its workers until `max_deliveries` skips it.

The nodes run with shortened periods, so a round is like many hours of a cluster's life: see `short_periods.py`.
"""

import itertools
import random
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.http import ask, request
from tests.jetstream.cluster import Cluster
from tests.jetstream.ordered_work import OrderedWork
from tests.jetstream.roaming import WINDOW, RoamingPublisher, RoamingSubscriber, number_in
from tests.jetstream.short_periods import start_of_state, with_short_periods

TOPICS = [
    {"topic": "safe/#", "log": "safe", "durability": "SAFE", "retention_bytes": "1MiB", "segment_bytes": "1MiB"},
    {"topic": "sleepers/#", "log": "sleepers", "durability": "SAFE"},
    {"topic": "brief/#", "log": "brief", "durability": "SAFE", "retention": "15s"},
    {"topic": "jobs/#", "log": "jobs", "durability": "SAFE", "retention_bytes": "1MiB", "segment_bytes": "1MiB"},
]
GROUPS = {"turns": {"topic": "jobs/#", "ordered": True, "max_deliveries": 3}}
SETTINGS = {"topics": TOPICS, "groups": GROUPS, "limits": {"connect_rate_per_address": "60000/m"}}
# Servers that have stopped in the normal way have a Raft snapshot. The pause outlasts their window for duplicates.
FIRST_FAULTS = ("stop-servers", "pause-node:180")
FAULTS = (
    "kill-node",
    "cut:3",
    "kill-leader",
    "pause-node:7",
    "kill-servers",
    "stop-node",
    "stall:20",
    "pause-leader:12",
    "kill-all",
    "kill-server",
)
MESSAGES = 100  # of each publisher in a round; the log must hold those of two rounds
RECOVERY_S = 120
BACKLOG, SLOW_JOB_S = 60, 0.3  # of each topic during a fault: the work outlasts the lease of a node that is cut off
SLEEPERS, WAKING = 400, 8  # enough that a node with all of them gives some away
SETTLED_ROUNDS = 12  # by then the log is full


class Campaign:
    """All rounds on one cluster."""

    lead_s = 1.0  # a fault begins within this time, while some clients move and the others publish

    def __init__(self, cluster, seed):
        self.random = random.Random(seed)
        self.cluster = cluster
        orders = list(enumerate([cluster.nodes, cluster.nodes[::-1]]))
        self.safe = [RoamingPublisher(f"safe/1-{index}", 1, order) for index, order in orders]
        for index in range(len(cluster.nodes)):  # only QoS 2 shows that a node has stored a message twice
            self.safe.append(RoamingPublisher(f"safe/2-{index}", 2, cluster.nodes[index:] + cluster.nodes[:index]))
        self.publishers = [*self.safe, *(RoamingPublisher(f"brief/{index}", 1, order) for index, order in orders)]
        self.subscribers = [RoamingSubscriber(f"reader-{index}", order) for index, order in orders]
        self.members = [RoamingSubscriber(f"member-{index}", order, "$share/g/safe/#") for index, order in orders]
        self.ordered = OrderedWork(cluster.nodes)
        self.publishers += self.ordered.publishers
        self.clients = [*self.publishers, *self.subscribers, *self.members, *self.ordered.workers]
        self.stored = {}  # (topic, number) by offset

    def run(self, faults):
        """Run a round for each fault."""
        with self.cluster:
            self._prepare()
            try:
                for client in self.clients:
                    client.start()
                for number, fault in enumerate(faults, 1):
                    began = time.monotonic()
                    self._round(fault)
                    start = self._check()
                    self._wake_some(number)
                    figures = f"{time.monotonic() - began:.1f} s, {len(self.stored)} stored, {start} deleted"
                    self._check_conditions(number, fault, start)
                    moves = sum(client.moves for client in self.clients)
                    figures += f", {moves} sessions moved, {self.ordered.ledger.handovers} handovers of the group"
                    print(f"{number} {fault}: {figures}", flush=True)  # noqa: T201
            except BaseException:
                for node in self.cluster.nodes:
                    print(node.directory.name, *node.stderr[-40:], sep="\n")  # noqa: T201
                raise
            finally:
                for client in self.clients:
                    client.has_ended = True
        for client in self.clients:
            client.join()

    def _prepare(self):
        """Create the sessions of all clients that subscribe."""
        for subscriber in (*self.subscribers, *self.members):
            with self.cluster.nodes[0].client(subscriber.name, clean=False) as client:
                client.subscribe((subscriber.topic_filter, 2))
        with ThreadPoolExecutor(20) as sensors:  # each login waits for the servers and the other nodes
            list(sensors.map(self._add_sleeper, range(SLEEPERS)))

    def _add_sleeper(self, number):
        with self.cluster.nodes[0].client(f"sleeper-{number}", clean=False) as client:
            client.subscribe((f"sleepers/{number}/set", 1))

    def _round(self, fault):
        self._begin_backlog()
        for publisher in self.publishers:
            publisher.window = WINDOW
            publisher.goal += MESSAGES
        for client in self.random.sample(self.clients, len(self.clients) // 2):  # a fault drives all to one node
            client.must_move = True
        time.sleep(self.random.uniform(0.3, self.lead_s))
        name, _, seconds = fault.partition(":")
        self._fail(name, float(seconds or self.random.random()))
        self.ordered.set_pace(0)
        for publisher in self.publishers:
            publisher.window = MESSAGES  # the rest at once, which saves many round trips
            publisher.goal += 1
        wait_until(
            lambda: all(one.is_done for one in self.publishers), timeout=RECOVERY_S, every=0.1, what="publishing"
        )

    def _begin_backlog(self):
        """Give the ordered group more jobs than it can finish during a fault, and a poisonous one among them."""
        self.ordered.set_pace(SLOW_JOB_S)
        publishers = self.ordered.publishers
        unlucky = self.random.choice(publishers)
        self.ordered.ledger.poison.add((unlucky.topic, unlucky.goal + self.random.randrange(BACKLOG)))
        for publisher in publishers:
            publisher.window = BACKLOG
            publisher.goal += BACKLOG
        wait_until(lambda: all(one.is_done for one in publishers), timeout=RECOVERY_S, what="the backlog")

    def _parts(self, target):
        """Return the servers, nodes or proxies that a fault hits."""
        cluster = self.cluster
        node = self.ordered.ledger.serving or cluster.nodes[0]
        return {
            "": lambda: cluster.proxies[node],
            "node": lambda: [node],
            "server": lambda: [self.random.choice(cluster.servers)],
            "leader": lambda: [cluster.leader_of("HW_log-safe")],
            "servers": lambda: cluster.servers,
            "all": lambda: [*cluster.servers, *cluster.nodes],
        }[target]()

    def _fail(self, fault, seconds):
        action, _, target = fault.partition("-")
        parts = self._parts(target)
        begin, end = {
            "kill": (lambda part: part.kill(), lambda part: part.start()),
            "stop": (lambda part: part.stop(), lambda part: part.start()),
            "cut": (lambda part: part.refuse(), lambda part: part.flow()),
            "stall": (lambda part: part.stall(), lambda part: part.flow()),
            "pause": (lambda part: _signal(part, signal.SIGSTOP), lambda part: _signal(part, signal.SIGCONT)),
        }[action]
        for part in parts:
            begin(part)
        time.sleep(seconds)
        for part in parts:
            end(part)

    def _check(self):
        """Check everything since the first round; return the start of the log."""
        last = {publisher.topic: publisher.goal - 1 for publisher in self.publishers}
        for node in self.cluster.nodes:
            retained, records = _contents(node, len(last))
            assert retained == last, f"{node.directory.name} retains {retained} instead of {last}"
            for offset, message in records.items():
                assert self.stored.setdefault(offset, message) == message, f"offset {offset} has changed"
            expected = range(min(records), len(self.stored))
            assert list(records) == list(expected), f"offsets are missing: {sorted(set(expected) ^ set(records))}"
            assert not node.lines("Traceback")
        for publisher in self.safe:
            _check_numbers(
                "the log", publisher, [number for topic, number in self.stored.values() if topic == publisher.topic]
            )
            for subscriber in self.subscribers:
                received = subscriber.numbers.setdefault(publisher.topic, [])
                wait_until(
                    partial(received.count, last[publisher.topic]), timeout=RECOVERY_S, every=0.1, what="delivery"
                )
                _check_numbers(subscriber.name, publisher, list(received))
            self._check_group(publisher)
        self.ordered.check(RECOVERY_S)
        assert not [fault for client in self.clients for fault in client.faults]
        return min(records)

    def _wake_some(self, round_number):
        """Send commands to sensors that have slept since the start, and let them wake at any node."""
        numbers = range(round_number * WAKING % SLEEPERS, SLEEPERS)[:WAKING]
        wakes = [
            partial(self._wake, one, round_number, *self.random.choices(self.cluster.nodes, k=2)) for one in numbers
        ]
        with ThreadPoolExecutor(WAKING) as sensors:
            list(sensors.map(partial(wait_until, timeout=RECOVERY_S, every=0.5, what="a wake"), wakes))

    def _wake(self, number, round_number, one, other):
        payload = b"%d" % round_number
        with suppress(OSError), one.connect() as control, other.connect() as sensor:
            control.send(packets.connect("") + packets.publish(f"sleepers/{number}/set", payload, qos=1, packet_id=1))
            if [(control.read_packet() or (0,))[0] for _ in range(2)] != [0x20, 0x40]:
                return False
            sensor.send(packets.connect(f"sleeper-{number}", clean=False))
            answer = sensor.read_packet()
            if answer is None or answer[1][1]:
                return False
            assert answer[1][0], f"the session of sleeper {number} was forgotten"
            while sensor.message().payload != payload:
                pass
            return True
        return False

    def _check_group(self, publisher):
        def received():
            return sorted(number for member in self.members for number in member.numbers.get(publisher.topic, ()))

        wait_until(lambda: len(set(received())) >= publisher.goal, timeout=RECOVERY_S, every=0.1, what="the group")
        _check_numbers("the group", publisher, received())

    def _check_conditions(self, rounds, fault, start):
        """Check that the campaign does what it says."""
        if fault == "stop-servers":
            for server in self.cluster.servers:
                assert list(server.directory.rglob("S-*/snapshots/snap.*")), f"{server.name} has no Raft snapshot"
        if rounds >= SETTLED_ROUNDS:
            assert start, "retention has deleted nothing"
            assert ask(self.cluster.nodes[0], "logs/jobs")["log_start_offset"], "retention has deleted no job"
            assert self.ordered.ledger.handovers, "only one node has served the ordered group"
            assert sum(client.moves for client in self.clients) >= rounds, "sessions don't move"
            writers = set().union(*(publisher.written_at for publisher in self.safe))
            assert writers == set(self.cluster.nodes), "a node has written nothing"


def _signal(part, number):
    getattr(part, "process", part).send_signal(number)


def _check_numbers(who, publisher, numbers):
    if publisher.qos == 1:
        numbers = list(dict.fromkeys(numbers))
    for expected, found in itertools.zip_longest(range(publisher.goal), numbers):
        assert found == expected, f"{who} has {found} instead of {expected} on {publisher.topic}"


def _contents(node, topics):
    """Return the retained numbers by topic and the log by offset, as soon as a node serves clients."""
    deadline = time.monotonic() + RECOVERY_S
    while True:
        try:
            with node.client("") as client:
                client.subscribe(("+/+", 0))
                retained = {message.topic: number_in(message.payload) for message in client.messages(topics)}
            answer = request(node.data / "admin.sock", "/api/v1/logs/safe/records?from=earliest&limit=1000000")
            assert answer.status == 200
            records = {
                row["offset"]: (row["topic"], number_in(row["payload"])) for row in answer.lines() if "topic" in row
            }
            start = request(node.data / "admin.sock", "/api/v1/logs/safe").json()["log_start_offset"]
            assert start <= min(records), "retention has overtaken the read"
        except OSError, AssertionError, HTTPException:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
        else:
            return retained, records


def run_with_short_periods(directory, seed, faults):
    """Run a round for each fault, and check that the cluster has aged meanwhile."""
    cluster = Cluster(directory, with_proxies=True, **SETTINGS)
    for node in cluster.nodes:
        with_short_periods(node)
    starts = []

    def observed_faults():
        for fault in faults:
            yield fault
            starts.append(max(map(start_of_state, cluster.servers)))

    Campaign(cluster, seed).run(observed_faults())
    assert len(set(starts) - {0, 1}) >= len(starts) // 2, f"HW_state was rarely purged: {starts}"


def main():
    rounds = int(sys.argv[1])
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else random.SystemRandom().randrange(1 << 32)
    faults = itertools.cycle(sys.argv[3:]) if sys.argv[3:] else itertools.chain(FIRST_FAULTS, itertools.cycle(FAULTS))
    print(f"seed {seed}", flush=True)  # noqa: T201  what a run by hand says
    with tempfile.TemporaryDirectory() as directory:
        run_with_short_periods(Path(directory), seed, itertools.islice(faults, rounds))


if __name__ == "__main__":
    main()
