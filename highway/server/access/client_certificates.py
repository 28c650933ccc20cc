"""Decide whether a client's certificate would pass a full handshake now. Each login and each reload asks that.

The handshake of a connection doesn't say so: a reload may have replaced the authorities since, and OpenSSL checks nothing
when a client resumes a TLS session. `certificate_chains` gives the answer, but takes as long as a handshake. So it is asked only
if the files are other ones, or if a date has passed since the certificate was accepted: its own end, that of an issuer,
or the start or end of a revocation list.

Owner: the event loop. `load_trust` and `Doubt.fault` may run in any thread.
"""

import ssl
import time
from bisect import bisect_right, insort
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from highway.config.certificates import make_context
from highway.config.schema import TlsSection
from highway.config.settings import digests_of

from .certificate_chains import chain_fault

# Only certificates that a trusted authority has signed count, but a stolen authority can sign any number. Above the
# limit, every certificate is checked again, and a session can't be resumed if its chain needs a further one.
MAX_ISSUERS = 1000
_DATE_RESOLUTION_S = 1.0


class Trust(NamedTuple):
    """What the handshakes of one listener accept, from one load of its files until the next."""

    context: ssl.SSLContext
    sources: tuple[object, ...]  # equal if the same certificates are accepted at the same time
    list_dates: Sequence[float]  # sorted Unix times at which a revocation list begins or ends
    loaded_at: float


def load_trust(tls: TlsSection) -> Trust:
    """Read the files of a listener. Raises CertificateError if one can't be used."""
    loaded_at = time.time()
    # Before the context: if a file changes in between, the next reload takes it for a new one.
    digests = digests_of(Path(file) for file in (tls.cafile, tls.crlfile) if file is not None)
    context, dates = make_context(tls), []
    if tls.crlfile is not None:
        from highway.config.revocation import list_dates  # noqa: PLC0415  see there

        dates = list_dates(tls.crlfile)
    return Trust(context, tuple(digests.values()), dates, loaded_at)


class Doubt(NamedTuple):
    """A chain that must be checked again; it is empty if the client has shown no certificate."""

    context: ssl.SSLContext
    chain: tuple[bytes, ...]

    def fault(self) -> str:
        """Return why a full handshake refuses the client, or ""."""
        if not self.chain:
            return "the client has no certificate, which the listener requires now"
        fault = chain_fault(self.context, self.chain)
        return fault and f"the client's certificate is invalid: {fault}"


class ClientCertificates:
    """The trust of all TLS listeners, and the issuers that the chains of their clients have had."""

    def __init__(self) -> None:
        self.trusts: Mapping[str, Trust] = {}  # by the name of the listener
        self._issuers: set[Any] = set()
        self._issuer_ends: list[float] = []  # sorted Unix times
        # A resumed session has only the client's own certificate. These are the others that clients have sent in
        # accepted chains, by the issuer of the own one.
        self._sent: dict[object, set[Any]] = {}
        self._sent_count = 0

    def note_handshake(self, ssl_object: Any) -> None:
        """Remember the issuers in the chain of a complete handshake, for the sessions that resume it."""
        if ssl_object.session_reused:
            return
        # These methods are public only from Python 3.13 on, and then return no dates.
        issuers = (ssl_object._sslobj.get_verified_chain() or [])[1:]  # noqa: SLF001
        for issuer in issuers:
            if issuer not in self._issuers and len(self._issuers) < MAX_ISSUERS:
                self._issuers.add(issuer)
                insort(self._issuer_ends, ssl.cert_time_to_seconds(issuer.get_info()["notAfter"]))
        sent = [one for one in _sent_chain(ssl_object)[1:] if one in issuers]
        if sent and self._sent_count < MAX_ISSUERS:
            known = self._sent.setdefault(issuers[0].get_info()["subject"], set())
            self._sent_count += len(set(sent) - known)
            known.update(sent)

    def fault_at_login(self, listener: str, ssl_object: Any, age_s: float) -> str:
        """Return why a full handshake would refuse a client whose connection was accepted `age_s` ago, or ""."""
        trust = self.trusts.get(listener)
        if trust is None or trust.context.verify_mode == ssl.CERT_NONE:
            return ""
        valid_at = None
        if ssl_object.context is trust.context:
            if ssl_object.session_reused:
                valid_at = trust.loaded_at  # or later: only the context that has made a session can resume it
            elif age_s < _DATE_RESOLUTION_S:
                return ""
            else:
                valid_at = time.time() - age_s
        doubt = self._doubt(trust, ssl_object, valid_at)
        return "" if doubt is None else doubt.fault()

    def doubt_at_reload(self, listener: str, ssl_object: Any, before: Trust | None) -> Doubt | None:
        """Return what must be checked of a client that was accepted while the trust `before` was in force."""
        trust = self.trusts.get(listener)
        if trust is None or trust.context.verify_mode == ssl.CERT_NONE:
            return None
        valid_at = before.loaded_at if before is not None and before.sources == trust.sources else None
        return self._doubt(trust, ssl_object, valid_at)

    def _doubt(self, trust: Trust, ssl_object: Any, valid_at: float | None) -> Doubt | None:
        """Return None if a client is sure to pass. `valid_at`: it passed with the same files at this time or later."""
        own = ssl_object.getpeercert()
        if not own:
            return Doubt(trust.context, ()) if trust.context.verify_mode == ssl.CERT_REQUIRED else None
        if valid_at is not None and not self._has_date_passed(trust, own, valid_at):
            return None
        others = self._sent.get(own["issuer"], ()) if ssl_object.session_reused else _sent_chain(ssl_object)[1:]
        issuers = (ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in others)
        return Doubt(trust.context, (ssl_object.getpeercert(binary_form=True), *issuers))

    def _has_date_passed(self, trust: Trust, own: Mapping[str, Any], since: float) -> bool:
        now = time.time()
        if len(self._issuers) >= MAX_ISSUERS or not since <= now < ssl.cert_time_to_seconds(own["notAfter"]):
            return True
        return any(
            bisect_right(dates, since - _DATE_RESOLUTION_S) < bisect_right(dates, now)
            for dates in (self._issuer_ends, trust.list_dates)
        )


def _sent_chain(ssl_object: Any) -> list[Any]:
    """Return the certificates that a client has sent in a full handshake, its own first."""
    return ssl_object._sslobj.get_unverified_chain() or []  # noqa: SLF001  see `note_handshake`
