"""Have OpenSSL check a chain of certificates as a full handshake would, without the client that showed it.

The ssl module verifies certificates only in handshakes. But in TLS 1.2, a client sends its chain unencrypted, and the
server verifies it before the client proves that it has the key. So the start of a handshake in memory is enough, and
no second implementation of dates, chains and revocation lists can disagree with the real one.
"""

import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from highway.tls import probing_context

# RFC 5246: the type and version of a record with handshake messages (6.2.1), and the type of the message (7.4).
_HANDSHAKE_RECORD = b"\x16\x03\x03"
_RECORD_BYTES = 16 * 1024
_CERTIFICATE = b"\x0b"


def chain_fault(context: ssl.SSLContext, chain: Iterable[bytes]) -> str:
    """Return why a server with `context` refuses certificates in DER form, the client's own first; "" if it doesn't.

    It takes about as long as a handshake, and any thread may call it.
    """
    incoming = ssl.MemoryBIO()
    server = context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True)
    incoming.write(_client_hello())
    message = _CERTIFICATE + _with_length(_with_length(b"".join(map(_with_length, chain))))
    for start in range(0, len(message), _RECORD_BYTES):
        incoming.write(_HANDSHAKE_RECORD + _with_length(message[start : start + _RECORD_BYTES], size=2))
    try:
        with suppress(ssl.SSLWantReadError):  # it has accepted the chain, and waits for the client's key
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
