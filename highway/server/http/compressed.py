"""Compress answers with gzip for clients that send `Highway-Compress: true`, as the dashboard does.

`Accept-Encoding` alone isn't enough. HTTP libraries send it by default, even if the program then reads the raw stream.
"""

import asyncio
import gzip
import zlib

from aiohttp import web

from .problems import Handler

_MIN_BYTES = 512
_LEVEL = 6
_GZIP_WBITS = 16 + zlib.MAX_WBITS
_HEADERS = {"Content-Encoding": "gzip", "Vary": "Accept-Encoding, Highway-Compress"}


def _wants_gzip(request: web.Request) -> bool:
    return request.headers.get("Highway-Compress") == "true" and "gzip" in request.headers.get("Accept-Encoding", "")


@web.middleware
async def compress_answers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Compress an answer that isn't streamed. A thread does the work, so that a large chart delays no MQTT client."""
    response = await handler(request)
    if isinstance(response, web.Response) and _wants_gzip(request):
        body = response.body
        if isinstance(body, bytes) and len(body) >= _MIN_BYTES:
            response.body = await asyncio.to_thread(gzip.compress, body, _LEVEL)
            response.headers.update(_HEADERS)
    return response


class CompressibleStream(web.StreamResponse):
    """A stream whose client can decode each write at once. aiohttp's own compression would hold small writes back.

    All writes share one compressor, so a write that resembles the previous one takes only a few bytes.
    """

    def __init__(self, request: web.Request, headers: dict[str, str]) -> None:
        self._gzip = zlib.compressobj(_LEVEL, wbits=_GZIP_WBITS) if _wants_gzip(request) else None
        super().__init__(headers=headers if self._gzip is None else headers | _HEADERS)

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._gzip is not None:
            data = self._gzip.compress(data) + self._gzip.flush(zlib.Z_SYNC_FLUSH)
        await super().write(data)
