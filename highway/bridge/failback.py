"""Decide when a bridge that has failed over returns to its first address.

A probe only opens a TCP connection. It can't log in: if both addresses lead to one broker or cluster, the login would take
over the session of the working connection. A probe can therefore be wrong, and a return can fail.

Owner: the event loop.
"""

import asyncio
from contextlib import closing

from highway.config.forwarders.bridges import BridgeSection
from highway.errors import HighwayError

from .connection import open_tcp
from .handshake import BridgeHandshake

PROBE_INTERVAL_S = 60.0
MAX_PROBE_INTERVAL_S = 3600.0
# A broker silently waits for a CONNECT, whereas a proxy without its broker accepts the connection and soon closes it.
MIN_OPEN_S = 2.0


class Failback:
    """Probes the first address of one bridge, less often after each failed return."""

    def __init__(self, section: BridgeSection, handshake: BridgeHandshake) -> None:
        self._section = section
        self._handshake = handshake
        self._interval_s = PROBE_INTERVAL_S

    async def wait_until_due(self) -> None:
        """Wait until the first address answers. The return to it counts as failed until `note_success` is called."""
        await asyncio.sleep(self._interval_s)
        while not await self._first_address_answers():  # noqa: ASYNC110  only a probe can find out
            await asyncio.sleep(self._interval_s)
        self._interval_s = min(2 * self._interval_s, MAX_PROBE_INTERVAL_S)

    def note_success(self) -> None:
        """Note that the first address works, so that the next failover starts with the shortest interval."""
        self._interval_s = PROBE_INTERVAL_S

    async def _first_address_answers(self) -> bool:
        try:
            reader, writer = await open_tcp(self._section.addresses[0], self._section, self._handshake.timeout_s)
            with closing(writer):
                return await _waits_for_client(reader)
        except OSError, HighwayError:
            return False


async def _waits_for_client(reader: asyncio.StreamReader) -> bool:
    """Return whether the other side neither closes the connection nor speaks first. Raises OSError after a reset."""
    try:
        async with asyncio.timeout(MIN_OPEN_S):
            await reader.read(1)
    except TimeoutError:
        return True
    return False
