"""Each login and each reload checks a client's certificate as a full handshake would now."""

import datetime as dt
import socket
import ssl
import time
from contextlib import suppress

import pytest

from highway.config.tls.certificates import make_context
from highway.server.access import client_certificates
from highway.server.access.certificate_chains import chain_fault
from highway.server.access.client_certificates import ClientCertificates, load_trust
from tests.harness import packets
from tests.harness.access import SiteBroker, return_code
from tests.harness.broker_process import PATIENCE_S
from tests.harness.certificates import Authority, tls_section
from tests.harness.raw_client import RawClient
from tests.harness.web_socket import WebSocket

pytestmark = pytest.mark.slow

VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]
DAY_S = 86_400


@pytest.fixture
def root(tmp_path):
    return Authority(tmp_path / "root")


def showing(certificate, version=ssl.TLSVersion.TLSv1_3):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
    if certificate is not None:
        context.load_cert_chain(certificate.both)
    return context


def log_in(broker, context, client_id, listener="local", ticket=None):
    """Return a client and the code of its CONNACK."""
    below = socket.create_connection(("127.0.0.1", broker.ports[listener]))
    client = RawClient(context.wrap_socket(below, session=ticket))
    assert client.socket.session_reused == (ticket is not None)
    if listener == "web":
        client.socket = WebSocket(client.socket)
    return client, return_code(client, client_id)


