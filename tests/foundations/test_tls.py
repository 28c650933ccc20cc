"""The contexts of all TLS connections: what they accept and refuse, whatever the defaults of this Python are."""

import asyncio
import datetime as dt
import ipaddress
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
import trustme
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from highway.bridge.connection import ConnectionFailedError, connect
from highway.cli.clients.mqtt_client import CommandClient, ConnectOptions
from highway.cli.console.exits import CommandError
from highway.config import Source
from highway.config.forwarders.bridges import BridgeSection
from highway.config.tls.certificates import _shake_hands, make_context
from highway.errors import ConfigError
from highway.foundations.tls import client_context, probing_context, server_context
from highway.mqtt.connect import ConnectPacket
from highway.server.access.certificate_chains import chain_fault
from tests.harness.certificates import Authority, tls_section
from tests.harness.timing import PATIENCE_S

PEM = serialization.Encoding.PEM
HERE = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
REFUSAL = b"\x20\x03\x00\x87\x00"  # a CONNACK, which shows that the client has accepted the server
ACCEPTED = "not authorized"
RESET = object()  # in place of a context: a server without TLS that closes with unread bytes, as mosquitto does


def homemade(folder, common_name, *names, key=None, days=30):
    """Return a server's context and the cafile, without the extensions that mosquitto's manual doesn't ask for."""
    now, signer = dt.datetime.now(dt.UTC), ec.generate_private_key(ec.SECP256R1())
    key = key or ec.generate_private_key(ec.SECP256R1())
    issuer, subject = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, one)]) for one in ("ca", common_name))
    begin, end = now - dt.timedelta(days=9), now + dt.timedelta(days=days)
    authority = x509.CertificateBuilder(issuer, issuer, signer.public_key(), 1, begin, now + dt.timedelta(days=30))
    authority = authority.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=False)
    own = x509.CertificateBuilder(issuer, subject, key.public_key(), 2, begin, end)
    if names:
        own = own.add_extension(x509.SubjectAlternativeName(names), critical=False)
    private = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "ca.pem").write_bytes(authority.sign(signer, hashes.SHA256()).public_bytes(PEM))
    (folder / "own.pem").write_bytes(own.sign(signer, hashes.SHA256()).public_bytes(PEM) + private)
    context = server_context("DEFAULT:@SECLEVEL=0")
    context.load_cert_chain(folder / "own.pem")
    return context, str(folder / "ca.pem")


@contextmanager
def serving(context):
    """Yield the port of a broker that refuses one login. Without a context, it closes the connection at once."""

    def serve():
        with server.accept()[0] as plain, suppress(OSError):
            plain.settimeout(PATIENCE_S)
            if context in (None, RESET):
                plain.recv(10_000 if context is None else 1)
                return
            with context.wrap_socket(plain, server_side=True) as secure:
                secure.recv(1000)
                secure.sendall(REFUSAL)
                secure.recv(1000)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        server.settimeout(PATIENCE_S)
        served = thread.submit(serve)
        yield server.getsockname()[1]
        served.result()


def bridge_error(context, host, cafile, run=uvloop.run, **tls):
    with serving(context) as port, pytest.raises(ConnectionFailedError) as caught:  # noqa: PT012
        keys = {"addresses": [f"{host}:{port}"], "topics": ["a"], "tls": {"cafile": cafile, **tls}}
        run(connect(f"{host}:{port}", BridgeSection.model_validate(keys), ConnectPacket(5, "c")))
    return str(caught.value)


def asyncio_bridge_error(context, host, cafile):
    return bridge_error(context, host, cafile, asyncio.run)


def command_error(context, host, cafile):
    own = client_context(cafile, broker_host=host)
    wrap = own.wrap_socket
    with serving(context) as port, ExitStack() as sockets, pytest.raises(CommandError) as caught:  # noqa: PT012
        # paho leaves its socket open if the handshake fails.
        own.wrap_socket = lambda *given, **options: sockets.enter_context(wrap(*given, **options))
        CommandClient(ConnectOptions(host, port, None, None, None, own))
    return str(caught.value).lower()


CLIENTS = pytest.mark.parametrize("error_of", [bridge_error, asyncio_bridge_error, command_error])


@pytest.mark.slow
@CLIENTS
@pytest.mark.parametrize(
    ("host", "names", "expected"),
    [
        ("localhost", ["localhost"], ACCEPTED),
        ("127.0.0.1", ["127.0.0.1"], ACCEPTED),
        ("127.0.0.1", ["centre", x509.DNSName("127.0.0.1")], ACCEPTED),
        ("127.0.0.1", ["centre", x509.DNSName("centre"), HERE], ACCEPTED),
        ("localhost", ["centre"], "connect to a name that the certificate has"),
        ("localhost", ["localhost", x509.DNSName("centre")], "connect to a name that the certificate has"),
        ("127.0.0.1", ["127.0.0.2"], "connect to a name that the certificate has"),
        ("127.0.0.1", ["*.0.0.1"], "connect to a name that the certificate has"),
        ("127.0.0.1", ["127.0.0.1", x509.DNSName("centre")], "connect to a name that the certificate has"),
    ],
)
def test_a_homemade_certificate_is_accepted_only_for_its_names(tmp_path, error_of, host, names, expected):
    context, cafile = homemade(tmp_path, *names)
    assert expected in error_of(context, host, cafile)


