"""`http.tls`: the dashboard and the API over HTTPS, health checks without it, and renewed certificates."""

import http.client
import json
import re
import socket
import ssl
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest

from highway import Broker
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.harness.machine import needs_ipv6
from tests.harness.network_site import on_loopback, serving, steps_in
from tests.harness.timing import PATIENCE_S

TOKEN = "a-token-of-the-operator"
WITH_TOKEN = {"Authorization": f"Bearer {TOKEN}"}


class Site:
    """A broker process whose HTTP port has TLS and a token."""

    def __init__(self, folder):
        self.authority = Authority(folder)
        self.certificate = self.authority.server()
        self.trust = ssl.create_default_context(cafile=self.authority.cafile)
        self.port = free_port()
        (folder / "token").touch(0o600)
        (folder / "token").write_text(TOKEN)
        self.broker = BrokerProcess(folder)
        self.configure(self.certificate)

    def configure(self, certificate, **settings):
        section = {"port": self.port, "token": {"file": "token"}}
        if certificate is not None:
            section["tls"] = {"certfile": certificate.certfile.name, "keyfile": certificate.keyfile.name}
        self.broker.write_config({"http": section, **settings})

    def connect(self):
        return closing(http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE_S, context=self.trust))

    def status_of(self, path, headers=WITH_TOKEN):
        with self.connect() as connection:
            return status_of(connection, path, headers)

    def serves(self, certificate):
        served = ssl.get_server_certificate(("127.0.0.1", self.port), timeout=PATIENCE_S)
        return served == certificate.certfile.read_text()

    def reload(self):
        ran = highway("reload", "--data-dir", self.broker.data)
        return ran.code, ran.out.decode() + ran.err


def status_of(connection, path, headers):
    connection.request("GET", path, headers=headers)
    with connection.getresponse() as response:
        response.read()
        return response.status


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("https"))
    with site.broker:
        yield site
    assert site.broker.lines(f"Traceback|ERROR|{TOKEN}") == []


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "bind", "host"),
    [("broker.example", "0.0.0.0", "127.0.0.1"), pytest.param("2001:db8::1", "::", "::1", marks=needs_ipv6)],
)
def test_a_start_on_all_interfaces_prints_an_address_that_the_certificate_names(network, bind, host, tmp_path):
    printed = highway("config", "init", tmp_path, "--network", network, "--https").out.decode()
    environment = on_loopback()
    del environment["HIGHWAY__HTTP__BIND"]
    drop_in = tmp_path / "conf.d/network.yaml"
    drop_in.write_text(re.sub(r"  secure-ipv6:\n(    .*\n)+", "", drop_in.read_text()))  # it has a fixed port
    port = int(environment["HIGHWAY__HTTP__PORT"])
    with serving(steps_in(printed)[0].removeprefix("sudo "), tmp_path, environment):
        urls = re.findall(r"https://\S+", (tmp_path / "output").read_text())
        assert [(urlsplit(url).hostname, urlsplit(url).port) for url in urls] == [(bind, port), (host, port)]
        trust = ssl.create_default_context(cafile=tmp_path / "server.pem")
        with closing(http.client.HTTPSConnection(host, port, timeout=PATIENCE_S, context=trust)) as connection:
            assert status_of(connection, "/", {}) == 200


@pytest.mark.slow
def test_the_api_and_the_dashboard_are_served_over_https(running):
    assert running.broker.lines("on this machine, open") == []
    assert running.broker.lines(f"HTTP on https://127.0.0.1:{running.port}")
    assert running.status_of("/api/v1/status") == 200
    assert running.status_of("/api/v1/status", {}) == 401
    assert [running.status_of(path, {}) for path in ("/", "/dashboard/api.js", "/readyz")] == [200] * 3


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_health_checks_need_no_tls(running, path):
    assert request(running.port, path).status == 200
    with socket.create_connection(("127.0.0.1", running.port), PATIENCE_S) as balancer, balancer.makefile() as lines:
        balancer.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())  # as HAProxy asks
        assert lines.readline() == "HTTP/1.0 200 OK\n"


@pytest.mark.parametrize(
    ("path", "headers"),
    [
        ("/", {}),
        ("/dashboard/api.js", {}),
        ("/livez/../metrics", {}),
        ("/readyz", WITH_TOKEN),
        ("/api/v1/status", WITH_TOKEN),
        ("/api/v1/status", {**WITH_TOKEN, "X-Forwarded-Proto": "https"}),
        ("https://127.0.0.1/api/v1/status", WITH_TOKEN),
    ],
)
def test_other_requests_without_tls_are_told_to_use_https(running, path, headers):
    answer = request(running.port, path, headers=headers)
    assert answer.status == 400
    assert "use https://" in answer.json()["detail"]


def test_commands_use_the_socket_and_show_no_key(running):
    assert highway("status", "--data-dir", running.broker.data).code == 0
    shown = highway("config", "show", "-c", running.broker.config).out.decode()
    assert str(running.certificate.keyfile) in shown
    assert "PRIVATE KEY" not in shown


def test_a_failed_handshake_is_logged_but_not_a_port_check(running):
    mark = len(running.broker.stderr)
    socket.create_connection(("127.0.0.1", running.port)).close()
    stranger = http.client.HTTPSConnection("127.0.0.1", running.port, timeout=PATIENCE_S)
    with closing(stranger), pytest.raises(ssl.SSLCertVerificationError):
        stranger.connect()
    line = running.broker.wait_for_line("TLS handshake failed", since=mark)
    assert "at the HTTP port: the client doesn't trust the broker's certificate" in line
    assert "127.0.0.1:" in line