def shake_hands(server_context, client_context, session=None):
    """Return both sides after a handshake in memory."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context.wrap_bio(up, down, server_side=True)
    client = client_context.wrap_bio(down, up, session=session)
    for step in (client.do_handshake, server.do_handshake) * 3 + (client.read,):
        try:
            step()
        except ssl.SSLWantReadError:
            continue
    return server, client


@pytest.mark.parametrize("key", ["crlfile", "cafile"])
def test_a_reload_disconnects_the_clients_of_an_authority_that_is_no_longer_trusted(tmp_path, root, key):
    good, stolen = (
        Authority(tmp_path / "good", root),
        Authority(tmp_path / "stolen", root if key == "crlfile" else None),
    )
    files = {"cafile": [root.cafile, stolen.cafile], "crlfile": [good.revoke(), stolen.revoke()]}
    for name, (first, second) in files.items():
        (tmp_path / name).write_bytes(first.read_bytes() + second.read_bytes())
    tls = {"certfile": str(root.server().both), "cafile": "cafile", "crlfile": "crlfile"}
    honest, forged = showing(good.client("honest")), showing(stolen.client("forged"))
    with SiteBroker(tmp_path, {"local": {"tls": tls}, "web": {"tls": tls, "websocket": "any"}}) as broker:
        staying = [log_in(broker, honest, "full")[0]]
        staying.append(log_in(broker, honest, "resumed", ticket=staying[0].socket.session)[0])
        without, _ = log_in(broker, showing(None), "without")
        ending = [log_in(broker, forged, f"forged at {listener}", listener)[0] for listener in ("local", "web")]
        silent = broker.dial(tls=forged)
        for client in ending:
            client.ping()
        (tmp_path / key).write_bytes(files[key][0].read_bytes())
        assert "connections end" in broker.reload()
        for client in ending:
            client.expect_closed()
        assert return_code(silent) in (5, None)
        without.ping()
        broker.reload(listeners={"local": {"tls": tls | {"require_certificate": True}}})
        without.expect_closed()
        for client in staying:
            client.ping()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("what", ["certificate", "issuer", "list", "nothing"])
def test_a_resumed_session_is_checked_again_exactly_when_a_date_has_passed(tmp_path, root, monkeypatch, what, version):
    days = dict.fromkeys(["certificate", "issuer", "list"], 30) | {what: 1}
    issuer = Authority(tmp_path / "issuer", root)
    issuer.end_in(days["issuer"] * DAY_S, root)
    trust = load_trust(
        tls_section(root.server().both, None, root.cafile, crlfile=str(issuer.revoke(days=days["list"])))
    )
    certificates, context = ClientCertificates(), showing(issuer.ending(days["certificate"]), version)
    certificates.trusts = {"tls": trust}
    full, client = shake_hands(trust.context, context)
    certificates.note_handshake(full)
    resumed, _ = shake_hands(trust.context, context, client.session)
    assert resumed.session_reused
    checked = []
    monkeypatch.setattr(client_certificates, "chain_fault", lambda *asked: checked.append(chain_fault(*asked)) or "")
    certificates.fault_at_login("tls", resumed, 0)
    assert checked == []
    later = time.time() + 2 * DAY_S  # OpenSSL has the real time, at which the chain is valid
    monkeypatch.setattr(time, "time", lambda: later)
    certificates.fault_at_login("tls", resumed, 0)
    assert checked == ([] if what == "nothing" else [""])
    assert (certificates.chain_to_verify_at_reload("tls", full, trust) is None) == (what == "nothing")


@pytest.mark.parametrize("keys", [{}, {"login": "password", "require_certificate": True}])
def test_a_certificate_that_has_expired_ends_its_connection_and_resumes_no_session(tmp_path, root, keys):
    tls = {"certfile": str(root.server().both), "cafile": str(root.cafile), **keys}
    with SiteBroker(tmp_path, {"local": {"tls": tls}}) as broker:
        lasting, _ = log_in(broker, showing(root.client("lasting")), "lasting")
        for lasts_s in (2, 8, 30):  # a busy machine may need longer for the login
            end = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=lasts_s)
            context = showing(root.server("device", common_name="device", not_after=end))
            device, code = log_in(broker, context, "device")
            if code == 0:
                break
        ticket = device.socket.session
        time.sleep(max(0, end.timestamp() + 0.1 - time.time()))
        device.expect_closed()
        broker.wait_for_line("closed: the certificate has expired")
        assert log_in(broker, context, "again", ticket=ticket)[1] == 5
        broker.wait_for_line("refused: the client's certificate is invalid: certificate has expired")
        lasting.ping()


@pytest.mark.parametrize("asks_for_certificate", [False, True])
def test_a_damaged_record_behind_connect_is_no_internal_error(tmp_path, root, asks_for_certificate):
    tls = {"certfile": str(root.server().both)} | ({"cafile": str(root.cafile)} if asks_for_certificate else {})
    context = showing(root.client("device"), ssl.TLSVersion.TLSv1_2)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing)
    with SiteBroker(tmp_path, {"local": {"tls": tls}}) as broker:
        with socket.create_connection(("127.0.0.1", broker.ports["local"]), PATIENCE_S) as below:
            while True:
                with suppress(ssl.SSLWantReadError):
                    client.do_handshake()
                    break
                below.sendall(outgoing.read())
                incoming.write(below.recv(65_536))
            client.write(packets.connect("device"))
            below.sendall(outgoing.read() + b"\x17\x03\x03\x00\x20" + bytes(32))
            with suppress(ConnectionResetError):
                while below.recv(65_536):
                    pass
        assert log_in(broker, context, "device")[1] == 0
    assert not broker.lines("internal error")
    assert bool(broker.lines("refused: the TLS connection has failed")) == asks_for_certificate


@pytest.mark.parametrize("version", VERSIONS)
def test_a_client_without_a_certificate_keeps_its_message_if_an_invalid_record_follows(tmp_path, root, version):
    with SiteBroker(tmp_path, {"local": {"tls": {"certfile": str(root.server().both)}}}) as broker:
        reader, _ = log_in(broker, showing(None), "reader")
        reader.subscribe(("t", 0))
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        sensor = showing(None, version).wrap_bio(down, up)
        with socket.create_connection(("127.0.0.1", broker.ports["local"])) as below:
            while True:
                try:
                    sensor.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    below.sendall(up.read())
                    down.write(below.recv(65_536))
            sensor.write(packets.connect("sensor") + packets.publish("t", b"21.5"))
            below.sendall(up.read() + bytes.fromhex("15 0303 0002 0100"))  # close_notify, but not encrypted
            assert reader.message().payload == b"21.5"


def test_the_check_says_what_a_handshake_says(tmp_path, root):
    issuer, ended = Authority(tmp_path / "issuer", root), Authority(tmp_path / "ended", root)
    unlisted, late = Authority(tmp_path / "unlisted", root), Authority(tmp_path / "late", root)
    ended.end_in(-60, root)
    revoked = issuer.client("stolen")
    lists = [issuer.revoke(revoked), ended.revoke(), late.revoke(days=-1)]
    (tmp_path / "lists").write_bytes(b"".join(path.read_bytes() for path in lists))
    context = make_context(tls_section(root.server().both, None, root.cafile, crlfile=str(tmp_path / "lists")))
    others = [one.client("device") for one in (issuer, ended, unlisted, late, Authority(tmp_path / "foreign"))]
    faults = []
    for certificate in (*others, revoked, issuer.expired(), issuer.early()):
        blocks = certificate.certfile.read_text().split(ssl.PEM_FOOTER)[:-1]
        faults.append(chain_fault(context, [ssl.PEM_cert_to_DER_cert(one.strip() + ssl.PEM_FOOTER) for one in blocks]))
        if faults[-1]:
            with pytest.raises(ssl.SSLCertVerificationError, match=faults[-1]):
                shake_hands(context, showing(certificate))
    assert [bool(fault) for fault in faults] == [False] + [True] * 7
