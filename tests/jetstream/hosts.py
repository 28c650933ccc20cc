"""The campaign on separate hosts, as root: `python -m tests.jetstream.hosts 50 [SEED [FAULT ...]]`.

Three NATS servers and four nodes run with the files of docs/cluster.md, each in a network namespace of its own. The load and the
checks are those of `campaign.py`. During each round, every packet takes 20 ms, and in half of the rounds some are lost.
Partitions separate servers and nodes. The clients still reach all nodes, so a node that is cut off has work to do.
"""

import itertools
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import yaml

from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.fork_server import ForkServer
from tests.jetstream.campaign import SETTINGS, Campaign
from tests.jetstream.cluster import Cluster
from tests.jetstream.network import Network
from tests.jetstream.server import NatsServer

GUIDE = ROOT / "examples" / "cluster" / "hosts"
SERVERS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
NODES = ("10.0.0.11", "10.0.0.12", "10.0.0.13", "10.0.0.14")
CLIENTS = "10.0.0.100"
DELAY_S = 0.02
LIGHT_LOSS, HEAVY_LOSS = 0.01, 0.25
FAULTS = (
    "isolate-node:18",  # longer than its lease
    "mute-node:13",  # its packets are dropped, and TCP delivers them after its clients have moved
    "deafen-node:7",  # the packets for it are dropped
    "isolate-leader:7",
    "mute-leader:7",
    "deafen-leader:7",
    "unlink-leader:7",  # from one other server
    "strand-follower:9",  # from both other servers: it passes on what its nodes sent when they have sent it again
    "split-leader:12",  # together with two nodes
    "lose:6",
    "kill-node",
    "kill-leader",
    "kill-server",
    "kill-servers",
    "kill-all",
    "stop-node",
    "pause-node:7",
    "pause-leader:7",
)


class HostServer(NatsServer):
    """A server of the guide, behind its firewall."""

    def __init__(self, host, files):
        self.host = host
        self._files = files
        super().__init__(name=f"nats-{SERVERS.index(host.address) + 1}")

    def configuration(self):
        text = (GUIDE / "nats.conf").read_text()
        text = text.replace("nats-1", self.name).replace("host: 10.0.0.1", f"host: {self.host.address}")
        return text.replace("/var/lib/nats", str(self.directory))

    def start(self):
        shutil.copytree(self._files, self.directory, dirs_exist_ok=True)
        with self.host.entered():
            subprocess.run(["sh", GUIDE / "firewall.sh"], check=True)
            super().start()

    def state(self):
        return self._ask("jsz?streams=1")

    def clients(self):
        """Return the addresses of the nodes that are connected to it."""
        return {one["ip"] for one in self._ask("connz")["connections"]}

    def _ask(self, page):
        tls = ssl.create_default_context(cafile=self._files / "ca.pem")
        url = f"https://{self.host.address}:8222/{page}"
        with self.host.entered(), urllib.request.urlopen(url, context=tls) as answer:
            return json.load(answer)


class HostNode(BrokerProcess):
    """A node of the guide, with the topics of the campaign and one more listener for its clients."""

    def __init__(self, host, files, directory, fork_server):
        shutil.copytree(files, directory)
        super().__init__(directory)
        self.host, self.address, self.fork_server = host, host.address, fork_server
        settings = yaml.safe_load((GUIDE / "highway.yaml").read_text())
        settings["listeners"]["campaign"] = {"bind": host.address, "port": self.port, "auth": {"anonymous": True}}
        limits = settings["limits"] | SETTINGS["limits"]
        self.write_config(settings | SETTINGS | {"limits": limits, "insecure": True})

    def spawn(self):
        with self.host.entered():
            super().spawn()


