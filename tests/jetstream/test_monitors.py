"""A node reaches the monitors of its NATS servers as it reaches the servers: directly, and with the current TLS files."""

import asyncio
import signal
from functools import partial
from pathlib import Path

import pytest

from highway.jetstream.access import Access
from highway.jetstream.servers import Servers
from tests.harness.broker_process import free_port, wait_until
from tests.harness.certificates import Authority
from tests.jetstream.server import NatsServer


class TlsServer(NatsServer):
    """A server whose monitor has TLS too."""

    def __init__(self, certificate):
        self.certificate = certificate
        super().__init__(settings=f'tls {{ cert_file: "{certificate.certfile}", key_file: "{certificate.keyfile}" }}')

    @property
    def monitor(self):
        return super().monitor.replace("http:", "https:")

    def configuration(self):
        return super().configuration().replace("http:", "https:")


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "old")


@pytest.fixture
def tls_server(authority):
    server = TlsServer(authority.server())
    yield server
    server.end()


def is_up(servers):
    asyncio.run(servers.ask())
    return all(servers.up.values())


def test_proxy_variables_are_ignored(server, tls_server, authority, monkeypatch):
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    for name in ("http_proxy", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    assert is_up(Servers([server.monitor, tls_server.monitor], Access(cafile=str(authority.cafile))))


@pytest.mark.parametrize("is_of_system", [False, True])
def test_an_added_ca_is_trusted_and_a_removed_one_is_not(tls_server, authority, tmp_path, monkeypatch, is_of_system):
    cafile, new = authority.cafile, Authority(tmp_path / "new")
    if is_of_system:
        monkeypatch.setenv("SSL_CERT_FILE", str(cafile))
    servers = Servers([tls_server.monitor], Access(cafile=None if is_of_system else str(cafile)))
    assert is_up(servers)

    old_pem = cafile.read_bytes()
    tls_server.certificate.write(new.issue())
    tls_server.send_signal(signal.SIGHUP)
    wait_until(lambda: not is_up(servers))
    cafile.write_bytes(old_pem + new.cafile.read_bytes())
    assert is_up(servers)
    cafile.write_bytes(old_pem)
    assert not is_up(servers)


@pytest.mark.parametrize("damage", [partial(Path.write_text, data="-----BEGIN"), Path.unlink], ids=["cut", "gone"])
def test_an_unusable_file_is_reported_once_and_the_last_one_stays_in_use(tls_server, authority, caplog, damage):
    servers = Servers([tls_server.monitor], Access(cafile=str(authority.cafile)))
    damage(authority.cafile)
    assert is_up(servers)
    assert is_up(servers)
    (warning,) = caplog.messages
    assert f"storage.cafile: {authority.cafile} can't be used" in warning
