"""Loads and validates the certificates, key and revocation lists of a listener's `tls` section.

The check is an in-memory handshake with a client that trusts only this certificate. It finds the errors that real
clients would meet later, such as a certificate that isn't for servers or a key that is too short. An expired
certificate passes, because it affects only clients that check the date; `expiry.py` warns of it.
"""

import ssl
import time
from pathlib import Path

from highway.config.files.text_files import TextFileError, read_bytes
from highway.config.schema import TlsSection
from highway.errors import CertificateError
from highway.foundations.tls import probing_context, server_context
lazy from highway.config.tls.revocation import read_lists

_CERTIFICATE = b"-----BEGIN CERTIFICATE-----"
_KEY = b"PRIVATE KEY-----"
_MAX_FILE_BYTES = 64 * 1024 * 1024  # a cafile may have a self-signed certificate of each device

_NO_CHECK_TIME = 0x200000  # a flag of X509_verify_cert for which the ssl module has no name

# Maps a substring of OpenSSL's error reason to our error message.
_EXPLANATIONS = {
    "KEY_VALUES_MISMATCH": "is not the key of the certificate",
    "KEY_TYPE_MISMATCH": "is not the key of the certificate",
    "NO_CERTIFICATE_ASSIGNED": "is not the key of the certificate",  # for example, an RSA key for an EC certificate
    "CA_KEY_TOO_SMALL": "has an issuer whose key is too short for TLS; `ciphers: DEFAULT:@SECLEVEL=1` accepts 1,024 bits",
    "EE_KEY_TOO_SMALL": "holds a key that is too short for TLS; make one of 256 bits (EC) or 2048 (RSA)",
    "DH_KEY_TOO_SMALL": "holds a key that is too short for TLS; make one of 256 bits (EC) or 2048 (RSA)",
    "CA_MD_TOO_WEAK": "is signed with a hash that TLS doesn't accept any more; have it signed with SHA-256",
}


def make_context(tls: TlsSection) -> ssl.SSLContext:
    """Create a listener's TLS context. Raises CertificateError for the first file that can't be used."""
    context = _certificate_context(tls)
    _load_authorities(context, tls)
    return context


def check_files(tls: TlsSection) -> tuple[float, list[CertificateError]]:
    """Return (result of `certificate_end`, errors). The result is 0.0 if the certificate is unusable.

    There is at most one error for the server's certificate and key, and one for the client certificate settings.
    """
    end, faults = 0.0, []
    try:
        end = certificate_end(tls)
    except CertificateError as error:
        faults.append(error)
    try:
        _load_authorities(server_context(), tls)
    except CertificateError as error:
        faults.append(error)
    return end, faults


def certificate_end(tls: TlsSection) -> float:
    """Return when the certificate expires, as Unix time. Raises CertificateError if it can't be used.

    A certificate that isn't valid yet returns 0.0 instead of raising an error, because a gateway without a
    battery-backed clock must be able to start before its clock is set.
    """
    server = _certificate_context(tls)
    client = probing_context()
    try:
        shown = _shake_hands(server, client).getpeercert(binary_form=True)
        assert shown is not None
        client.load_verify_locations(cadata=shown)
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust in the certificate itself is enough
        client.verify_flags |= _NO_CHECK_TIME
        client.verify_mode = ssl.CERT_REQUIRED
        verified = _shake_hands(server, client).getpeercert()
    except ssl.SSLCertVerificationError as error:
        raise CertificateError("certfile", f"{tls.certfile} is not for servers: {error.verify_message}") from error
    except ssl.SSLError as error:
        raise CertificateError("certfile", f"{tls.certfile} {_explain(error)}") from error
    if tls.ciphers is not None:
        _check_ciphers(server, tls.certfile)
    assert verified is not None
    begin, end = (ssl.cert_time_to_seconds(str(verified[date])) for date in ("notBefore", "notAfter"))
    return float(end) if begin <= time.time() else 0.0


def _check_ciphers(server: ssl.SSLContext, certfile: str) -> None:
    """Raise CertificateError if none of the configured ciphers works with the certificate in TLS 1.2.

    The broker itself needs TLS 1.2 to recheck client certificates.
    """
    try:
        _shake_hands(server, probing_context(only_tls_1_2=True))
    except ssl.SSLError as error:
        remedy = "add one with ECDHE for its kind of key, or ECDHE+AESGCM for any"
        raise CertificateError("ciphers", f"none of them works with {certfile}; {remedy}") from error


