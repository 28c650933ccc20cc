"""Create a certificate authority and the certificates that it signs, as files."""

import datetime as dt
from pathlib import Path
from typing import Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from highway.config.schema import TlsSection

__all__ = ["Authority", "Certificate", "tls_section"]


def tls_section(certfile: Path, keyfile: Path | None = None, cafile: Path | None = None, **more: Any) -> TlsSection:
    """Return the settings of a TLS listener with these files."""
    files = {"certfile": certfile, "keyfile": keyfile, "cafile": cafile}
    return TlsSection.model_validate({name: str(path) for name, path in files.items() if path is not None} | more)


class Certificate:
    """A certificate and its key, in separate files and in a common one."""

    def __init__(self, directory: Path, name: str, made: trustme.LeafCert) -> None:
        self.certfile = directory / f"{name}.pem"
        self.keyfile = directory / f"{name}.key"
        self.both = directory / f"{name}-both.pem"
        self.write(made)

    def write(self, made: trustme.LeafCert) -> None:
        """Replace the contents of the files, as a renewal does."""
        self.certfile.write_bytes(b"".join(blob.bytes() for blob in made.cert_chain_pems))
        self.keyfile.write_bytes(made.private_key_pem.bytes())
        self.both.write_bytes(made.private_key_and_cert_chain_pem.bytes())
        for path in (self.keyfile, self.both):
            path.chmod(0o600)


class Authority:
    """Signs server certificates for 127.0.0.1, ::1 and localhost, and client certificates by name."""

    def __init__(self, directory: Path, parent: Authority | None = None) -> None:
        """Create an authority. The certificates of one with a `parent` come with its own."""
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.cafile = directory / "ca.pem"
        self._ca = trustme.CA(key_type=trustme.KeyType.ECDSA) if parent is None else parent._ca.create_child_ca()
        self.cafile.write_bytes(self._ca.cert_pem.bytes())

    def issue(self, *, common_name: str | None = None, **settings: Any) -> trustme.LeafCert:
        settings.setdefault("key_type", trustme.KeyType.ECDSA)
        return self._ca.issue_cert("127.0.0.1", "::1", "localhost", common_name=common_name, **settings)

    def server(self, name: str = "server", **settings: Any) -> Certificate:
        return Certificate(self.directory, name, self.issue(**settings))

    def client(self, name: str) -> Certificate:
        return Certificate(self.directory, name, self.issue(common_name=name))

    def revoke(self, *certificates: Certificate, days: float = 30) -> Path:
        """Write the list of revoked certificates, which ends in so many days."""
        signer = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        issuer = x509.load_pem_x509_certificate(self._ca.cert_pem.bytes()).subject
        now = dt.datetime.now(dt.UTC)
        begin, end = now - dt.timedelta(days=10), now + dt.timedelta(days=days)
        builder = x509.CertificateRevocationListBuilder().issuer_name(issuer).last_update(begin).next_update(end)
        for certificate in certificates:
            serial = x509.load_pem_x509_certificate(certificate.certfile.read_bytes()).serial_number
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(begin)
            builder = builder.add_revoked_certificate(entry.build())
        made = builder.sign(signer, hashes.SHA256())  # type: ignore[arg-type]  # an EC key
        path = self.directory / "revoked.pem"
        path.write_bytes(made.public_bytes(serialization.Encoding.PEM))
        return path

    def end_in(self, seconds: float, parent: Authority) -> None:
        """Have `parent` sign the certificate of this authority again, for so many seconds."""
        own, now = self._ca._certificate, dt.datetime.now(dt.UTC)
        builder = x509.CertificateBuilder(own.issuer, own.subject, own.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(own.not_valid_before_utc).not_valid_after(
            now + dt.timedelta(seconds=seconds)
        )
        for extension in own.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        self._ca._certificate = builder.sign(parent._ca._private_key, hashes.SHA256())

    def expired(self) -> Certificate:
        now = dt.datetime.now(dt.UTC)
        day = dt.timedelta(days=1)
        return self.server("expired", not_before=now - 2 * day, not_after=now - day)

    def ending(self, days: float) -> Certificate:
        end = dt.datetime.now(dt.UTC) + dt.timedelta(days=days)
        return self.server("ending", not_after=end)

    def early(self) -> Certificate:
        now = dt.datetime.now(dt.UTC)
        day = dt.timedelta(days=1)
        return self.server("early", not_before=now + day, not_after=now + 90 * day)

    def device(self, uri: str) -> Certificate:
        """Create a client certificate with a URI as its subject alternative name, which trustme can't do."""
        return self._with_key("device", ec.generate_private_key(ec.SECP256R1()), x509.UniformResourceIdentifier(uri))

    def rsa_server(self, bits: int) -> Certificate:
        """Create a certificate for localhost with an RSA key of any size, which trustme can't do."""
        return self._with_key("server", rsa.generate_private_key(65537, bits), x509.DNSName("localhost"))

    def _with_key(self, name: str, key: Any, alternative_name: x509.GeneralName) -> Certificate:
        signer = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        authority = x509.load_pem_x509_certificate(self._ca.cert_pem.bytes())
        now = dt.datetime.now(dt.UTC)
        made = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "devices")]))
            .issuer_name(authority.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(days=1))
            .not_valid_after(now + dt.timedelta(days=1))
            .add_extension(x509.SubjectAlternativeName([alternative_name]), critical=False)
            .sign(signer, hashes.SHA256())  # type: ignore[arg-type]  # an EC key, as all of this authority's
        )
        certificate = Certificate(self.directory, name, self.issue())
        certificate.certfile.write_bytes(made.public_bytes(serialization.Encoding.PEM))
        certificate.keyfile.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        certificate.both.write_bytes(certificate.keyfile.read_bytes() + certificate.certfile.read_bytes())
        return certificate
