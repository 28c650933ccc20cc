import asyncio
import errno
import socket
import ssl

import pytest

from highway.foundations.socket_errors import cause_of
from tests.harness.broker_process import free_port


@pytest.mark.parametrize("addresses", [1, 2])
def test_a_closed_port_gives_connection_refused(monkeypatch, addresses):
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", free_port())) for _ in range(addresses)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    with pytest.raises(OSError, match="Errno") as raised:
        asyncio.run(asyncio.open_connection("localhost", 1))
    assert cause_of(raised.value) == "Connection refused"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (socket.gaierror(8, "unknown name"), "unknown name"),
        (ssl.SSLError(1, "wrong version"), "wrong version"),
        (OSError(errno.ENOENT, "missing", "ca.pem"), "missing: ca.pem"),
        (ConnectionError("the server has no TLS"), "the server has no TLS"),
    ],
)
def test_other_errors_keep_their_text(error, expected):
    assert cause_of(error) == expected
