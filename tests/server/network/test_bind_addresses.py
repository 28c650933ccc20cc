import asyncio
import errno
import socket

import pytest

from highway.server.network.bind_addresses import listen_on, required_addresses
from tests.harness.broker_process import free_port
from tests.harness.machine import needs_ipv6


def resolved(*hosts):
    return [result for host in hosts for result in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)]


@pytest.mark.parametrize("error", [errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT])
@pytest.mark.parametrize(
    ("of_machine", "of_name", "required"),
    [
        ("127.0.0.1", "::1 127.0.0.1 127.0.0.1", "127.0.0.1"),
        ("127.0.0.1", "::1", "::1"),
        ("127.0.0.1", "2001:db8::1 192.0.2.1 127.0.0.1", "192.0.2.1 127.0.0.1"),
        pytest.param("2001:db8::1 192.0.2.1", "2001:db8::1 192.0.2.1", "2001:db8::1 192.0.2.1", marks=needs_ipv6),
        pytest.param("::1 192.0.2.1", "2001:db8::1 192.0.2.1", "2001:db8::1 192.0.2.1", marks=needs_ipv6),
    ],
    ids=["localhost", "no other address", "late IPv4", "off for loopback alone", "late IPv6"],
)
def test_an_address_is_left_out_only_because_ipv6_is_off(monkeypatch, error, of_machine, of_name, required):
    def bind(_socket, address):
        if address[0] not in of_machine.split():
            raise OSError(error, "no such address")

    monkeypatch.setattr(socket.socket, "bind", bind)
    addresses = required_addresses(resolved(*of_name.split()))
    assert [address.socket_address[0] for address in addresses] == required.split()


@needs_ipv6
def test_no_socket_stays_open_if_one_address_is_in_use(monkeypatch):
    both = resolved("::1", "127.0.0.1")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: both)
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        with pytest.raises(OSError, match="already in use"):
            asyncio.run(listen_on("localhost", port, 1))
        socket.create_server(("::1", port), family=socket.AF_INET6).close()
