"""TLS and credentials for the NATS servers."""

import re
import ssl
from base64 import b32decode, b64encode
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from highway.errors import CertificateError, StorageError
from highway.foundations.tls import client_context
from highway.storage.settings import StorageSettings

_MAX_FILE_BYTES = 1 << 20
_JWT = re.compile(rb"BEGIN NATS USER JWT-+\s+([\w.=-]+)")
# A seed is the Base32 encoding of a 2-byte type prefix, a 32-byte Ed25519 key, and a 2-byte checksum.
_SEED = re.compile(rb"BEGIN USER NKEY SEED-+\s+(SU[A-Z2-7]{56})\b")


def takes_anyone(server: Mapping[str, Any], *, took_no_login: bool = False) -> bool:
    """Return whether a server accepts unauthenticated clients, judging by its INFO message or its `/varz` page.

    A server whose only users are in the system account reports `auth_required`, but still accepts anonymous clients.
    Pass `took_no_login` if the server has just accepted a connection without credentials.
    """
    needs_certificate = server.get("tls_required") and server.get("tls_verify")
    needs_login = server.get("auth_required") and not took_no_login
    return not needs_certificate and not needs_login


class Access(NamedTuple):
    """The paths of the TLS and credentials files. The files are read again for each connection."""

    cafile: str | None = None
    certfile: str | None = None
    keyfile: str | None = None
    credentials: str | None = None

    @classmethod
    def of(cls, settings: StorageSettings) -> Access:
        return cls(settings.cafile, settings.certfile, settings.keyfile, settings.credentials)

    def tls_context(self) -> ssl.SSLContext | None:
        """Return a TLS context, or None if no TLS file is configured. Raises StorageError if a file is unusable."""
        if self.cafile is None and self.certfile is None:
            return None
        try:
            return client_context(self.cafile, self.certfile, self.keyfile)
        except CertificateError as error:
            raise StorageError(f"storage.{error.key}: {error.detail}") from error

    def login(self) -> dict[str, Any]:
        """Return the options of nats-py for the credentials. Raises StorageError if the file is unusable.

        Highway parses the file itself. The parser in nats-py fails on Windows line endings, and hangs if the JWT is
        missing.
        """
        if self.credentials is None:
            return {}
        try:
            with Path(self.credentials).open("rb") as file:
                content = file.read(_MAX_FILE_BYTES)
        except OSError as error:
            raise StorageError(f"storage.credentials: can't read {self.credentials}: {error.strerror}") from error
        jwt, seed = _JWT.search(content), _SEED.search(content)
        if jwt is None or seed is None:
            why = f"storage.credentials: {self.credentials} lacks the JWT or the seed of a NATS user"
            raise StorageError(why, "`nsc generate creds` writes such a file")
        key = Ed25519PrivateKey.from_private_bytes(b32decode(seed[1] + b"======")[2:-2])
        return {"user_jwt_cb": lambda: jwt[1], "signature_cb": lambda nonce: b64encode(key.sign(nonce.encode()))}


NO_FILES = Access()
