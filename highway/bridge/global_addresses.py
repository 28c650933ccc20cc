"""Decide whether a bridge's address leads to the same broker from every site.

A name alone doesn't show that, because each site's DNS may resolve it to the site's own broker. Nor does a certificate:
a company's CA, or a copy of one key, can serve that name at all sites. The IP address alone doesn't show it either,
because a cloud has many. So TLS must verify a domain name, and the connection must lead to the internet.
"""

from ipaddress import ip_address, ip_network

from highway.config.files.units import parse_address
from highway.config.forwarders.bridges import BridgeSection

from .connection import BridgeConnection

# A site's own machines may have public addresses, which is usual with IPv6. By IP version: the prefix that they share.
_SITE_PREFIX_BITS = {4: 16, 6: 48}


def is_global_address(address: str, section: BridgeSection, connection: BridgeConnection) -> bool:
    """Return whether `connection` shows that `address` (HOST:PORT) means the same everywhere. In doubt, return False."""
    if section.tls is None or section.proxy is not None:  # a proxy doesn't reveal the broker's IP address
        return False
    host, _ = parse_address(address)
    rest, _, top_level = host.rstrip(".").rpartition(".")
    near, far = connection.stream.get_extra_info("sockname"), connection.stream.get_extra_info("peername")
    if not (rest and top_level.isalpha() and near and far):
        return False
    local, remote = ip_address(near[0]), ip_address(far[0])
    return remote.is_global and remote not in ip_network((local.packed, _SITE_PREFIX_BITS[local.version]), strict=False)
