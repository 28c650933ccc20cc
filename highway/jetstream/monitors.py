"""Fetch the monitoring pages of NATS servers. They are reached like the servers: directly, with the current TLS files."""

import json
import logging
import ssl
import urllib.request
from collections.abc import Iterable
from http.client import HTTPException
from pathlib import Path
from typing import Any

from highway.errors import StorageError
from highway.foundations.tls import client_context

from .access import Access, takes_anyone

_ANSWER_S = 3.0

_logger = logging.getLogger(__name__)


def _version_of(file: str) -> tuple[int, ...] | None:
    """Return numbers that change when a file is edited or replaced; None if the file is missing."""
    try:
        status = Path(file).stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


class MonitorClient:
    """The HTTP client for some monitoring URLs. Its methods block, so call them in a thread."""

    def __init__(self, monitors: Iterable[str], access: Access) -> None:
        """Raises StorageError if a TLS file is unusable."""
        self._access = access
        self._needs_tls = any(monitor.lower().startswith("https:") for monitor in monitors)
        self._versions = self._read_versions()
        self._opener = self._build_opener()

    def _read_versions(self) -> list[tuple[int, ...] | None]:
        access, system = self._access, ssl.get_default_verify_paths()
        authorities = [access.cafile] if access.cafile else [system.cafile, system.capath]
        return [_version_of(file) for file in (*authorities, access.certfile, access.keyfile) if file]

    def _build_opener(self) -> urllib.request.OpenerDirector:
        tls = self._access.tls_context() or (client_context() if self._needs_tls else None)
        without_proxies = urllib.request.ProxyHandler({})  # the default handler obeys variables such as `http_proxy`
        return urllib.request.build_opener(without_proxies, urllib.request.HTTPSHandler(context=tls))

    def reload_files(self) -> None:
        """Load the TLS files again if one has changed. Loading the system's CAs is too slow for every poll."""
        versions = self._read_versions()
        if versions == self._versions:
            return
        self._versions = versions
        try:
            self._opener = self._build_opener()
        except StorageError as error:
            # A renewal may be half done. If the monitors fell silent, the node would refuse SAFE messages.
            _logger.warning("%s; the NATS monitors are polled with the earlier TLS files", error)

    def ask(self, monitor: str) -> dict[str, Any] | None:
        """Fetch a server's storage settings and usage, or None if it doesn't answer."""

        def get(path: str) -> Any:
            with self._opener.open(f"{monitor}/{path}", timeout=_ANSWER_S) as answer:
                return json.load(answer)

        try:
            found = get("varz")
            stats = found["jetstream"]["stats"]
            # Fall back to `/jsz`: nats-server 2.15.1 omits the settings if `/varz` was first read before JetStream
            # started.
            config = found["jetstream"].get("config") or get("jsz")["config"]
            answer = {"name": found["server_name"], "config": config, "stats": stats, "is_open": takes_anyone(found)}
            return answer if config.get("max_storage") else None
        except OSError, ValueError, KeyError, HTTPException:
            return None