def _certificate_context(tls: TlsSection) -> ssl.SSLContext:
    certificate = _read("certfile", tls.certfile)
    if _CERTIFICATE not in certificate:
        raise CertificateError("certfile", f"{tls.certfile} holds no certificate in PEM form ({_CERTIFICATE.decode()})")
    key_name, key_file = ("keyfile", tls.keyfile) if tls.keyfile is not None else ("certfile", tls.certfile)
    if _KEY not in _read(key_name, key_file):
        hint = "" if tls.keyfile is not None else "; keyfile says where else it is"
        raise CertificateError(
            key_name, f"{key_file} holds no private key in PEM form (-----BEGIN {_KEY.decode()}){hint}"
        )
    context = server_context(tls.ciphers)

    def no_password() -> str:
        # Without this callback, OpenSSL would prompt for the passphrase on a terminal, which a service doesn't have.
        raise CertificateError(key_name, f"the key in {key_file} is encrypted; keep it without a password, mode 0600")

    try:
        context.load_cert_chain(tls.certfile, key_file, no_password)
    except ssl.SSLError as error:
        if not _is_readable(tls.certfile):
            raise CertificateError("certfile", f"{tls.certfile} is damaged") from error
        raise CertificateError(key_name, f"{key_file} {_explain(error)}") from error
    if tls.chainfile is not None:
        if tls.cafile is not None:
            raise CertificateError("chainfile", "can't be used with cafile; append its certificates to certfile")
        # OpenSSL completes the server's chain from its trusted CAs. Trusting these CAs admits no clients, because a
        # listener without `cafile` doesn't request client certificates.
        _trust(context, "chainfile", tls.chainfile)
    return context


def _is_readable(certfile: str) -> bool:
    """Return whether `certfile` can be parsed. This tells a bad certificate from a bad key; OpenSSL's errors don't."""
    try:
        server_context().load_verify_locations(certfile)
    except ssl.SSLError:
        return False
    return True


def _explain(error: ssl.SSLError) -> str:
    reason = str(error.reason or error)
    return next((text for part, text in _EXPLANATIONS.items() if part in reason), f"can't be used: {reason}")


def _load_authorities(context: ssl.SSLContext, tls: TlsSection) -> None:
    """Make `context` accept client certificates signed by a CA in `cafile`."""
    if tls.cafile is None:
        needs = {
            "require_certificate": tls.require_certificate,
            "crlfile": tls.crlfile,
            "login": tls.login == "certificate",
        }
        for key, is_set in needs.items():
            if is_set:
                raise CertificateError(key, "cafile is missing: the authorities whose certificates clients may show")
        return
    _trust(context, "cafile", tls.cafile)
    context.verify_mode = ssl.CERT_REQUIRED if tls.require_certificate else ssl.CERT_OPTIONAL
    if tls.crlfile is not None:
        _load_revocations(context, tls.crlfile)


def _trust(context: ssl.SSLContext, key: str, path: str) -> None:
    _read(key, path)
    try:
        context.load_verify_locations(path)
    except ssl.SSLError as error:
        text = f"{path} holds no certificate in PEM form ({_CERTIFICATE.decode()}), or a damaged one"
        raise CertificateError(key, text) from error


def _load_revocations(context: ssl.SSLContext, crlfile: str) -> None:
    """Make `context` refuse the client certificates that `crlfile` revokes."""
    read_lists(crlfile)  # raises clearer errors for a bad file than OpenSSL does
    try:
        context.load_verify_locations(crlfile)
    except ssl.SSLError as error:
        raise CertificateError("crlfile", f"{crlfile} {_explain(error)}") from error
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF


def _read(key: str, path: str) -> bytes:
    try:
        data = read_bytes(Path(path), _MAX_FILE_BYTES)
    except TextFileError as error:
        raise CertificateError(key, str(error)) from error
    if "-----BEGIN".encode("utf-16-le") in data:
        raise CertificateError(key, f"{path} is UTF-16, which OpenSSL can't read; save it as UTF-8")
    return data


def _shake_hands(of_server: ssl.SSLContext, of_client: ssl.SSLContext) -> ssl.SSLObject:
    """Return the client's side after a handshake in memory."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = of_server.wrap_bio(to_server, to_client, server_side=True)
    client = of_client.wrap_bio(to_client, to_server)
    waiting = [client, server]
    while waiting:
        side = waiting.pop(0)
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            waiting.append(side)
    return client
