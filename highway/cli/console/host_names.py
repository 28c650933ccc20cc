"""Host names and IP addresses as arguments."""

import ipaddress
import re

_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
_MAX_HOST_NAME = 253


def parse_host(text: str) -> str:
    """Return a host name or IP address in the form that a certificate needs. Raises ValueError with advice."""
    address = address_of(text.removeprefix("[").removesuffix("]"))
    if address is not None:
        if address.is_unspecified:
            raise ValueError(f"devices can't connect to {text}; give this machine's host name or address")
        return str(address)
    # IDNA 2003 and 2008 encode some names differently, and only the DNS zone knows which applies.
    if not text.isascii():
        raise ValueError(f"{text!r} isn't ASCII; write an international name in its Punycode form (xn--...)")
    name = text.lower().removesuffix(".")
    labels = name.split(".")
    if len(name) > _MAX_HOST_NAME or labels[-1].isdigit() or not all(map(_LABEL.fullmatch, labels)):
        advice = "write it like broker.example or 192.0.2.10, without a scheme, port, mask or wildcard"
        raise ValueError(f"{text[:80]!r} is not a host name or an IP address; {advice}")
    return name


def address_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that `host` spells, or None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
