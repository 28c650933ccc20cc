"""Random work, skips, seeks and kills at three nodes that see each other's changes late. No job may be lost."""

import random
from contextlib import closing, suppress

import pytest

from highway.broker.operations.waiting import NothingToSkipError
from tests.broker.workers import leave, publish, worker
from tests.harness import packets5
from tests.harness.depth import seeds
from tests.jetstream.nodes import take_over
from tests.jetstream.services import Nodes

STEPS = {"post": 5, "join": 4, "acknowledge": 6, "quit": 3, "run": 8, "save": 2, "skip": 2, "seek": 3, "kill": 0.5}


class Service:
    """Each job's number is its offset."""

    def __init__(self, nodes, seed):
        self.nodes, self.random = nodes, random.Random(seed)
        self.members = []
        self.jobs = 0
        self.owed = set()
        self.trace = []

    def check(self, steps):
        for name in self.random.choices(list(STEPS), STEPS.values(), k=steps):
            node = self.random.choice(self.nodes)
            self.trace.append((name, self.nodes.index(node), getattr(self, name)(node)))
        for member in self.members:
            leave(member)
        (done,) = self.nodes.work(worker(self.nodes[0], "last"))
        lost = sorted(self.owed.difference(done))
        assert not lost, f"lost {lost} after {self.trace}"

    def _members_at(self, node):
        return [member for member in self.members if member.harness is node]

    def post(self, node):
        numbers = range(self.jobs, self.jobs + self.random.randint(1, 8))
        publish(node, numbers)
        self.jobs = numbers.stop
        self.owed.update(numbers)
        return numbers

    def join(self, node):
        window = self.random.choice([1, 3, 50])
        self.members.append(worker(node, f"pod-{len(self.trace)}", receive_maximum=window))
        return window

    def acknowledge(self, node):
        """Let each member acknowledge some of its jobs, and hang on the others."""
        done = []
        for member in self._members_at(node):
            for job in member.messages():
                if self.random.random() < 0.8:
                    done.append(int(job.payload))
                    member.feed(packets5.ack(0x40, job.packet_id))
        self.owed.difference_update(done)
        node.settle()
        return done

    def quit(self, node):
        for member in self._members_at(node)[:1]:
            self.members.remove(member)
            leave(member)

    def run(self, node):
        node.follow()

    def save(self, node):
        self.nodes.save_at(node)

    def skip(self, node):
        with suppress(NothingToSkipError):
            offset = self.nodes.skip(node, offset=self.random.choice([None, *sorted(self.owed)])).offset
            self.owed.discard(offset)
            return offset

    def seek(self, node):
        node.follow()
        start = self.random.randint(0, self.jobs)
        for member in self.members:
            member.take()  # a job from before the seek must not count for its repetition
        self.nodes.seek(node, str(start))
        self.owed = set(range(start, self.jobs))
        return start

    def kill(self, node):
        self.members = [member for member in self.members if member.harness is not node]
        self.nodes.stop(node)
        take_over(self.nodes.running[0], node)
        self.nodes.start(node)


@pytest.mark.parametrize("seed", seeds(4))
def test_each_job_is_acknowledged_unless_an_operator_has_dropped_it(server, seed):
    with closing(Nodes(server)) as nodes:
        nodes.add(3)
        Service(nodes, seed).check(60)