@pytest.mark.slow
@CLIENTS
def test_each_failure_says_what_to_change(tmp_path, error_of):
    context, _ = homemade(tmp_path, "127.0.0.1")
    assert "name the authority of" in error_of(context, "127.0.0.1", str(Authority(tmp_path / "other").cafile))
    context, cafile = homemade(tmp_path, "127.0.0.1", days=-1)
    assert "has expired; check the clock" in error_of(context, "127.0.0.1", cafile)
    assert "is that a tls port?" in error_of(None, "127.0.0.1", cafile).lower()
    assert "is that a tls port?" in error_of(RESET, "127.0.0.1", cafile).lower()


def test_a_bridge_accepts_a_short_key_with_the_ciphers_that_its_error_names(tmp_path):
    context, cafile = homemade(tmp_path, "localhost", key=rsa.generate_private_key(65537, 1024))
    assert "`ciphers: DEFAULT:@SECLEVEL=0`" in bridge_error(context, "localhost", cafile)
    assert ACCEPTED in bridge_error(context, "localhost", cafile, ciphers="DEFAULT:@SECLEVEL=0")


def test_a_cafile_may_have_only_the_intermediate_authority(tmp_path):
    issuer = Authority(tmp_path / "issuer", Authority(tmp_path / "root"))
    context = make_context(tls_section(issuer.server().both))
    assert ACCEPTED in bridge_error(context, "localhost", str(issuer.cafile))


def ciphers_of(context):
    return {cipher["name"]: cipher for cipher in context.get_ciphers()}


@pytest.mark.parametrize("make", [server_context, client_context])
def test_the_ciphers_include_those_of_openssl_and_of_this_python(make):
    default = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    known = ciphers_of(default)
    default.set_ciphers("DEFAULT")
    usable = {name for name in known | ciphers_of(default) if "PSK" not in name and "SRP" not in name}
    assert usable <= ciphers_of(make()).keys()
    assert make().security_level == 2


def test_no_list_of_ciphers_turns_off_certificates_or_encryption():
    found = ciphers_of(client_context(ciphers="ALL:eNULL:aNULL:@SECLEVEL=0")).values()
    assert not [one for one in found if one["auth"] == "auth-null" or one["symmetric"] is None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ciphers", "of_device", "connects"),
    [
        (None, "AES128-SHA", True),
        ("ECDHE+AESGCM", "AES128-SHA", False),
        (None, "ECDHE-RSA-CAMELLIA128-SHA256", False),
        ("ALL", "ECDHE-RSA-CAMELLIA128-SHA256", True),
    ],
)
def test_ciphers_narrows_or_widens_the_list_of_a_listener(tmp_path, ciphers, of_device, connects):
    server = make_context(tls_section(Authority(tmp_path).server(key_type=trustme.KeyType.RSA).both, ciphers=ciphers))
    device = probing_context(only_tls_1_2=True)
    device.set_ciphers(of_device)
    if connects:
        assert _shake_hands(server, device).cipher()[0] == of_device
    else:
        with pytest.raises(ssl.SSLError, match="NO_SHARED_CIPHER"):
            _shake_hands(server, device)


def test_client_certificates_can_be_checked_again_with_a_rare_cipher(tmp_path):
    authority = Authority(tmp_path)
    tls = tls_section(authority.server().both, None, authority.cafile, ciphers="ECDHE+CAMELLIA")
    own = ssl.PEM_cert_to_DER_cert(authority.client("device").certfile.read_text())
    assert chain_fault(make_context(tls), [own]) == ""


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"ciphers": "TLS_AES_128_GCM_SHA256"}, "ciphers: 'TLS_AES_128_GCM_SHA256' selects no cipher of TLS 1.2"),
        ({"ciphers": ""}, "selects no cipher"),
        ({"ciphers": "a\0"}, "tls.ciphers: "),
        ({"ciphers": "AES128-SHA"}, "ciphers: none of them works with "),
        ({"chainfile": "ca.pem", "cafile": "ca.pem"}, "chainfile: can't be used with cafile"),
        ({"chainfile": "server.key"}, "server.key holds no certificate"),
    ],
)
def test_mistakes_in_ciphers_and_chainfile_are_reported(tmp_path, monkeypatch, keys, problem):
    monkeypatch.chdir(tmp_path)
    tls = {"certfile": Authority(tmp_path).server().both, **keys}
    with pytest.raises(ConfigError) as caught:
        Source(values={"listeners": {"secure": {"tls": tls}}}, environ={}).load()
    assert problem in str(caught.value)
