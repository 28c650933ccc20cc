"""Finds the address of a client that connects through a proxy: in a PROXY header, or in `X-Forwarded-For`.

A PROXY header (doc/proxy-protocol.txt of HAProxy) comes before all other bytes, including those of TLS:

    version 1   PROXY TCP4|TCP6 <source> <destination> <source port> <destination port> CRLF, or PROXY UNKNOWN ... CRLF
    version 2   signature 12 B, version and command u8, family and transport u8, length of the rest u16,
                source, destination, source port u16, destination port u16, further fields that are skipped
"""

import re
import struct
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from highway.errors import HighwayError

type Address = tuple[str, int]  # IP address and port

_V1_START = b"PROXY "
_V1_MAX_BYTES = 107
_V1_TCP = re.compile(rb"PROXY TCP([46]) ([0-9a-fA-F:.]+) ([0-9a-fA-F:.]+) (0|[1-9]\d{0,4}) (0|[1-9]\d{0,4})")
_V2_START = b"\r\n\r\n\0\r\nQUIT\n"
_V2_HEAD = struct.Struct(">12xBBH")
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_TCP = {0x11: struct.Struct(">4s4xH2x"), 0x21: struct.Struct(">16s16xH2x")}  # source and its port, by family
_V2_OTHER = (0x00, 0x12, 0x22, 0x31, 0x32)  # unspecified, UDP, Unix sockets
# Large enough for a version 2 header whose extra fields contain a client certificate.
MAX_HEADER_BYTES = 16 * 1024
_MAX_PORT = 65_535

# Some proxies, such as Azure's, append the port to an address in `X-Forwarded-For`.
_WITH_PORT = re.compile(r"\[(.+)\](?::[0-9]+)?|([^:]+):[0-9]+")


class ProxyHeaderError(HighwayError):
    """A proxy sent no header, or an invalid one."""


class ProxyHeader(NamedTuple):
    """A complete PROXY header."""

    length: int
    client: Address | None  # None if the proxy doesn't name one, as in a health check


def parse_header(data: bytes) -> ProxyHeader | None:
    """Return the header at the start of `data`, or None if it is still incomplete. Raises ProxyHeaderError."""
    if data.startswith(_V1_START):
        return _parse_text(data)
    if data.startswith(_V2_START):
        return _parse_binary(data)
    if _V1_START.startswith(data) or _V2_START.startswith(data):
        return None
    raise ProxyHeaderError("no PROXY header; turn it on in the proxy (HAProxy: send-proxy-v2)")


def _parse_text(data: bytes) -> ProxyHeader | None:
    line, end, _ = data[:_V1_MAX_BYTES].partition(b"\r\n")
    if not end:
        if len(data) >= _V1_MAX_BYTES:
            raise ProxyHeaderError(f"the PROXY header is longer than {_V1_MAX_BYTES} bytes")
        return None
    length = len(line) + len(end)
    if line.split(b" ")[1] == b"UNKNOWN":
        return ProxyHeader(length, None)
    match = _V1_TCP.fullmatch(line)
    if match is None or max(int(match[4]), int(match[5])) > _MAX_PORT:
        raise ProxyHeaderError("the PROXY header is invalid")
    kind = IPv4Address if match[1] == b"4" else IPv6Address
    try:
        source, _destination = kind(match[2].decode()), kind(match[3].decode())
    except ValueError as error:
        raise ProxyHeaderError("the PROXY header has an invalid address") from error
    return ProxyHeader(length, (_plain(source), int(match[4])))


def _parse_binary(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_HEAD.size:
        return None
    command, family, rest_bytes = _V2_HEAD.unpack_from(data)
    length = _V2_HEAD.size + rest_bytes
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise ProxyHeaderError(f"the PROXY header has the unknown version or command 0x{command:02X}")
    if length > MAX_HEADER_BYTES:
        raise ProxyHeaderError(f"the PROXY header is longer than {MAX_HEADER_BYTES} bytes")
    if len(data) < length:
        return None
    if command == _V2_LOCAL or family in _V2_OTHER:
        return ProxyHeader(length, None)
    addresses = _V2_TCP.get(family)
    if addresses is None or rest_bytes < addresses.size:
        raise ProxyHeaderError("the PROXY header has an invalid address")
    source, port = addresses.unpack_from(data, _V2_HEAD.size)
    return ProxyHeader(length, (_plain(ip_address(source)), port))


def _plain(address: IPv4Address | IPv6Address) -> str:
    """Return an address as text, without a zone, and with ::ffff:192.0.2.1 converted to 192.0.2.1.

    Such IPv4-mapped addresses come from a proxy that uses one socket for both IPv4 and IPv6.
    """
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return str(mapped or address).partition("%")[0]


def forwarded_client(values: Iterable[str], is_trusted: Callable[[str], bool]) -> Address | None:
    """Return the client that the `X-Forwarded-For` headers name, with port 0; None without any.

    Each proxy appends the address of its peer, so the client is the last address that isn't a trusted proxy. The client
    may have forged all earlier addresses. Raises ProxyHeaderError.
    """
    client = None
    for entry in reversed([entry.strip() for value in values for entry in value.split(",")]):
        match = _WITH_PORT.fullmatch(entry)
        try:
            host = _plain(ip_address(entry if match is None else match[1] or match[2]))
        except ValueError as error:
            raise ProxyHeaderError("X-Forwarded-For has an invalid address") from error
        client = host, 0
        if not is_trusted(host):
            break
    return client
