"""The files of docs/cluster.md, with a real nats-server and a real HAProxy on loopback."""

import csv
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import textwrap
from collections import Counter
from contextlib import ExitStack

import pytest
import yaml
from zstandard import ZstdDecompressor

from tests.harness.access import serving
from tests.harness.broker_process import ROOT, BrokerProcess, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S
from tests.jetstream.processes import wait_until_loaded
from tests.jetstream.server import NatsServer

FILES = ROOT / "examples" / "cluster" / "hosts"
SENSORS = 8  # of each version of MQTT


def on_loopback(name, replacements=None):
    """Return a file of the guide in which every machine is this one."""
    text = (FILES / name).read_text()
    if replacements:
        assert [old for old in replacements if old not in text] == []
        # In one pass, because a new port may contain an old one.
        text = re.sub("|".join(map(re.escape, replacements)), lambda found: str(replacements[found[0]]), text)
    return re.sub(r"\b(?:10\.0\.0\.\d+|0\.0\.0\.0)\b", "127.0.0.1", text)


class GuideServer(NatsServer):
    """A server of the guide. It has no routes, and so stores alone, unless it gets a port for them."""

    def __init__(self, certificates, route_port=None):
        self.certificates, self.route_port = certificates, route_port
        super().__init__()

    def configuration(self):
        shutil.copytree(self.certificates, self.directory, dirs_exist_ok=True)
        changes = {"8222": self._ports[1], "/var/lib/nats": self.directory, "6222": self.route_port}
        text = f"port: {self.port}\n{on_loopback('nats.conf', changes)}"
        if self.route_port is None:
            return text.partition("cluster {")[0]
        return text.replace("cluster {", "cluster {\nhost: 127.0.0.1")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    folder = tmp_path_factory.mktemp("certificates")
    subprocess.run(["sh", "-c", on_loopback("certificates.sh")], cwd=folder, check=True, capture_output=True)
    return folder


class NatsPeer:
    """A connection to a server, with the certificate of this name."""

    def __init__(self, certificates, port, name, *, is_route=False):
        context = ssl.create_default_context(cafile=certificates / "ca.pem")
        if name:
            context.load_cert_chain(certificates / f"{name}.pem", certificates / f"{name}.key")
        plain = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        if not is_route:  # a route begins with TLS
            with plain.makefile("rb", buffering=0) as greeting:
                greeting.readline()
        self._socket = context.wrap_socket(plain, server_hostname="127.0.0.1")
        self._lines = self._socket.makefile("rb")

    def exchange(self, commands):
        """Send commands and a PING. Return the messages before the PONG, or None if the server refuses."""
        messages = []
        try:
            self._socket.sendall(commands + b"PING\r\n")
            while (line := self._lines.readline()) != b"PONG\r\n":
                if not line or line.startswith(b"-ERR"):
                    return None
                if line.startswith(b"MSG"):
                    messages.append(self._lines.read(int(line.split()[-1]) + 2)[:-2])
        except ssl.SSLError, ConnectionError:
            return None
        return messages

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._lines.close()
        self._socket.close()


@pytest.mark.parametrize("path", sorted(FILES.iterdir()), ids=lambda path: path.name)
def test_the_guide_prints_the_file_or_links_to_it(path):
    guide = (ROOT / "docs" / "cluster.md").read_text("utf-8")
    printed = re.findall(r"^ *```\w*\n(.*?)^ *```", guide, re.MULTILINE | re.DOTALL)
    assert path.read_text() in map(textwrap.dedent, printed) or f"(../examples/cluster/hosts/{path.name})" in guide


def test_a_server_takes_only_nodes_as_clients_and_only_servers_as_routes(certificates):
    server = GuideServer(certificates, free_port())

    def accepted(port, **kind):
        found = []
        for name in (None, "node", "nats"):
            with NatsPeer(certificates, port, name, **kind) as peer:
                if peer.exchange(b'CONNECT {"verbose":false,"cluster":"highway"}\r\n') is not None:
                    found.append(name)
        return found

    try:
        assert accepted(server.port) == ["node"]
        assert accepted(server.route_port, is_route=True) == ["nats"]
    finally:
        server.end()


def start_node(stack, folder, server):
    """Start a node of the guide; return it and its HTTP port."""
    shutil.copytree(server.certificates, folder)
    (folder / "http-token").touch(0o600)
    (folder / "http-token").write_text(os.urandom(24).hex())
    made = highway("users", "add", "sensor", "--file", folder / "passwd", stdin=b"secret\n")
    assert made.code == 0, made.err
    node, http_port = BrokerProcess(folder), free_port()
    ports = {"4222": server.port, "8222": server.monitor.rpartition(":")[2], "1883": node.port, "8080": http_port}
    node.write_config(yaml.safe_load(on_loopback("highway.yaml", ports | {"replicas: 3": "replicas: 1"})))
    return stack.enter_context(node), http_port


