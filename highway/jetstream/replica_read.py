"""Read a batch of stream messages from any replica (a JetStream direct get), even if one server is silent.

NATS routes each request to a random replica. A machine that loses power closes no connection, so its server keeps
getting a share of the requests until the other servers miss its pings. With NATS's default settings, that takes up to
90 seconds. An unanswered request is therefore repeated early. Earlier requests stay valid, so a slow replica can still
answer.
"""

import asyncio
from contextlib import suppress

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from .connection import SILENT_S

_FIRST_RETRY_S = 0.2  # several round trips between data centres
# The timeout grows by this factor with each retry. That allows eight attempts in ten seconds. If one of three servers
# is silent, the chance that all eight attempts go to that server is 1 in 6,561.
_BACKOFF = 1.5
_STALLED_S = 1.0  # a replica that pauses this long in the middle of a batch may have lost power


class ReplicaRead:
    """One read. Each attempt has its own reply subject, so that the batches of two replicas are never mixed."""

    def __init__(self, client: Client, stream: str, query: bytes) -> None:
        self._client = client
        self._subject = f"$JS.API.DIRECT.GET.{stream}"
        self._query = query
        self._inbox = client.new_inbox()
        self._replies: asyncio.Queue[Msg] = asyncio.Queue()

    async def messages(self) -> list[Msg]:
        """Return the messages from the first replica that answers.

        If that replica stops partway, return the messages received so far. The list is empty if the replica has no
        messages or reports an error. The caller must set a timeout.
        """
        subscription = await self._client.subscribe(f"{self._inbox}.*", cb=self._replies.put)
        try:
            return await self._batch_from(await self._first_reply())
        finally:
            with suppress(NatsError, TimeoutError):
                async with asyncio.timeout(SILENT_S):
                    await subscription.unsubscribe()

    async def _first_reply(self) -> Msg:
        attempt = 0
        while True:
            await self._client.publish(self._subject, self._query, reply=f"{self._inbox}.{attempt}")
            reply = await self._next_reply(_FIRST_RETRY_S * _BACKOFF**attempt)
            if reply is not None:
                return reply
            attempt += 1

    async def _batch_from(self, first: Msg) -> list[Msg]:
        batch = []
        reply: Msg | None = first
        while reply is not None:
            if reply.subject == first.subject:
                if "Status" in (reply.headers or {}):  # the end of the batch
                    break
                batch.append(reply)
            reply = await self._next_reply(_STALLED_S)
        return batch

    async def _next_reply(self, seconds: float) -> Msg | None:
        """Return the next reply from any replica, or None after a timeout of `seconds`."""
        if not self._replies.empty():  # skip the timer if a reply is waiting, to save CPU time
            return self._replies.get_nowait()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._replies.get()
        # The reply may be on its way, but queued behind other traffic. A retry would only add to that traffic. This
        # node therefore sends itself an empty message, which joins the same queue. If the empty message arrives first,
        # no reply was on its way.
        marker = f"{self._inbox}.marker"
        await self._client.publish(marker)
        reply = await self._replies.get()
        return None if reply.subject == marker else reply
