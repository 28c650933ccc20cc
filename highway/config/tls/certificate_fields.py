"""Parses the subject and validity period of certificates (RFC 5280, 4.1), for expiry warnings only.

The ssl module exposes these fields only for CAs or after a handshake, and the `cryptography` library would use 7 MiB of
memory on every gateway with TLS. No trust decision depends on this module.
"""

import base64
import datetime as dt
import re
from contextlib import suppress
from typing import NamedTuple

_BLOCK = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
# Tag bytes in the DER encoding.
_VERSION, _UTC_TIME, _BMP_STRING = 0xA0, 0x17, 0x1E
_LONG_LENGTH = 0x80  # if this bit of a DER length is set, the other bits give the number of length bytes that follow


class Certificate(NamedTuple):
    """The certificate fields that an expiry warning needs."""

    subject: str  # the attribute values, such as "Example Ltd, Plant CA"
    begin: float  # start of the validity period as Unix time
    end: float  # expiry date as Unix time


class _Element(NamedTuple):
    tag: int
    content: bytes


def read_certificates(pem: bytes) -> tuple[Certificate, ...]:
    """Return the certificates in a PEM file's content, skipping damaged ones."""
    found = []
    for block in _BLOCK.findall(pem):
        with suppress(ValueError, IndexError):
            found.append(_certificate(base64.b64decode(block)))
    return tuple(found)


def _certificate(der: bytes) -> Certificate:
    whole = _elements(der)[0]
    signed_part = _elements(whole.content)[0]
    # Drop the version field, which X.509 v1 omits, so that the other fields have fixed positions.
    fields = [field for field in _elements(signed_part.content) if field.tag != _VERSION]
    _serial_number, _algorithm, _issuer, validity, subject = fields[:5]
    begin, end = _elements(validity.content)
    attributes = [attribute for part in _elements(subject.content) for attribute in _elements(part.content)]
    values = [_elements(attribute.content)[1] for attribute in attributes]
    texts = [value.content.decode("utf-16-be" if value.tag == _BMP_STRING else "utf-8", "replace") for value in values]
    return Certificate(", ".join(texts), _seconds(begin), _seconds(end))


def _seconds(time: _Element) -> float:
    text = time.content.decode()
    if time.tag == _UTC_TIME:  # UTCTime has a two-digit year, which covers 1950 to 2049
        text = ("20" if text < "50" else "19") + text
    return dt.datetime.strptime(text, "%Y%m%d%H%M%S%z").timestamp()


def _elements(data: bytes) -> list[_Element]:
    """Parse consecutive DER elements, each encoded as a tag, a length and the content."""
    found, position = [], 0
    while position < len(data):
        tag, length = data[position : position + 2]
        position += 2
        if length & _LONG_LENGTH:
            size = length - _LONG_LENGTH
            length = int.from_bytes(data[position : position + size], "big")
            position += size
        found.append(_Element(tag, data[position : position + length]))
        position += length
    return found
