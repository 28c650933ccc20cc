"""A site as its operator handles it, on a single broker or on a cluster of two nodes."""

from contextlib import ExitStack
from functools import partial
from itertools import count
from unittest import mock

from highway.cli.console.terminal import say
from tests.harness.access import SiteBroker
from tests.harness.commands import highway
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer

QUICK_RETENTION = {"reaper_interval": "1s", "checkpoint_interval": "200ms"}


def succeed(*words):
    """Run a command, and return the lines of its output."""
    ran = highway(*words)
    assert ran.code == 0, ran.err
    return ran.out.decode().splitlines()


def export_with_remarks(node, file, source, *options):
    """Export with --json, in the format of the file's suffix. Also print the remarks that --json leaves out."""
    with mock.patch("highway.cli.commands.export.remark", partial(say, err=True)):
        return highway("export", file.suffix[1:], source, *options, "-o", file, "--json", "-c", node.config)


class Site(ExitStack):
    """The operator changes things at the first of the `nodes`. A restore or a migration moves the site to new machines."""

    def __init__(self, directory, topics, *, is_cluster):
        super().__init__()
        self._directories = (directory / str(number) for number in count())
        self._topics = topics
        self._use_new_machines(is_cluster=is_cluster)

    def _use_new_machines(self, *, is_cluster):
        self.is_cluster = is_cluster
        self._storage = QUICK_RETENTION
        if is_cluster:
            server = NatsServer()
            self.callback(server.end)
            self._storage = storage_of(server)
        self.nodes = [self._new_node() for _ in range(2 if is_cluster else 1)]

    def _new_node(self):
        directory = next(self._directories)
        directory.mkdir(parents=True)
        node = SiteBroker(directory, storage=self._storage, topics=self._topics)
        self.callback(lambda: node.process and node.kill())
        return node

    def start(self):
        for node in self.nodes:
            node.start()

    def stop(self):
        for node in self.nodes:
            assert node.process is None or node.stop() == 0

    def run(self, *words):
        return succeed(*words, "-c", self.nodes[0].config)

    def edit(self, topics):
        self._topics = topics
        for node in self.nodes:
            node.edit(topics=topics)

    def replace_nodes(self):
        """Give a stopped cluster nodes with empty data directories."""
        if self.is_cluster:
            self.nodes = [self._new_node() for _ in self.nodes]

    def back_up(self):
        backup = next(self._directories)
        self.run("backup", "create", backup)
        return backup

    def back_up_and_restore(self):
        self.restore(self.back_up())

    def restore(self, backup):
        self.stop()
        self._use_new_machines(is_cluster=self.is_cluster)
        self.run("backup", "restore", backup)
        self.start()

    def migrate(self):
        """Move the site to the other engine."""
        self.stop()
        source = self.nodes[0].config
        self._use_new_machines(is_cluster=not self.is_cluster)
        succeed("migrate", "--from", source, "--to", self.nodes[0].config)
        self.start()
