"""The HTTP connections that a caller opens before its access is taken away."""

import contextlib
import http.client
import socket

from tests.harness.http import request
from tests.harness.timing import PATIENCE_S
from tests.server.doors.office import new_payload
from tests.server.doors.routes import TOPIC


class _Stream:
    path = ""

    def __init__(self, node, headers):
        self._node = node
        self._socket = socket.create_connection(("127.0.0.1", node.http_port), timeout=PATIENCE_S)
        lines = [f"GET {self.path} HTTP/1.0", "Host: localhost", *map(": ".join, headers.items())]
        self._socket.sendall("\r\n".join([*lines, "", ""]).encode())
        assert self._receives(b" 200 OK")

    def close(self):
        self._socket.close()

    def _receives(self, wanted):
        """Read until these bytes arrive, or the stream ends."""
        received = b""
        with contextlib.suppress(ConnectionError):
            while wanted not in received and (data := self._socket.recv(1 << 16)):
                received += data
        return wanted in received


class RecordStream(_Stream):
    path = "/api/v1/events?log=all"

    def is_open(self):
        payload = b"x" + new_payload()
        answer = request(self._node.data / "admin.sock", f"/api/v1/publish?topic={TOPIC}", method="POST", body=payload)
        assert answer.status == 204
        return self._receives(payload)


class OverviewStream(_Stream):
    path = "/api/v1/events"

    def is_open(self):
        self._socket.settimeout(0)
        with contextlib.suppress(BlockingIOError, ConnectionError):
            while self._socket.recv(1 << 20):  # what was sent earlier doesn't count
                pass
        self._socket.settimeout(PATIENCE_S)
        return self._receives(b"event: state")


class KeptConnection:
    """A connection that has already made an authorised request."""

    def __init__(self, node, headers):
        self._connection = http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=PATIENCE_S)
        self._headers = headers

    def close(self):
        self._connection.close()

    def is_open(self):
        try:
            self._connection.request("GET", "/api/v1/logs/all/records?from=-1", headers=self._headers)
            with self._connection.getresponse() as response:
                response.read()
        except ConnectionError:
            return False
        return response.status == 200


STREAMS = (RecordStream, OverviewStream, KeptConnection)
