"""Mail URLs as providers print them."""

import asyncio
import ssl

import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.handlers import Sink
from aiosmtpd.smtp import AuthResult

from highway.sinks.notify import services
from highway.sinks.sink import TargetError
from tests.harness.broker_process import free_port
from tests.harness.certificates import Authority
from tests.harness.timing import PATIENCE_S
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [pytest.mark.slow, IGNORE_PGPY]

ADDRESSES = "from=highway@plant.example&to=operator@plant.example"


def service(url):
    return services.Service(1, url, PATIENCE_S * 1000)


@pytest.mark.parametrize(
    ("url", "mode"),
    [
        ("mailtos://plant:word@smtp.example:465?", "ssl"),
        ("mailtos://plant:word@plant.example:465?smtp=smtp.example&", "ssl"),
        ("mailtos://plant:word@smtp.example:465?mode=starttls&", "starttls"),
        ("mailtos://plant:word@smtp.example:587?", "starttls"),
        ("mailtos://plant:465@smtp.example?", "starttls"),
        ("mailto://smtp.example:465?", "insecure"),
    ],
)
def test_port_465_implies_tls_unless_the_url_says_otherwise(url, mode):
    assert service(url + ADDRESSES)._load().secure_mode == mode


@pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")
def test_a_trusted_server_with_implicit_tls_gets_the_whole_password(tmp_path, monkeypatch, request):
    authority, port, passwords = Authority(tmp_path), free_port(), []
    monkeypatch.setattr(services, "_IMPLICIT_TLS_PORT", port)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(authority.server().both)

    def log_in(_server, _session, _envelope, _mechanism, login):
        passwords.append(login.password.decode())
        return AuthResult(success=True)

    def send(password):
        return asyncio.run(service(f"mailtos://plant:{password}@127.0.0.1:{port}?{ADDRESSES}").send(["alarm"]))

    options = {"authenticator": log_in, "auth_require_tls": False, "server_hostname": "localhost"}
    server = Controller(Sink(), "127.0.0.1", port, ssl_context=tls, ready_timeout=PATIENCE_S, **options)
    server.start()
    request.addfinalizer(server.stop)
    with pytest.raises(TargetError, match="certificate"):
        send("untrusted")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cafile))
    for password in "k7:Qm%402x", "k7%3AQm", ":a::b:":
        assert send(password) == ""
    assert passwords == ["k7:Qm@2x", "k7:Qm", ":a::b:"]
