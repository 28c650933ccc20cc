"""Requests from one node to another: compressed JSON on the subject `hw.node.<node>`.

If a reply exceeds the NATS message size limit, the replying node keeps it, and the caller fetches it in parts.
"""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from nats.aio.msg import Msg
from zstandard import ZstdCompressor, ZstdDecompressor

from highway.errors import HighwayError, StorageError

from .errors import NoResponderError, UnavailableError
from .link import Link
from .versions import FORMAT, other_version

PING_S = 1.0
_SUBJECT = "hw.node."
_PING = "format"
_PART = b"part "  # prefix of a request for one part of a large reply; the part's name follows
_PARTS_S = 30.0


class Calls:
    """Sends requests to other nodes, and answers theirs. To answer, add a function to `handlers`, and call `listen`."""

    def __init__(self, link: Link, start: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """`start` must run a coroutine as a background task."""
        # Request name -> function that answers the request.
        self.handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {}
        self._link = link
        self._start = start
        self._compressor, self._decompressor = ZstdCompressor(1), ZstdDecompressor()
        self._parts: dict[bytes, bytes] = {}  # the parts of large replies that haven't been fetched yet, by name

    def _encode(self, content: object) -> bytes:
        return self._compressor.compress(json.dumps(content).encode())

    def _decode(self, data: bytes) -> Any:
        return json.loads(self._decompressor.decompress(data))

    async def listen(self, node: str) -> None:
        """Answer the requests to `node`."""

        async def received(message: Msg) -> None:
            self._start(self._answer(message))

        await self._link.connection.subscribe(_SUBJECT + node, received)

    async def _answer(self, message: Msg) -> None:
        if message.data.startswith(_PART):
            answer = self._parts.pop(message.data.removeprefix(_PART), b"")
        else:
            answer = self._encode(await self._handle(message.data))
        if len(answer) > self._link.max_message_bytes:
            answer = self._encode({"parts": self._keep_in_parts(answer)})
        with suppress(StorageError):  # the caller will time out
            await self._link.publish(message.reply, answer)

    def _keep_in_parts(self, answer: bytes) -> list[str]:
        """Split a large reply into parts, keep them for `_PARTS_S`, and return their names."""
        names, size = [], self._link.max_message_bytes
        for start in range(0, len(answer), size):
            name = secrets.token_hex(8)
            names.append(name)
            self._parts[name.encode()] = answer[start : start + size]
            asyncio.get_running_loop().call_later(_PARTS_S, self._parts.pop, name.encode(), None)
        return names

    async def _handle(self, request: bytes) -> dict[str, Any]:
        name, argument = self._decode(request)
        if name == _PING:
            return {"result": FORMAT}
        if name not in self.handlers:
            return {"error": "it is starting or stopping"}
        try:
            return {"result": await self.handlers[name](argument)}
        except HighwayError as error:
            return {"error": str(error)}

    async def call(self, node: str, name: str, argument: object, seconds: float) -> Any:
        """Call a handler at another node, and return its result. Raises StorageError on failure or after `seconds`."""
        data = await self._ask(node, self._encode([name, argument]), seconds)
        answer = self._decode(data)
        if "parts" in answer:
            parts = [await self._ask(node, _PART + part.encode(), seconds) for part in answer["parts"]]
            answer = self._decode(b"".join(parts)) if all(parts) else {"error": "it took too long"}
        if "error" in answer:
            raise UnavailableError(f"node {node} can't answer: {answer['error']}")
        return answer["result"]

    async def _ask(self, node: str, request: bytes, seconds: float) -> bytes:
        try:
            return await self._link.ask(_SUBJECT + node, request, seconds)
        except UnavailableError as error:
            raise type(error)(f"node {node} doesn't answer") from error

    async def may_be_online(self, node: str) -> bool:
        """Ping a node, and return False only if it is certainly disconnected from NATS.

        Raises StorageError if the node runs a release with a different format.
        """
        try:
            answer = await self._link.ask(_SUBJECT + node, self._encode([_PING, None]), PING_S)
        except NoResponderError:
            return False
        except UnavailableError:
            return True
        if self._decode(answer).get("result") != FORMAT:
            raise other_version(node)
        return True
