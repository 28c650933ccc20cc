"""Answer every request with 503, for a broker that can't load its HTTP API.

This needs no library, and is loaded at the start, because the installed files may have been replaced since.
Owner: the event loop.
"""

import asyncio
import json
from typing import cast

ADVICE = "the broker can't load its HTTP API, probably because its installed files were replaced; restart the broker"

_BODY = json.dumps({"title": "restart needed", "status": 503, "detail": ADVICE}).encode()
_ANSWER = (
    b"HTTP/1.1 503 Service Unavailable\r\n"
    b"Content-Type: application/problem+json\r\n"
    b"Content-Length: %d\r\n"
    b"Connection: close\r\n"
    b"\r\n"
    b"%b"
) % (len(_BODY), _BODY)
_OPEN_S = 2.0  # closing at once would reset a client that is still sending, and so hide the answer


class Unavailable(asyncio.Protocol):
    """One connection, which gets the answer at its first bytes."""

    def __init__(self) -> None:
        self._has_answered = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._timer = asyncio.get_running_loop().call_later(_OPEN_S, self._transport.abort)

    def data_received(self, _data: bytes) -> None:
        if not self._has_answered:
            self._has_answered = True
            self._transport.write(_ANSWER)

    def connection_lost(self, _error: Exception | None) -> None:
        self._timer.cancel()
