"""How long a sink waits for a database that makes no progress. Owner: the event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .sink import TargetError

MAX_FACTOR = 16  # maximum multiple of the configured timeout; with more, a dead connection would be noticed too late
_PIECE_BYTES = 64 * 1024


class AdaptiveTimeout:
    """An adaptive timeout that restarts whenever data is sent. It doubles on expiry, and halves after a fast write."""

    def __init__(self, timeout_ms: int) -> None:
        self.seconds = self._least_s = timeout_ms / 1000
        self._deadline: asyncio.Timeout | None = None

    @asynccontextmanager
    async def watch(self, *, is_write: bool = False) -> AsyncIterator[None]:
        """Apply the timeout to one request, raising TargetError on expiry. Only a fast write lowers the timeout."""
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            async with asyncio.timeout(self.seconds) as self._deadline:
                yield
        except TimeoutError as error:
            waited_s = self.seconds
            self.seconds = min(2 * waited_s, MAX_FACTOR * self._least_s)
            raise TargetError(f"the server has made no progress for {waited_s:g} s") from error
        finally:
            self._deadline = None
        if is_write and clock() - began < self.seconds / 4:
            self.seconds = max(self.seconds / 2, self._least_s)

    async def pieces(self, data: bytes) -> AsyncIterator[bytes]:
        """Yield a request's data in chunks, and restart the timeout each time the caller has consumed a chunk."""
        for start in range(0, len(data), _PIECE_BYTES):
            yield data[start : start + _PIECE_BYTES]
            if self._deadline is not None and not self._deadline.expired():
                self._deadline.reschedule(asyncio.get_running_loop().time() + self.seconds)
