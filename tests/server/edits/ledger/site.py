"""A single broker, or two cluster nodes with a NATS server, as an operator sees them. Each has its own process."""

import time
from contextlib import ExitStack
from functools import cache

from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import run_at
from tests.harness.fork_server import ForkServer
from tests.harness.http import request
from tests.harness.timing import PATIENCE_S
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer
from tests.server.edits.ledger import node as node_module
from tests.server.edits.ledger.node import CONTROLS_VARIABLE, FLAGS_VARIABLE, KILL_IN, SKIPPED_S, open_controls

# A quiet broker extends the interval to a minute by itself, but in twelve steps, each of which would need a skip.
_SINGLE_STORAGE = {"checkpoint_interval": "1m"}
STEP_S = 61  # a skip after which a checkpoint and a round of retention are due


@cache
def _fork_server():
    """Return the fork server of a process outside pytest. It ends with that process."""
    return ForkServer()


def expect(is_right, rule, *details):
    if not is_right:
        raise AssertionError("\n    ".join(map(str, (rule, *details))))


class Node(BrokerProcess):
    module = node_module.__name__

    def __init__(self, directory):
        directory.mkdir()
        super().__init__(directory)
        self.name = directory.name
        self.controls = open_controls(directory / "controls")
        self.environment = {CONTROLS_VARIABLE: str(directory / "controls")}
        self.fork_server = BrokerProcess.fork_server or _fork_server()

    def start_with(self, *flags):
        self.environment[FLAGS_VARIABLE] = " ".join(flags)
        self.controls[KILL_IN] = 0
        try:
            self.start()
        except AssertionError as error:
            expect(False, "starts: the broker doesn't start by itself", error)

    def answer(self, path):
        """Return the answer of the HTTP API. Wait while a cluster takes over the work of a node."""
        deadline = time.monotonic() + PATIENCE_S
        while (answer := request(self.data / "admin.sock", f"/api/v1/{path}")).status == 503:
            expect(time.monotonic() < deadline, f"{path} stays unavailable", answer.body)
            time.sleep(0.25)
        return answer

    def get(self, path):
        answer = self.answer(path)
        expect(answer.status == 200, f"{path} fails", answer.body)
        return answer.json()

    def started_forwarders(self):
        """Return the statuses of the bridges and sinks, except those that wait for consent."""
        return [one for one in self.get("bridges") if one["state"] != "on hold"]


class Site(ExitStack):
    def __init__(self, root, trace, *, is_cluster):
        super().__init__()
        self.is_cluster = is_cluster
        self.nodes = [Node(root / name) for name in (("a", "b") if is_cluster else ("broker",))]
        self.first = self.nodes[0]
        self.trace = trace
        self._storage = _SINGLE_STORAGE
        if is_cluster:
            server = NatsServer(sync_interval="2m")
            self.callback(server.end)
            self._storage = storage_of(server)
        self.callback(self._kill_all)

    def _kill_all(self):
        for node in self.nodes:
            if node.process is not None:
                node.kill()

    def write(self, config):
        for node in self.nodes:
            node.write_config(config | {"storage": self._storage | config["storage"]})

    def command(self, node, *words):
        """Run a command, and note it with its outcome. Repeat it while a cluster takes over the work of a node."""
        node.answer("groups")
        result = run_at(node, *words)
        self.trace.append(f"{node.name}: highway {' '.join(words)} -> {result.err.strip() if result.code else 0}")
        return result

    def must(self, node, *words):
        result = self.command(node, *words)
        expect(result.code == 0, f"`highway {' '.join(words)}` fails", result.err)

    def interrupt(self, node, iterations, *words):
        """Kill a node during a command, or at the latest after it, and start the node again."""
        node.answer("groups")
        node.controls[KILL_IN] = iterations
        code = run_at(node, *words).code
        node.kill()
        self.trace.append(f"{node.name}: highway {' '.join(words)} -> {code}, killed in iteration {iterations}; start")
        node.start_with()

    def restart(self, nodes, *flags, is_killed, is_rolling):
        how = f"{'kill' if is_killed else 'stop'} and start {' '.join(flags)}"
        for together in [[node] for node in nodes] if is_rolling else [nodes]:
            self.trace.append(f"{', '.join(node.name for node in together)}: {how}")
            for node in together:
                if is_killed:
                    node.kill()
                else:
                    expect(node.stop() == 0, "the broker doesn't stop cleanly", *node.stderr[-10:])
            for node in together:
                node.start_with(*flags)

    def now_ms(self):
        return time.time_ns() // 1_000_000 + 1000 * self.first.controls[SKIPPED_S]

    def skip(self, seconds):
        """Skip time on a single broker. A cluster lives in real time, like its NATS server."""
        if not self.is_cluster:
            self.first.controls[SKIPPED_S] += seconds
            self.first.get("bans")  # any request wakes the event loop

    def wait_until_gone(self, find_faults, rule, *, step_s=STEP_S):
        """Let time pass until `find_faults` returns nothing."""
        start = time.monotonic()
        while faults := find_faults():
            waited_s = time.monotonic() - start
            expect(waited_s < PATIENCE_S, rule, faults)
            # Skip no faster than this, or a long wait would outlast the default retention.
            time.sleep(min(max(0.2 if self.is_cluster else 0.015, waited_s / 10), 1))
            self.skip(step_s)

    def failed_tasks(self):
        return [line for node in self.nodes for line in node.lines("Traceback")]
