"""How long a sink waits for a database that makes no progress. Owner: the event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .sink import TargetError

MAX_FACTOR = 16  # of the configured time; with more, a dead connection would be noticed too late
_PIECE_BYTES = 64 * 1024


class Patience:
    """A time limit that begins anew when the database takes data. It doubles when it is exceeded, and shrinks again."""

    def __init__(self, timeout_ms: int) -> None:
        self.seconds = self._least_s = timeout_ms / 1000
        self._deadline: asyncio.Timeout | None = None

    @asynccontextmanager
    async def watch(self, *, is_write: bool = False) -> AsyncIterator[None]:
        """Limit one request. Raises TargetError. Only a quick write shows that less time is enough."""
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
        """Yield the data of the watched request. The next piece is wanted when the network has taken the last one."""
        for start in range(0, len(data), _PIECE_BYTES):
            yield data[start : start + _PIECE_BYTES]
            if self._deadline is not None and not self._deadline.expired():
                self._deadline.reschedule(asyncio.get_running_loop().time() + self.seconds)