@pytest.mark.slow
def test_a_reload_applies_a_renewed_certificate_and_keeps_open_connections(site):
    with site.broker, site.connect() as earlier:
        assert status_of(earlier, "/livez", {}) == 200
        site.certificate.write(site.authority.issue())
        code, said = site.reload()
        assert (code, "http.tls: the certificate has changed" in said, "restart" in said) == (0, True, False)
        assert site.serves(site.certificate)
        assert status_of(earlier, "/livez", {}) == 200

        other = site.authority.server("other")
        site.configure(other)
        code, said = site.reload()
        assert (code, "http.tls.certfile" in said, "restart" in said) == (0, True, False)
        assert site.serves(other)

        other.keyfile.write_bytes(site.certificate.keyfile.read_bytes())
        code, said = site.reload()
        assert (code, "http.tls.keyfile" in said, "is not the key of the certificate" in said) == (2, True, True)
        assert site.serves(other)


@pytest.mark.slow
def test_watched_files_include_the_certificate(site):
    site.configure(site.certificate, reload={"watch": "100ms"})
    with site.broker:
        site.certificate.write(site.authority.issue())
        site.broker.wait_for_line("reload: http.tls: the certificate has changed")
        assert site.serves(site.certificate)


@pytest.mark.slow
def test_removing_tls_waits_for_a_restart_even_if_its_files_are_gone(site):
    with site.broker:
        site.configure(None)
        site.certificate.keyfile.unlink()
        code, said = site.reload()
        assert (code, "http.tls: removed: needs a restart" in said) == (0, True)
        assert site.status_of("/api/v1/status") == 200
        assert request(site.port, "/api/v1/status", headers=WITH_TOKEN).status == 400


@pytest.mark.slow
def test_adding_tls_waits_for_a_restart(site):
    site.configure(None)
    with site.broker:
        site.configure(site.certificate)
        code, said = site.reload()
        assert (code, "http.tls: added: needs a restart" in said) == (0, True)
        assert request(site.port, "/api/v1/status", headers=WITH_TOKEN).status == 200


@pytest.mark.slow
def test_the_end_of_the_certificate_is_announced_until_it_is_renewed(site):
    ending = site.authority.ending(days=1)
    site.configure(ending)
    assert "http.tls.certfile: the certificate expires on" in highway("config", "check", site.broker.config).err
    with site.broker:
        assert "certificate of the HTTP port expires on" in json.dumps(ask(site.broker, "status")["attention"])
        assert b'"http.tls.certfile"' in request(site.broker.data / "admin.sock", "/metrics").body
        ending.write(site.authority.issue())
        assert site.reload()[0] == 0
        assert "HTTP port" not in json.dumps(ask(site.broker, "status")["attention"])


def test_a_key_in_place_of_its_path_is_refused_and_not_shown(site):
    key = site.certificate.keyfile.read_text()
    site.broker.write_config({"http": {"tls": {"certfile": "server.pem", "keyfile": key}}})
    ran = highway("config", "check", site.broker.config)
    assert (ran.code, "http.tls.keyfile: the path of a file is expected" in ran.err) == (2, True)
    assert key.splitlines()[1] not in ran.err


def embedded(site):
    """Return a broker in this process, without a token."""
    return Broker({"http": {"port": site.port, "tls": {"certfile": str(site.certificate.both)}}})


@pytest.mark.slow
def test_without_a_token_only_the_https_origin_of_the_port_has_access(site):
    with embedded(site) as broker:
        assert broker.http_url == f"https://127.0.0.1:{site.port}"
        assert site.status_of("/api/v1/status", {"Origin": broker.http_url}) == 200
        assert site.status_of("/api/v1/status", {"Origin": f"http://127.0.0.1:{site.port}"}) == 403


@pytest.mark.slow
@pytest.mark.parametrize("start", [b"", b"\x16\x03\x01"])
def test_silent_connections_give_way_to_new_ones(site, monkeypatch, start):
    monkeypatch.setattr("highway.server.network.limits.MAX_HTTP_CONNECTIONS", 2)
    monkeypatch.setattr("highway.server.http.tls.HANDSHAKE_S", 10 * PATIENCE_S)
    with embedded(site), ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", site.port), PATIENCE_S)) for _ in "12"]
        for one in silent:
            one.sendall(start)
        assert site.status_of("/livez") == 200
        assert is_closed(silent[0])


@pytest.mark.slow
@pytest.mark.parametrize("start", [b"", b"\x16\x03\x01"])
def test_silent_connections_time_out(site, monkeypatch, start):
    monkeypatch.setattr("highway.server.http.tls.HANDSHAKE_S", 0.05)
    with embedded(site), socket.create_connection(("127.0.0.1", site.port), PATIENCE_S) as silent:
        silent.sendall(start)
        assert is_closed(silent)


def test_an_evicted_connection_ends_without_waiting_for_its_peer(site, monkeypatch):
    monkeypatch.setattr("highway.server.network.limits.MAX_HTTP_CONNECTIONS", 1)
    with embedded(site), site.connect() as first:
        assert status_of(first, "/livez", {}) == 200
        assert site.status_of("/livez") == 200
        with socket.socket(fileno=socket.dup(first.sock.fileno())) as below_tls:
            below_tls.settimeout(PATIENCE_S)
            assert is_closed(below_tls)  # an orderly close would send an alert first


def is_closed(connection):
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True
