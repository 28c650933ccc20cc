"""The schema of a sink's `kafka` section."""

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from highway.config.files.units import parse_address
from highway.config.files.yaml_loader import Document
from highway.config.forwarders.sink_kinds import TargetSection
from highway.config.problems import KeyPath
from highway.config.sections import FilePath, SecretFileSection, matching, size
from highway.errors import CertificateError
from highway.foundations.tls import client_context

_TOPIC = r"(?!\.\.?$)[a-zA-Z0-9._-]{1,249}"
_NO_TOPIC = "is not a Kafka topic: use up to 249 letters, digits, '.', '_' and '-'; MQTT filters belong in `topics`"
_NEEDED_KEYS = {"keyfile": "certfile", "username": "password", "password": "username", "mechanism": "username"}


def _check_server(text: str) -> str:
    if "@" in text:  # the error doesn't quote the text, which may contain a password
        raise ValueError("an address must not contain a login: set `username`, and name a file in `password`")
    if "://" in text:
        raise ValueError(f"{text!r} is not an address: write only HOST:PORT, and set `tls: true` for SSL or SASL_SSL")
    if "," in text:
        raise ValueError(f"{text!r} is not one address: write a list, such as [kafka1:9092, kafka2:9092]")
    parse_address(text, example="kafka1:9092")
    return text


class KafkaSection(TargetSection):
    """Writes messages to a Kafka topic, in order per MQTT topic, at least once."""

    servers: list[Annotated[str, AfterValidator(_check_server)]] = Field(min_length=1)
    """List of bootstrap servers (`HOST:PORT`)."""
    topic: Annotated[str, matching(_TOPIC, _NO_TOPIC)]
    """The Kafka topic, which must exist."""
    tls: bool | None = None
    """Whether to connect with TLS. Default: true if `cafile`, `certfile` or `username` is set."""
    cafile: FilePath | None = None
    """CA certificates (PEM) for verifying the servers. Default: the system's CAs."""
    certfile: FilePath | None = None
    """Client certificate (PEM)."""
    keyfile: FilePath | None = None
    """Private key, if not included in `certfile`."""
    username: str | None = Field(None, min_length=1)
    """SASL user name."""
    password: SecretFileSection | None = None
    """SASL password."""
    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] | None = None
    """SASL mechanism. Default: `PLAIN`."""
    max_record: Annotated[int, size("1KiB", "64MiB")] = 1_000_000
    """A message with a larger record, including key and headers, becomes a dead letter. Keep this at or below the
    topic's `max.message.bytes`."""

    @property
    def uses_tls(self) -> bool:
        return any((self.cafile, self.certfile, self.username)) if self.tls is None else self.tls

    def destination(self) -> Sequence[str | None]:
        return self.servers[0].rpartition(":")[0].lower(), self.topic

    def tls_files(self) -> tuple[str | None, str | None]:
        return self.cafile, self.certfile

    def check(self, document: Document, path: KeyPath) -> None:
        for key, needed in _NEEDED_KEYS.items():
            if getattr(self, key) is not None and getattr(self, needed) is None:
                document.add((*path, key), f"this needs `{needed}`")
        if not any(self.tls_files()):
            return
        if not self.uses_tls:
            document.add((*path, "tls"), "`cafile` and `certfile` need TLS: remove them, or this key")
        try:
            client_context(self.cafile, self.certfile, self.keyfile)
        except CertificateError as error:
            document.add((*path, error.key), error.detail)
