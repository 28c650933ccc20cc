"""Detect whether IPv6 is turned off, as it is in many containers and on hardened machines."""

import socket


def has_ipv6() -> bool:
    """Return whether this machine has the address ::1. `socket.has_ipv6` only says how Python was built."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
