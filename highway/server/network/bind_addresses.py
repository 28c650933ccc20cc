"""Turn the `bind` of a listener or of the HTTP port into listening sockets, one for each address of the name."""

import asyncio
import errno
import socket
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any, NamedTuple

from highway.foundations.ipv6 import has_ipv6


class BindAddress(NamedTuple):
    """One result of resolving a `bind`."""

    family: socket.AddressFamily
    socket_address: tuple[Any, ...]

    def bind_error(self) -> int | None:
        """Try to bind the address, and return the error number if that fails."""
        try:
            with socket.socket(self.family) as probe:
                probe.bind(self.socket_address)
        except OSError as error:
            return error.errno
        return None


def required_addresses(resolved: Iterable[tuple[Any, ...]]) -> list[BindAddress]:
    """Return the results of `getaddrinfo` that the broker has to listen on.

    /etc/hosts lists ::1 for localhost even if IPv6 is turned off, so such addresses are left out. If the name has no
    other address, they stay, and the caller reports why they fail.
    """
    addresses = dict.fromkeys(BindAddress(family, address) for family, _, _, _, address in resolved)
    usable = [address for address in addresses if not _is_turned_off(address)]
    return usable or list(addresses)


def _is_turned_off(address: BindAddress) -> bool:
    if address.family != socket.AF_INET6 or has_ipv6():
        return False
    # Another interface may have IPv6 although loopback doesn't.
    return address.bind_error() in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


async def listen_on(bind: str, port: int, backlog: int) -> list[socket.socket]:
    """Return a non-blocking listening socket for each required address. Raises OSError, and then leaves none open."""
    loop = asyncio.get_running_loop()
    resolved = await loop.getaddrinfo(bind, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    sockets = []
    with ExitStack() as on_error:
        for family, (host, _, *flow_and_scope) in required_addresses(resolved):
            # This sets SO_REUSEADDR, and IPV6_V6ONLY so that `::` leaves the IPv4 port free.
            opened = socket.create_server((host, port, *flow_and_scope), family=family, backlog=backlog)
            on_error.enter_context(opened)
            opened.setblocking(False)
            sockets.append(opened)
            # With port 0 the system chooses one, and all addresses of the name have to share it.
            port = opened.getsockname()[1]
        on_error.pop_all()
    return sockets
