"""A request that is answered before its body has been read: the sender gets the answer, and the log stays clean."""

import gzip
import http.client
import socket
import ssl
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.certificates import Authority
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

ADMIN, READER = "the-token-of-an-administrator", "the-token-of-a-wall-display"
MEGABYTE = bytes(1_000_000)
MEGABYTES = 20  # more than the socket buffers hold, so the sender can't finish unless the broker reads on
PUBLISH = "/api/v1/publish?topic=a"


@pytest.fixture(scope="module", params=["http", "https"])
def site(request, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("uploads"), free_port()
    for name, token in (("admin", ADMIN), ("reader", READER)):
        (folder / name).touch(0o600)
        (folder / name).write_text(token)
    section = {"port": port, "token": {"file": "admin"}, "read_token": {"file": "reader"}}
    trust = None
    if request.param == "https":
        authority = Authority(folder)
        certificate = authority.server()
        section["tls"] = {"certfile": certificate.certfile.name, "keyfile": certificate.keyfile.name}
        trust = ssl.create_default_context(cafile=authority.cafile)

    def connect():
        plain = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        return plain if trust is None else trust.wrap_socket(plain, server_hostname="localhost")

    with BrokerProcess(folder, http=section) as broker:
        yield SimpleNamespace(broker=broker, connect=connect)


def post(site, path, token, body, headers=()):
    """Send the whole body before reading the answer, as urllib and requests do. Return the answer and its text."""
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = site.connect()
        connection.request("POST", path, body, {"Authorization": f"Bearer {token}", **dict(headers)})
        answer = connection.getresponse()
        return answer, answer.read().decode()


def assert_clean_log(site):
    assert post(site, PUBLISH, ADMIN, b"1")[0].status == 204  # the earlier connections have been handled by now
    assert not site.broker.lines("Traceback")


BODIES = {
    "with a length": lambda: (MEGABYTE * MEGABYTES, {}),
    "chunked": lambda: (iter([MEGABYTE] * MEGABYTES), {}),
    "compressed": lambda: (gzip.compress(MEGABYTE * MEGABYTES, 0), {"Content-Encoding": "gzip"}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", BODIES)
@pytest.mark.parametrize(
    ("path", "token", "status"),
    [
        (PUBLISH, "wrong", 401),
        (PUBLISH, READER, 403),
        ("/api/v1/imports?log=a", ADMIN, 403),
        ("/api/v1/nothing", ADMIN, 404),
        ("/livez", "wrong", 405),
        (PUBLISH, ADMIN, 413),
        ("/api/v1/users", ADMIN, 409),
    ],
)
def test_the_sender_of_a_refused_upload_gets_the_answer(site, path, token, status, kind):
    answer, text = post(site, path, token, *BODIES[kind]())
    assert (answer.status, answer.will_close) == (status, True)
    assert f'"status": {status}' in text
    assert_clean_log(site)


@pytest.mark.parametrize(("token", "status"), [(ADMIN, 400), ("wrong", 401)])
def test_the_sender_of_a_body_that_cannot_be_decompressed_gets_the_answer(site, token, status):
    answer, _ = post(site, PUBLISH, token, bytes(500_000), {"Content-Encoding": "gzip"})
    assert answer.status == status
    assert_clean_log(site)


@pytest.mark.sampled
@pytest.mark.parametrize("path", [PUBLISH, "/api/v1/users"])
@pytest.mark.parametrize("token", [ADMIN, "wrong"])
def test_a_sender_that_leaves_during_its_upload_causes_no_traceback(site, path, token):
    head = f"POST {path} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\nContent-Length: 50000000\r\n\r\n"
    for sent_bytes in (0, 10, 256_000 - len(head), 300_000, 3_000_000) * 4:
        with site.connect() as connection:
            connection.sendall(head.encode() + bytes(sent_bytes))
    assert_clean_log(site)


def test_a_refused_sender_that_falls_silent_is_disconnected(site):
    with site.connect() as connection:
        connection.sendall(f"POST {PUBLISH} HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n".encode())
        with connection.makefile("rb") as answer:
            assert answer.read().startswith(b"HTTP/1.1 401")


def test_a_connection_stays_open_after_a_body_that_was_read(site):
    answer, _ = post(site, PUBLISH, ADMIN, bytes(500_000))
    assert (answer.status, answer.will_close) == (204, False)
