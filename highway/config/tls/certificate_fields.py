"""Reads the subject and validity period of certificates, for expiry warnings only.

The ssl module exposes these fields only for CAs or after a handshake. `cryptography` is stricter than OpenSSL, so it
may refuse a certificate that works. No trust decision depends on this module.
"""

import re
import warnings
from typing import NamedTuple

lazy from cryptography import x509

_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


class Certificate(NamedTuple):
    """The certificate fields that an expiry warning needs."""

    subject: str  # the attribute values, such as "Example Ltd, Plant CA"
    begin: float  # start of the validity period as Unix time
    end: float  # expiry date as Unix time


def read_certificates(pem: bytes) -> tuple[Certificate | None, ...]:
    """Return the certificates in a PEM file's content, with None for each malformed one."""
    # The library warns of flaws that the operator can't fix, such as the serial number 0 of some public CAs.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        return tuple(_certificate(block) for block in _BLOCK.findall(pem))


def _certificate(block: bytes) -> Certificate | None:
    try:
        parsed = x509.load_pem_x509_certificate(block)
        begin = parsed.not_valid_before_utc.timestamp()
        end = parsed.not_valid_after_utc.timestamp()
    except ValueError, x509.InvalidVersion:
        return None
    try:
        subject = ", ".join(str(attribute.value) for attribute in parsed.subject)
    except ValueError, TypeError, KeyError:  # for example, old tools wrote names in Latin-1
        subject = f"serial number {parsed.serial_number:X}"
    return Certificate(subject, begin, end)
