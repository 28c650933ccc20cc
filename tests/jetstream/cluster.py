"""Three nats-servers and some Highway nodes that share them, each in a process of its own."""

from contextlib import ExitStack

from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.jetstream.server import SHIPPED_PINGS, NatsServer


class Cluster:
    """A context manager; `nodes` are the number of Highway nodes and their settings beside the storage."""

    def __init__(self, directory, nodes=2, *, with_proxies=False, route_settings=SHIPPED_PINGS, **settings):
        ports = [free_port() for _ in range(3)]
        self.servers = [
            NatsServer(cluster_port=port, cluster_ports=ports, route_settings=route_settings) for port in ports
        ]
        storage = {
            "engine": "jetstream",
            "servers": [server.url for server in self.servers],
            "monitors": [server.monitor for server in self.servers],
            "replicas": 3,
        }
        self.nodes = []
        self.proxies = {}  # between each node and the servers
        self._stack = ExitStack()
        for number in range(1, nodes + 1):
            proxies = [self._stack.enter_context(FaultProxy(server.port)) for server in self.servers if with_proxies]
            if proxies:
                storage["servers"] = [f"nats://127.0.0.1:{proxy.port}" for proxy in proxies]
            (directory / f"node-{number}").mkdir()
            self.nodes.append(BrokerProcess(directory / f"node-{number}", storage=storage, **settings))
            self.proxies[self.nodes[-1]] = proxies

    def __enter__(self):
        try:
            for node in self.nodes:
                node.start()  # it waits for the servers
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, *_):
        self.end()

    def end(self):
        """Kill everything, and delete the files of the servers."""
        with self._stack as ending:  # it goes on after an error, such as that Ctrl+C has ended a fork server
            for server in self.servers:
                ending.callback(server.end)
            for node in self.nodes:
                if node.process is not None:
                    ending.callback(node.kill)

    def leader_of(self, stream):
        """Return the running server that leads a stream."""
        found = []

        def find():
            names = {
                one["cluster"].get("leader")
                for server in self.servers
                if server.is_running
                for account in server.state().get("account_details", ())
                for one in account.get("stream_detail", ())
                if one["name"] == stream
            }
            found[:] = [server for server in self.servers if server.is_running and server.name in names]
            return found

        wait_until(find, what=f"a leader of {stream}")
        return found[0]

    def wait_for_leaders(self):
        """Wait until all servers name the same leader for each stream. Every stream has its own election."""

        def leaders_at(server):
            return {
                one["name"]: one.get("cluster", {}).get("leader")
                for account in server.state().get("account_details", ())
                for one in account.get("stream_detail", ())
            }

        def agree():
            first, *others = map(leaders_at, self.servers)
            return first and all(first.values()) and all(other == first for other in others)

        wait_until(agree, every=0.2, what="a leader of every stream")
