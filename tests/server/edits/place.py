"""What a broker of the test runs among: its addresses, certificates, and the receivers of its bridges and sinks."""

import json
import os
import ssl
import tempfile
import threading
from contextlib import ExitStack
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from highway import Broker
from highway.cli.clients.admin_socket import ask
from highway.errors import HighwayError
from tests.harness.broker_process import free_port
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.raw_client5 import RawClient5
from tests.jetstream.server import NatsServer
from tests.server.edits.sections import PORTS, SOCKETS, TOKENS


class Keys(NamedTuple):
    """The contents of TLS files, and the contexts of clients."""

    authority: str
    servers: list[str]
    revocations: list[str]  # the second list revokes carol's certificate
    clients: dict[str | None, ssl.SSLContext]  # by the name in their certificate


@cache
def keys():
    with tempfile.TemporaryDirectory() as folder:
        authority = Authority(Path(folder))
        people = {name: authority.client(name) for name in ("carol", "dave")}
        clients = {name: ssl.create_default_context(cafile=authority.cafile) for name in (None, *people)}
        for name, certificate in people.items():
            clients[name].load_cert_chain(certificate.both)
        servers = [authority.server().both.read_text() for _ in range(3)]
        revocations = [authority.revoke(*revoked).read_text() for revoked in ([], [people["carol"]])]
        return Keys(authority.cafile.read_text(), servers, revocations, clients)


class _Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        # Not which token it is: a sink reads its token when it connects, and not at a reload.
        has_token = "Authorization" in self.headers
        for row in json.loads(self.rfile.read(int(self.headers["Content-Length"]))):
            self.server.rows.append((f"{self.path} {has_token} {row['topic']}", row["payload"]))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Receivers(ExitStack):
    """A remote broker for all bridges, and a webhook for all sinks."""

    def __enter__(self):
        hub = self.enter_context(Broker())
        self._reader = self.enter_context(RawClient5.connected(hub.port, "reader", keep_alive=0))
        self._reader.subscribe(("#", 0))
        self._hook = self.enter_context(HTTPServer(("127.0.0.1", 0), _Webhook))
        self._hook.rows = []
        threading.Thread(target=self._hook.serve_forever, args=(0.05,), daemon=True).start()
        self.callback(self._hook.shutdown)
        self.variables = {"HUB": hub.port, "HOOK": self._hook.server_port}
        return self

    def received(self):
        """Return (where, payload) of every message so far."""
        self._hook.rows.extend((one.topic, one.payload.decode()) for one in self._reader.waiting_messages())
        return list(self._hook.rows)


class Place:
    """The addresses of one broker, which can be started there again and again."""

    def __init__(self, name, folder, receivers, *, is_cluster=False):
        self.name = name
        self.receivers = receivers
        self.addresses = {slot: free_port() for slot in (*PORTS, "OPERATOR")}
        self.addresses |= {slot: str(folder.path.parent / f"{name}.{slot}") for slot in SOCKETS}
        self.data = None
        self.probes = 0
        self._folder = folder
        self._is_cluster = is_cluster
        self._nats = None
        self._broker = None
        self._starts = 0

    def _environment(self):
        variables = self.addresses | self.receivers.variables | {"SECRET": TOKENS[0]}
        if self._is_cluster:
            self._nats = self._nats or NatsServer()
            variables |= {"NATS": self._nats.url, "MONITOR": self._nats.monitor}
        return patch.dict(os.environ, {name: str(value) for name, value in variables.items()})

    def start_afresh(self):
        """Start without any stored data. Return the error, or "" if the broker runs."""
        if self._broker is not None:
            self.close()
        self._starts += 1
        self.data = self._folder.path.parent / f"{self.name}-{self._starts}"
        return self.start()

    @property
    def is_running(self):
        return self._broker is not None

    def start(self, file=None):
        """Start with the data of the last run, and by default the main file. Return the error, or "" if it runs."""
        with self._environment():
            broker = Broker(file or self._folder.main, data_dir=self.data)
        try:
            self._broker = broker.__enter__()
        except HighwayError as error:
            return str(error)
        return ""

    def stop(self):
        broker, self._broker = self._broker, None
        if broker is not None:
            broker.__exit__()

    def close(self):
        try:
            self.stop()
        finally:
            nats, self._nats = self._nats, None
            if nats is not None:
                nats.end()

    def check(self):
        with self._environment():
            return highway("config", "check", self._folder.main)

    def command(self, *words):
        return highway(*words, "--data-dir", self.data)

    def get(self, path):
        return ask(self.data, "GET", path)

    def plan(self):
        return ask(self.data, "POST", "config/plan")

    def status(self):
        return self.get("status")["configuration"]

    def effective(self):
        return self.get("config")["effective"]

    def slot_of(self, section):
        """Return the variable that names the address of a listener or of `http`, given its effective settings."""
        address = section.get("socket") or section["port"]
        return next(slot for slot, own in self.addresses.items() if own == address)
