"""Brokers with several listeners and users, and the other servers that tests of access control run."""

import contextlib
import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from highway.config.auth.passwords import change_users, generate_secret
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import CommandResult, highway
from tests.harness.http import Response, request
from tests.harness.raw_client import CONNACK, RawClient


def add_users(path: Path, *names: str) -> dict[str, dict[str, Any]]:
    """Give users secrets in a password file; return the arguments of each one's CONNECT."""
    generated = {name: generate_secret() for name in names}
    change_users(path, {name: stored for name, (_, stored) in generated.items()})
    return {name: {"username": name, "password": secret.encode()} for name, (secret, _) in generated.items()}


def ask_users(broker: BrokerProcess, line: str, names: object = None, **query: str) -> Response:
    """Send a request such as `POST users/rotate` to the admin socket, with `names` as its JSON body."""
    method, path = line.split()
    body = None if names is None else json.dumps(names).encode()
    return request(broker.data / "admin.sock", f"/api/v1/{path}?{urlencode(query)}", method=method, body=body)


def return_code(client: RawClient, client_id: str = "", **settings: Any) -> int | None:
    """Send a CONNECT; return the code of the CONNACK, or None if the connection ends without one."""
    try:
        client.send(packets.connect(client_id, **settings))
        found = client.read_packet()
    except TimeoutError:
        raise
    except OSError:
        return None
    if found is None:
        return None
    assert found[0] == CONNACK
    return found[1][1]


class SiteBroker(BrokerProcess):
    """A broker whose listeners get free ports."""

    def __init__(self, directory: Path, listeners: dict[str, dict[str, Any]] | None = None, **settings: Any) -> None:
        super().__init__(directory)
        self.ports = {"local": self.port}
        self._settings: dict[str, Any] = {}
        self.edit(listeners=listeners or {"local": {}}, **settings)

    def edit(self, **changes: Any) -> None:
        """Replace top-level keys of the configuration file."""
        self._settings |= changes
        listeners = {
            name: keys if "socket" in keys else {"port": self.ports.setdefault(name, free_port()), **keys}
            for name, keys in self._settings["listeners"].items()
        }
        self.write_config({**self._settings, "listeners": listeners})

    def run(self, *words: str) -> CommandResult:
        return highway(*words, "--data-dir", self.data)

    def reload(self, **changes: Any) -> str:
        """Change the configuration, reload it, and return what the command says."""
        self.edit(**changes)
        ran = self.run("reload")
        assert ran.code == 0, ran.err
        return ran.out.decode() + ran.err

    def dial(self, listener: str = "local", **settings: Any) -> RawClient:
        return RawClient(self.ports[listener], **settings)

    def session(self, client_id: str) -> Any:
        return request(self.data / "admin.sock", f"/api/v1/sessions/{client_id}").json()


@contextlib.contextmanager
def serving(command: list[Any], port: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server, and wait until it listens on a port of 127.0.0.1."""
    with subprocess.Popen(command) as process:

        def listens() -> bool:
            assert process.poll() is None, f"{command[0]} has ended"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            wait_until(listens)
            yield process
        finally:
            process.kill()
