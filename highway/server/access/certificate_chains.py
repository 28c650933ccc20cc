"""Verify a client's certificate chain with OpenSSL, as a full handshake would, but without involving the client.

The ssl module verifies certificates only during a handshake. In TLS 1.2, the client sends its chain unencrypted, and
the server verifies the chain before the client proves that it has the private key. Simulating the start of a handshake
in memory is therefore enough. A separate check of dates, chains and CRLs could disagree with OpenSSL.
"""

import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from highway.foundations.tls import probing_context

# From RFC 5246: the type and version of a TLS 1.2 handshake record and the maximum record size (6.2.1), and the type of
# the Certificate message (7.4).
_HANDSHAKE_RECORD = b"\x16\x03\x03"
_RECORD_BYTES = 16 * 1024
_CERTIFICATE = b"\x0b"


def chain_fault(context: ssl.SSLContext, chain: Iterable[bytes]) -> str:
    """Return why a server with `context` would reject a certificate chain, or "" if the chain is valid.

    `chain` holds DER certificates, starting with the client's own. The check takes about as long as a handshake, and
    may run in any thread.
    """
    incoming = ssl.MemoryBIO()
    server = context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True)
    incoming.write(_client_hello())
    message = _CERTIFICATE + _with_length(_with_length(b"".join(map(_with_length, chain))))
    for start in range(0, len(message), _RECORD_BYTES):
        incoming.write(_HANDSHAKE_RECORD + _with_length(message[start : start + _RECORD_BYTES], size=2))
    try:
        with suppress(ssl.SSLWantReadError):  # OpenSSL has accepted the chain, and waits for the next handshake message
            server.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except ssl.SSLError as error:
        return f"it can't be checked: {error.reason or error}"
    return ""


def _with_length(data: bytes, size: int = 3) -> bytes:
    return len(data).to_bytes(size, "big") + data


@cache
def _client_hello() -> bytes:
    context = probing_context(only_tls_1_2=True)
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()
