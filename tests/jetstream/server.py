"""A nats-server of its own for a test."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from tests.harness.broker_process import free_port
from tests.harness.timing import PATIENCE_S

PROGRAM = os.environ.get("NATS_SERVER") or Path(sys.executable).with_name("nats-server")
SHIPPED_PINGS = "ping_interval: 2s"  # in the `cluster` block of the examples


class NatsServer:
    """One server that syncs each message before it acknowledges it; `sync_interval` changes that.

    The servers of a cluster get their own `cluster_port` and those of all. `streams` is the folder `jetstream` of another
    server, which this one takes over.
    """

    def __init__(
        self,
        sync_interval="always",
        cluster_port=0,
        cluster_ports=(),
        settings="",
        name="",
        *,
        route_settings=SHIPPED_PINGS,
        streams=None,
    ):
        routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in cluster_ports)
        self._cluster = ""
        if routes:
            addresses = f'listen: "127.0.0.1:{cluster_port}", routes: [{routes}]'
            self._cluster = f"cluster {{ name: test, no_advertise: true, {addresses}\n{route_settings}\n}}"
        self.name = name or f"server-{cluster_port}"
        self._directory = tempfile.TemporaryDirectory(prefix="highway-nats-")
        self.directory = Path(self._directory.name)
        if streams is not None:
            shutil.move(streams, self.directory / "jetstream")
        self.sync_interval = sync_interval
        # For clients, for monitoring. A port that the system assigns may be taken while the server is down.
        self._ports = free_port(), free_port()
        self._process = None
        self.settings = settings  # further lines of its configuration
        self._store = ""  # and of its section `jetstream`
        self.harnesses = []  # the nodes in this process that use it
        self.start()

    @property
    def port(self):
        return self._ports[0]

    @property
    def url(self):
        return f"nats://127.0.0.1:{self._ports[0]}"

    @property
    def monitor(self):
        return f"http://127.0.0.1:{self._ports[1]}"

    def state(self):
        """Return what the server says about JetStream, with all streams."""
        with urllib.request.urlopen(f"{self.monitor}/jsz?streams=1") as answer:
            return json.load(answer)

    def configuration(self):
        return f"""
            server_name: {self.name}
            {self._cluster}
            {self.settings}
            host: 127.0.0.1
            port: {self._ports[0]}
            http: "127.0.0.1:{self._ports[1]}"
            jetstream {{ store_dir: "{self.directory}", sync_interval: {self.sync_interval}, {self._store} }}
            """

    def start(self):
        config = self.directory / "nats.conf"
        config.write_text(self.configuration())
        command = [PROGRAM, "-c", config, "-l", self.directory / "nats.log"]
        command += ["--ports_file_dir", self.directory]
        self._process = subprocess.Popen(
            command, cwd=self.directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        ports_file = self.directory / f"nats-server_{self._process.pid}.ports"
        deadline = time.monotonic() + PATIENCE_S
        while not ports_file.exists() or not ports_file.read_text():
            assert self._process.poll() is None, (self.directory / "nats.log").read_text()
            assert time.monotonic() < deadline, "nats-server doesn't start"
            time.sleep(0.01)

    @property
    def pid(self):
        return self._process.pid

    @property
    def is_running(self):
        return self._process.poll() is None

    def send_signal(self, number):
        self._process.send_signal(number)

    def stop(self):
        """End the process in the normal way, which makes snapshots of its Raft logs."""
        self._process.terminate()
        self._process.wait()

    def kill(self):
        """Kill the process."""
        self._process.kill()
        self._process.wait()

    def restart_with(self, settings, store=""):
        self.kill()
        self.settings, self._store = settings, store
        self.start()

    def end(self):
        """Kill the process, and delete its files."""
        self.kill()
        self._directory.cleanup()
