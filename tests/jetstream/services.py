"""Cluster nodes in the process of the test, with a group of workers that may be connected to any of them."""

from dataclasses import replace
from functools import partial

from highway.broker.operations import groups
from tests.broker.workers import NAMED, group
from tests.jetstream.nodes import Node, run_until


class Nodes(list):
    """All nodes that have run on one server. A node that the test doesn't run is like one that is slow."""

    def __init__(self, server):
        super().__init__()
        self._server = server
        self.running = []

    def add(self, count=1, **settings):
        for _ in range(count):
            self.append(Node(self._server, **{"named_groups": NAMED, **settings}))
            self.running.append(self[-1])
        self.follow()
        return self[-count:]

    def close(self):
        for node in self:
            node.engine.end()

    def follow(self):
        """Let each node see what the others have stored, and what they do in response."""
        for node in self.running * 2:
            node.follow()

    def settle(self):
        """Run all nodes at the same time, because some of them wait for the answers of others."""
        run_until(self.running, lambda: all(_is_idle(node) for node in self.running))
        self.follow()

    def save(self):
        """Let each node store its progress, as it does once a second."""
        self.follow()
        for node in self.running:
            self.save_at(node)
            node.follow()
        self.follow()

    def save_at(self, node):
        for one in list(node.broker.sessions.groups.values()):
            node.broker.core.store(one.checkpoint())
        node.settle()

    def stop(self, node, how="kill"):
        if how == "stop":
            node.broker.close()
            node.scheduler.run()
            node.engine.close()
        node.engine.kill()
        node.scheduler.soon.clear()
        node.scheduler.timers.clear()
        self.running.remove(node)

    def start(self, node, **changes):
        node.settings = replace(node.settings, **changes)
        node.start()
        self.running.append(node)
        self.follow()

    def restart(self, how, **changes):
        """Stop all nodes, and only then start them again."""
        for node in self:
            self.stop(node, how)
        for node in self:
            self.start(node, **changes)

    def operate(self, node, operation, *arguments, among=None, **options):
        """Run an operator's coroutine at a node, while only the nodes `among` run. Return its result."""
        results = []
        node.broker.core.lookups.run(groups.LOOKUPS, lambda: operation(*arguments, **options), results.append)
        running = among or self.running
        run_until(running, lambda: results and all(map(_is_idle, running)))
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]

    def skip(self, node, **choice):
        message, _ = self.operate(node, groups.skip_message, group(node), **choice)
        return message

    def seek(self, node, text):
        """Move the group. The other nodes see that when they run the next time."""
        return self.operate(
            node, partial(groups.seek_group, may_skip=True), node.broker, group(node), text, among=[node]
        ).positions

    def work(self, *members):
        """Let the members acknowledge all that they can get; return the numbers that each has received."""
        found, quiet = [[] for _ in members], 0
        while quiet < 2:
            self.follow()
            quiet += 1
            for numbers, member in zip(found, members, strict=True):
                if messages := member.drain():
                    numbers += [int(message.payload) for message in messages]
                    quiet = 0
        return found


def _is_idle(node):
    return not node.scheduler.soon and not node.storage.running - node.engine._own_tasks