def start_haproxy(stack, folder, nodes):
    """Start the guide's HAProxy; return the sensors' port, the workers' port, and a TLS context that trusts both."""
    authority, port, workers_port = Authority(folder / "public"), free_port(), free_port()
    certificate = {"/etc/haproxy/mqtt.pem": authority.server().both}
    text = on_loopback("haproxy.cfg", {":8883": f"127.0.0.1:{port}"} | certificate)
    text += on_loopback("haproxy-workers.cfg", {":8884": f"127.0.0.1:{workers_port}"} | certificate)
    text = re.sub(r"(?m)^  (user|group) .*\n", "", text)
    servers = ""
    for node, http_port in nodes:
        wait_until(lambda: request(http_port, "/readyz").status == 200)  # noqa: B023  it is called at once
        servers += f"  server {node.directory.name} 127.0.0.1:{node.port} port {http_port}\n"
    text = re.sub(r"(?m)(^  server .*\n)+", servers, text)
    text = text.replace("global\n", f"global\n  stats socket {folder / 'stats'}\n")
    (folder / "haproxy.cfg").write_text(text)
    stack.enter_context(serving(["haproxy", "-db", "-f", folder / "haproxy.cfg"], workers_port))
    return port, workers_port, ssl.create_default_context(cafile=authority.cafile)


def haproxy_status(folder, section, server_name):
    with socket.socket(socket.AF_UNIX) as stats, stats.makefile() as answer:
        stats.connect(str(folder / "stats"))
        stats.sendall(b"show stat\n")
        rows = {(row["# pxname"], row["svname"]): row for row in csv.DictReader(answer)}
    return rows[section, server_name]["status"]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed")
def test_behind_haproxy_a_returning_sensor_causes_no_request_between_nodes(certificates, tmp_path):
    def wake(client_id, kind, **login):
        with kind(port, tls=trusting) as sensor:
            is_known = sensor.login(client_id, username="sensor", password=b"secret", **login)
            sensor.subscribe((f"plant/{client_id}/set", 1))
            sensor.publish("plant/1", b"1", qos=1)
            sensor.disconnect()
        return is_known

    def wake_all():
        """Return how many sessions were present, and how often a node has asked another one for clients."""
        known = sum(wake(f"old-{number}", RawClient, clean=False) for number in range(SENSORS))
        kept = {"clean_start": False, "session_expiry_interval": 3600}
        known += sum(wake(f"new-{number}", RawClient5, **kept) for number in range(SENSORS))
        calls = Counter(json.loads(ZstdDecompressor().decompress(call))[0] for call in tap.exchange(b""))
        return known, calls["clients"]

    with ExitStack() as stack:
        server = GuideServer(certificates)
        stack.callback(server.end)
        nodes = [start_node(stack, tmp_path / name, server) for name in ("node-1", "node-2")]
        port, _, trusting = start_haproxy(stack, tmp_path, nodes)
        tap = stack.enter_context(NatsPeer(certificates, server.port, "node"))
        assert tap.exchange(b'CONNECT {"verbose":false}\r\nSUB hw.node.* 1\r\n') == []

        known, requests = wake_all()
        assert known == 0
        assert requests >= 2 * SENSORS, "a new sensor may have a session at the other node"
        assert wake_all() == (2 * SENSORS, 0)

        for kind in (RawClient, RawClient5):
            assert not wake("", kind), "a client without an id gets any node"
        for node, _ in nodes:
            wait_until_loaded(node)
            assert request(node.data / "admin.sock", "/api/v1/status").json()["attention"] == []
            metrics = request(node.data / "admin.sock", "/metrics").body.decode()
            assert float(re.search(r'highway_subscribers{state="offline"} (\S+)', metrics)[1]) > 0, "it has no sensor"


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed")
def test_the_workers_port_keeps_all_workers_at_one_node_even_after_a_failed_node_returns(certificates, tmp_path):
    def join(*numbers):
        for number in numbers:
            worker = stack.enter_context(RawClient(port, tls=trusting))
            worker.login(f"worker-{number}", username="sensor", password=b"secret")
            worker.subscribe(("$share/workers/plant/#", 1))

    def workers_at(node):
        metrics = request(node.data / "admin.sock", "/metrics").body.decode()
        return sum(map(float, re.findall(r"highway_group_members_online{.*} (\S+)", metrics)))

    with ExitStack() as stack:
        server = GuideServer(certificates)
        stack.callback(server.end)
        nodes = [start_node(stack, tmp_path / name, server) for name in ("node-1", "node-2")]
        (first, _), (second, _) = nodes
        _, port, trusting = start_haproxy(stack, tmp_path, nodes)
        join(0, 1, 2)
        wait_until(lambda: workers_at(first) == 3, every=0.2)

        first.kill()
        wait_until(lambda: haproxy_status(tmp_path, "workers", "node-1") == "DOWN", every=0.2)
        join(0, 1, 2)
        first.start()
        wait_until(lambda: haproxy_status(tmp_path, "workers", "node-1") == "UP", every=0.2)
        join(3, 4, 5)
        wait_until(lambda: workers_at(second) == 6, every=0.2)