class HostCluster(Cluster):
    """The cluster of the guide."""

    def __init__(self, directory, network):
        files = directory / "files"
        files.mkdir()
        subprocess.run(["sh", GUIDE / "certificates.sh"], cwd=files, check=True, capture_output=True)
        for name, text in (("passwd", ""), ("http-token", os.urandom(24).hex())):
            (files / name).touch(0o600)
            (files / name).write_text(text)
        self._stack = ExitStack()
        self.nodes = [
            HostNode(network.hosts[address], files, directory / address, self._stack.enter_context(ForkServer()))
            for address in NODES
        ]
        self.servers = [HostServer(network.hosts[address], files) for address in SERVERS]


class HostCampaign(Campaign):
    """All rounds on one network. Create and run it on the host of the clients."""

    lead_s = 3.0  # a move takes many round trips

    def __init__(self, directory, seed, network):
        super().__init__(HostCluster(directory, network), seed)
        self.network = network

    def _prepare(self):
        for address in SERVERS:
            with socket.socket() as outsider:
                outsider.settimeout(0.5)
                assert outsider.connect_ex((address, 8222)) != 0, f"the monitor of {address} is open to all"
        super()._prepare()

    def _round(self, fault):
        self.network.delay_s, self.network.loss = DELAY_S, self.random.choice((0, LIGHT_LOSS))
        super()._round(fault)
        self.network.delay_s = self.network.loss = 0  # the checks would take much longer

    def _parts(self, target):
        """Prefer the nodes and servers through which a publisher with QoS 2 writes: its messages must be stored once."""
        busy = [one.visited[-1] for one in self.safe if one.qos == 2 and one.visited]
        if target == "node":
            return [self.random.choice(busy or self.cluster.nodes)]
        if target == "follower":
            (leader,) = super()._parts("leader")
            followers = [server for server in self.cluster.servers if server is not leader]
            return [max(followers, key=lambda server: len(server.clients() & {node.address for node in busy}))]
        return super()._parts(target)

    def _fail(self, fault, seconds):
        action, _, target = fault.partition("-")
        network = self.network
        if action == "lose":
            before, network.loss = network.loss, HEAVY_LOSS
            time.sleep(seconds)
            network.loss = before
        elif action in ("isolate", "mute", "deafen", "unlink", "strand", "split"):
            dropped = network.packets["cut"]
            network.cut = self._partition(action, {part.host.address for part in self._parts(target)})
            time.sleep(seconds)
            network.cut = frozenset()
            assert network.packets["cut"] > dropped, "the partition has dropped nothing"
        else:
            super()._fail(fault, seconds)

    def _partition(self, action, inside):
        """Return the pairs of addresses between which no packet passes."""
        if action == "split":
            inside = inside.union(self.random.sample(NODES, 2))
        outside = set(SERVERS if action in ("unlink", "strand") else SERVERS + NODES) - inside
        if action == "unlink":
            outside = {self.random.choice(sorted(outside))}
        outwards, inwards = set(itertools.product(inside, outside)), set(itertools.product(outside, inside))
        return {"mute": outwards, "deafen": inwards}.get(action, outwards | inwards)


def shuffled_faults(seed):
    """Yield all faults again and again, each time in another order."""
    order = random.Random(seed)
    while True:
        yield from order.sample(FAULTS, len(FAULTS))


def main():
    if os.geteuid() != 0:
        sys.exit("network namespaces need root")
    rounds = int(sys.argv[1])
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else random.SystemRandom().randrange(1 << 32)
    faults = itertools.cycle(sys.argv[3:]) if sys.argv[3:] else shuffled_faults(seed)
    print(f"seed {seed}", flush=True)  # noqa: T201  what a run by hand says
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are ended too
    os.environ["no_proxy"] = "*"  # the hosts can't reach a proxy of this machine
    with (
        tempfile.TemporaryDirectory() as directory,
        Network([*SERVERS, *NODES, CLIENTS], seed) as network,
        network.hosts[CLIENTS].entered(),
    ):
        HostCampaign(Path(directory), seed, network).run(itertools.islice(faults, rounds))
    print(f"passed; packets: {dict(network.packets)}")  # noqa: T201


if __name__ == "__main__":
    main()
