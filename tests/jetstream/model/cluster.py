"""Nodes in a `World`, with the methods of the stepped broker that a `Site` uses."""

from collections import defaultdict

import pytest

from highway.jetstream import JetStream
from highway.jetstream.format import Position, Stored, batches
from highway.jetstream.names import LOG_PREFIX, log_of
from tests.broker.model.site.configuration import Configuration
from tests.jetstream.model.node import Node
from tests.jetstream.model.streams import ALL
from tests.jetstream.model.world import HOP_S, World

REST_S = 0.03  # longer than an append lingers, or a node waits for a republished message
BUSY_S = 0.5  # the nodes poll the servers, and may never rest at the same time
RECOVERY_S = 5  # after an election, a request has to time out, and is then repeated
POLL_IN_PAUSE_S = 15
AGREEING_S = 1  # all nodes have applied a reload after this time; the engine's README has the limits of that second


class Cluster(Configuration):
    """Each connection, reload and operator's command goes to a node that the seed chooses."""

    def __init__(self, on_start, on_append, *, seed=0, nodes=2, lagging_replicas=False, **configuration):
        super().__init__(**configuration)
        self._on_start, self._on_append = on_start, on_append
        self._patches = pytest.MonkeyPatch()
        self._versions = []
        self._ends = defaultdict(lambda: Position(0, 0))  # by log
        self._places = {}  # the stream and the sequence number of each (log, offset)
        self._recovered_at = 0
        self.route = []  # the numbers of the nodes that get the next connections
        self._watch_logins()
        self.clock = self.world = World(seed, self._patches, self._stored)
        self._thin_out_polls()
        if lagging_replicas:
            self.world.streams.replica_lag_ms = lambda: self.world.random.choice((0, 0, 5, 200))
        self.nodes = [Node(self.world, self._versions) for _ in range(nodes)]
        self._start()

    def dispose(self):
        self.world.close()
        self._patches.undo()

    def _thin_out_polls(self):
        """Leave out most polls in the middle of a long pause. They would take nine tenths of a run's CPU time."""
        repeat, world = JetStream._repeat, self.world

        def repeat_seldom(engine, name, interval_s, work):
            async def seldom():
                if not world.is_in_long_pause or world.random.random() < interval_s / POLL_IN_PAUSE_S:
                    await work()

            repeat(engine, name, interval_s, seldom if name in ("refresh the cluster", "checkpoints") else work)

        self._patches.setattr(JetStream, "_repeat", repeat_seldom)

    def _decide_later(self, decision):
        self.world.carry("plugin", decision)

    def _stored(self, stream, message):
        if not stream.startswith(LOG_PREFIX):
            return
        name = log_of(stream)
        for _, batch, end in batches([Stored(message.sequence, message.ms, message.data)], self._ends[name], name):
            self._ends[name], columns = end, batch.columns()
            for offset, topic, payload in zip(columns.offsets, columns.topics, columns.payloads, strict=True):
                self._places[name, offset] = stream, message.sequence
                log = next(node.storage.logs[name] for node in self.nodes if node.storage and name in node.storage.logs)
                self._on_append(log, offset, bytes(topic).decode(), bytes(payload))

    def place_of(self, log, offset):
        """Return the stream and the sequence number of a record."""
        return self._places[log, offset]

    def has_stored(self, log, offset):
        stream, sequence = self._places[log, offset]
        return sequence in self.world.streams.current(stream).messages

    # The nodes.

    @property
    def brokers(self):
        return [node.broker for node in self.nodes]

    def any_broker(self):
        return self.world.random.choice(self.brokers)

    @property
    def storage(self):
        return self.nodes[0].storage

    @property
    def has_fault(self):
        logs = (log for node in self.nodes for log in node.storage.logs.values())
        return any(node.storage.fault or node.storage.room_bytes <= 0 for node in self.nodes) or any(
            log.fault for log in logs
        )

    def unsettled(self, data, listener=""):
        node = self.nodes[self.route.pop(0)] if self.route else self.world.random.choice(self.nodes)
        return node.connect(data, listener)

    # Time.

    def step(self):
        self.world.advance(HOP_S)

    def is_recovering(self, seconds):
        """Return whether the last election may have had effects at a time, or later."""
        return seconds < self._recovered_at

    def is_idle(self):
        now = self.world.monotonic()
        return not self.is_recovering(now) and self.world.due > now + REST_S

    def run_until(self, condition):
        begun = self.world.monotonic()
        while not condition() and self.world.monotonic() < max(begun, self._recovered_at) + BUSY_S:
            self.world.step()

    # The servers.

    def fill(self, *, has_reserve):
        self.world.seems_full, self.world.streams.is_full = True, not has_reserve

    def free(self):
        self.world.seems_full = self.world.streams.is_full = False

    def elect_at_write(self, number, seconds, *, is_of_all_streams):
        """Begin an election at one of the next writes to a log, to the state, or to a group's acquisitions."""
        streams, writes = self.world.streams, iter(range(number, -1, -1))

        def count(name, subject):
            if subject.startswith(("hw.append.", "$KV.HW_owners.")) and next(writes, None) == 0:
                streams.elect(ALL if is_of_all_streams else name, seconds)
                self._recovered_at = self.world.monotonic() + seconds + RECOVERY_S

        streams.before_write = count

    # The operator.

    def _add_version(self):
        self._configure_logs()
        self._versions.append((self.logs, self.settings))

    def _has_edits(self):
        self._configure_logs()
        return (self.logs, self.settings) != self._versions[-1]

    def _start(self):
        self._on_start()
        self._add_version()
        for node in self.nodes:
            node.start()

    def reload(self):
        self._add_version()
        self.world.random.choice(self.nodes).reload()
        self.run_until(self.is_idle)
        self.world.advance(AGREEING_S)

    def stop(self, how, _kept, downtime_s):
        """Stop and start all nodes at once, or one after the other. All connections end either way."""
        stop = Node.stop if how == "restart" else Node.kill
        if downtime_s or self._has_edits() or self.world.random.random() < 0.5:
            for node in self.nodes:
                stop(node)
            self.world.advance(downtime_s)
            self._start()
        else:
            self._on_start()
            for node in self.world.random.sample(self.nodes, len(self.nodes)):
                stop(node)
                node.start()
