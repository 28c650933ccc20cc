"""Requests to the HTTP API, over its Unix socket or over TCP."""

import contextlib
import http.client
import json
import os
import socket
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from tests.harness.timing import PATIENCE_S

__all__ = ["Events", "Response", "ask", "request"]


@dataclass(frozen=True, slots=True)
class Response:
    """A complete HTTP response."""

    status: int
    content_type: str
    body: bytes
    headers: http.client.HTTPMessage = field(compare=False, repr=False)

    def json(self) -> Any:
        return json.loads(self.body)

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.body.splitlines()]


def request(
    where: Path | int,
    path: str,
    *,
    method: str = "GET",
    headers: dict[str, str] | None = None,
    timeout: float = PATIENCE_S,
    body: bytes | None = None,
) -> Response:
    """Send a request to a Unix socket (a path) or a local TCP port; `path` is sent unchanged."""
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", where if isinstance(where, int) else 80, timeout)
    ) as connection:
        if not isinstance(where, int):
            connection.sock = _unix_socket(where, timeout)
        connection.request(method, path, body, headers=headers or {})
        with connection.getresponse() as response:
            return Response(response.status, response.headers.get_content_type(), response.read(), response.headers)


def ask(broker, path: str) -> Any:
    """Return the JSON that a broker answers at a path under `/api/v1/`."""
    return request(broker.data / "admin.sock", f"/api/v1/{path}").json()


def _unix_socket(path: Path, timeout: float) -> socket.socket:
    folder = os.open(path.parent, os.O_PATH)  # the path of a socket is limited to 107 bytes
    found = socket.socket(socket.AF_UNIX)
    found.settimeout(timeout)
    try:
        found.connect(f"/proc/self/fd/{folder}/{path.name}")
    except OSError:
        found.close()
        raise
    finally:
        os.close(folder)
    return found


class Events:
    """A stream of server-sent events, each as (name, value). The stream is open when the constructor returns."""

    def __init__(self, port: int, path: str, token: str = "") -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
        self._lines = self._socket.makefile("r", encoding="utf-8")
        login = f"Authorization: Bearer {token}\r\n" if token else ""
        self._socket.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n{login}\r\n".encode())
        assert "200" in self._lines.readline()
        while self._lines.readline().strip():
            pass

    def next(self) -> tuple[str, Any]:
        name = ""
        for line in self._lines:
            if line.startswith("event: "):
                name = line.removeprefix("event: ").strip()
            elif line.startswith("data: "):
                return name, json.loads(line.removeprefix("data: "))
        raise AssertionError("the stream ended")

    def has_ended(self) -> bool:
        """Skip the remaining events, and return whether the broker closes the stream."""
        deadline = time.monotonic() + PATIENCE_S
        return all(time.monotonic() < deadline for _ in self._lines)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lines.close()
        self._socket.close()
