"""Roaming workers of an ordered group, and a ledger that finds lost, overtaking and overlapping jobs.

Each topic's jobs are numbered from 0, and must be stored once. The group may go back, as in 1 2 3, 2 3 4, but from
there it must again leave out no job.
"""

import threading
import time
from collections import Counter, deque
from contextlib import suppress

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.timing import PATIENCE_S
from tests.jetstream import roaming
from tests.jetstream.roaming import PUBACK, Roamer, RoamingPublisher, number_in

GROUP = "$share/turns/jobs/#"
_POLL_S, _PING_S = 0.02, 0.5


class OrderLedger:
    """What all workers have done. Any thread may call its methods."""

    def __init__(self):
        self.faults = []
        self.poison = set()  # the (topic, number) of the jobs that crash every worker
        self.finished = Counter()  # by (topic, number); a crash finishes a poisonous job
        self.serving = None  # the node that has sent the latest job
        self.handovers = 0
        self._holders = {}  # (worker, number) by topic
        self._next = Counter()  # by topic: the highest number that may come now
        self._lock = threading.Lock()

    def begin(self, worker, node, topic, number):
        with self._lock:
            event = f"{worker} got {number} on {topic} at {time.strftime('%X')}"
            if topic in self._holders:
                self.faults.append(f"overlap: {event}, beside {self._holders[topic]}")
            due = self._next[topic]
            may_be_skipped = (topic, due) in self.poison and (topic, due) in self.finished
            if number > due + may_be_skipped:
                self.faults.append(f"overtaking: {event}, before {due}")
            self._holders[topic] = worker, number
            self._next[topic] = number
            self.handovers += self.serving not in (None, node)
            self.serving = node

    def finish(self, topic, number):
        with self._lock:
            self.finished[topic, number] += 1
            self._next[topic] = number + 1
            self._holders.pop(topic, None)

    def abandon(self, topic):
        with self._lock:
            self._holders.pop(topic, None)

    def unfinished(self, topic, count):
        """Return the jobs below `count` that were never finished, or not since the topic went back."""
        return [one for one in range(count) if (topic, one) not in self.finished or one >= self._next[topic]]

    def check(self, counts, timeout=PATIENCE_S):
        """Wait until each topic's first `counts[topic]` jobs are finished, and check that all came in order."""

        def missing():
            return {topic: jobs[:5] for topic, count in counts.items() if (jobs := self.unfinished(topic, count))}

        try:
            wait_until(lambda: self.faults or not missing(), timeout=timeout, every=0.1)
        except AssertionError:
            self.faults.append(f"loss: no worker got {missing()}")
        assert not self.faults, self.faults[:10]


class OrderedWorker(Roamer):
    """Works on all its jobs at once, on each for `work_s`. It gives them up when its connection ends."""

    def __init__(self, name, nodes, ledger):
        super().__init__(name, nodes)
        self.ledger = ledger
        self.work_s = 0.0
        self._jobs = deque()  # (monotonic time of arrival, message)

    def resume(self, client):
        """Subscribe at each login, like most programs. That stores the jobs in flight in the session."""
        client.send(packets.subscribe(1, (GROUP, 1)))

    def _serve(self, client):
        try:
            self._work(client)
        finally:
            while self._jobs:
                self.ledger.abandon(self._jobs.pop()[1].topic)
        client.send(packets.DISCONNECT)  # so that `max_deliveries` doesn't count a move

    def _work(self, client):
        """Return when it is time to move. Raise OSError if the connection fails, or the worker crashes."""
        heard_at = pinged_at = time.monotonic()
        while not self.has_ended and not self.must_move and time.monotonic() < heard_at + roaming.PATIENCE_S:
            if time.monotonic() > pinged_at + _PING_S:
                client.send(packets.PINGREQ)
                pinged_at = time.monotonic()
            with suppress(TimeoutError):
                self._receive(client)
                heard_at = time.monotonic()
            while self._jobs and time.monotonic() >= self._jobs[0][0] + self.work_s:
                self._finish(client, self._jobs.popleft()[1])

    def _receive(self, client):
        packet = client.read_packet(timeout=_POLL_S if self._jobs else _PING_S)
        if packet is None:
            raise ConnectionResetError
        if packet[0] >> 4 == 3:
            job = packets.parse_publish(*packet)
            self.ledger.begin(self.name, self.visited[-1], job.topic, number_in(job.payload))
            self._jobs.append((time.monotonic(), job))

    def _finish(self, client, job):
        number = number_in(job.payload)
        self.ledger.finish(job.topic, number)
        if (job.topic, number) in self.ledger.poison:
            raise ConnectionAbortedError
        client.send(packets.ack(PUBACK, job.packet_id))


class OrderedWork:
    """Four publishers and four workers, spread over the nodes. As a context manager, it runs them."""

    def __init__(self, nodes):
        self.ledger = OrderLedger()
        starts = [index % len(nodes) for index in range(4)]
        orders = list(enumerate(nodes[start:] + nodes[:start] for start in starts))
        self.publishers = [RoamingPublisher(f"jobs/{index}", 2, order) for index, order in orders]
        self.workers = [OrderedWorker(f"worker-{index}", order, self.ledger) for index, order in orders]
        self._clients = [*self.publishers, *self.workers]

    def __enter__(self):
        for client in self._clients:
            client.start()
        return self

    def __exit__(self, *_):
        for client in self._clients:
            client.has_ended = True
        for client in self._clients:
            client.join(PATIENCE_S)

    def set_pace(self, work_s):
        for worker in self.workers:
            worker.work_s = work_s

    def check(self, timeout=PATIENCE_S):
        """Wait for all jobs that were sent so far, and check the ledger."""
        self.ledger.check({publisher.topic: publisher.sent for publisher in self.publishers}, timeout)
