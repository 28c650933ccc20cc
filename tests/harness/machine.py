"""Marks for tests that need more than an ordinary user with IPv4 loopback. `make test` leaves these tests out."""

import os
import sys

import pytest

from highway.foundations.ipv6 import has_ipv6

needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
needs_root = pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="needs root on Linux")
