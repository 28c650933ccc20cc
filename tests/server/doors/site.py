"""A standalone broker or a cluster of two nodes, in the process of the tests, and what an operator does with it."""

import itertools
import json

from highway import Broker
from tests.harness.broker_process import SMALL_FILES, free_port
from tests.harness.commands import highway
from tests.harness.depth import DEPTH

COMMAND, RELOAD, RESTART = "command", "reload", "restart"
SITES = ("single", "cluster")  # the names of their fixtures

_TOPICS = [
    {"topic": "commands/#", "log": "commands", "expires_after": "1d", "mailbox": "commands/%c/#"},
    {"topic": "inbox/#", "log": "inbox", "expires_after": "1d", "mailbox": "inbox/+/%u/#"},
    {"topic": "#", "log": "all"},
]


def is_sampled(site, how):
    """Return whether to try only a sample of the combinations. Restarts and clusters take longer."""
    return (2 if site == "cluster" or how == RESTART else 1) > DEPTH


class Node:
    """One broker. Its listeners and its HTTP port keep their ports across reloads and restarts."""

    def __init__(self, folder):
        folder.mkdir()
        self.data = folder / "data"
        self.office_socket = folder / "office.sock"
        self.http_port = free_port()
        self.ports = {}
        self._file = folder / "highway.yaml"
        self.broker = Broker(self._file)
        self.is_running = False

    @property
    def has_http(self):
        return self.is_running and self.broker.http_url is not None

    def write(self, config):
        listeners = {"office": {"socket": str(self.office_socket), "auth": {"anonymous": True}}}
        for name, keys in config["listeners"].items():
            if name not in self.ports:
                self.ports[name] = free_port()
            listeners[name] = {"port": self.ports[name], **keys}
        whole = config | {"data_dir": str(self.data), "listeners": listeners}
        if "http" in config:
            whole["http"] = {"port": self.http_port, **config["http"]}
        self._file.write_text(json.dumps(whole))

    def run(self, *words):
        return highway(*words, "--data-dir", self.data)


class Site:
    """Tests edit `config` and the files in `folder`, which all nodes share. Commands go to the first node only."""

    def __init__(self, folder, nats_server=None):
        self.folder = folder
        self.is_cluster = nats_server is not None
        self.nodes = [Node(folder / str(number)) for number in range(2 if self.is_cluster else 1)]
        self._storage = SMALL_FILES
        if self.is_cluster:
            self._storage = {"engine": "jetstream", "servers": [nats_server.url], "replicas": 1}
        self._numbers = itertools.count()
        self.clear_config()

    def clear_config(self):
        """Begin a new configuration, which has only the office's listener."""
        limits = {"connect_timeout": "10m", "will_grace": "100ms"}
        self.config = {"listeners": {}, "auth": {}, "topics": _TOPICS, "storage": self._storage, "limits": limits}

    def new_name(self, prefix):
        """Return a name that no earlier test has used at this site."""
        return f"{prefix}-{next(self._numbers)}"

    def write_secret(self, name, text):
        path = self.folder / name
        path.touch(0o600)
        path.write_text(text)
        return str(path)

    def run(self, *words):
        """Run a command that must succeed, and return its output."""
        ran = self.nodes[0].run(*words)
        assert ran.code == 0, ran.err
        return ran.out.decode()

    def try_reload(self):
        """Reload every node, as the manual asks, and return the commands' results."""
        self._write()
        return [node.run("reload") for node in self.nodes]

    def reload(self):
        if not all(node.is_running for node in self.nodes):
            self.restart()
            return
        for ran in self.try_reload():
            assert ran.code == 0, ran.err

    def restart(self):
        self.stop()
        self._write()
        for node in self.nodes:
            node.broker.__enter__()
            node.is_running = True

    def apply(self, how):
        """Put the edits in force. A command needs nothing more."""
        if how == RELOAD:
            self.reload()
        elif how == RESTART:
            self.restart()

    def stop(self):
        for node in self.nodes:
            node.is_running = False
            node.broker.__exit__()

    def _write(self):
        for node in self.nodes:
            node.write(self.config)
