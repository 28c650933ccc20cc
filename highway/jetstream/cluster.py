"""What the nodes do together: hand over clients, choose one node for a task, and share their settings."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from highway.errors import DiskFullError, NodeExpelledError, StorageError
from highway.storage.interface import ClusterMember

from .bucket import Bucket
from .calls import Calls
from .clients import ClientKeys
from .errors import ConflictError, MissingStreamError, NoResponderError, UnavailableError
from .node import Node, run_all
from .nodes import Nodes
from .owners import Owners

HAND_OVER_S = 6.0  # a node that leaves a silent server is connected to another one within this time
ABSENT_S = 2.0  # the same for a node whose connection was closed; mostly its process has ended
COPY_S = 3.0
_COLLECT_S = 10.0
_RETRY_S = 0.2
_CLIENTS_AT_ONCE = 200  # closing them must not block the other node for long
_SETTINGS = "settings"

_Wanted = tuple[str, bool, Sequence[object]]  # the client id, `ends_session` and `claim` of `take_client`


def _key_of(task: str) -> str:
    return "task." + task.replace(".", "=")  # a key can't end with a dot, or have two in a row


class NatsCluster:
    """One node among the others. `storage.interface.Cluster` describes the methods without a docstring."""

    def __init__(
        self,
        node: Node,
        owners: Owners,
        fence: Callable[[str], Awaitable[None]],
        read_streams: Callable[[], Awaitable[None]],
        settle: Callable[[], Awaitable[None]],
        has_refused_puts: Callable[[], bool],
    ) -> None:
        """`read_streams` reads what all nodes have appended, and `settle` waits until this node's appends are stored."""
        self._node = node
        self._read_streams = read_streams
        self._settle = settle
        self._has_refused_puts = has_refused_puts
        self._calls = Calls(node.link, node.start)
        self._bucket = Bucket(node.link, "HW_cluster")
        self._asking = asyncio.Lock()
        self._awaiting_current: list[Callable[[], None]] = []
        self._wanted: dict[
            str, list[tuple[_Wanted, Callable[[], None], Callable[[str], None]]]
        ] = {}  # clients, by their node
        self._clients = ClientKeys(node)
        self._member: ClusterMember | None = None
        self._known_settings: bytes | None = None  # as last read or stored; the caller has put them in force
        self.agreed_ends: Mapping[str, int] = {}
        self.claims = owners
        self.nodes = Nodes(node, self._calls, owners, fence, read_streams)
        self.handlers = self._calls.handlers

    def serve(self, member: ClusterMember) -> None:
        self.nodes.on_gone = member.nodes_changed
        self.handlers["release"] = partial(self._release, member)
        self.handlers["has_client"] = partial(self._has_client, member)
        self._member = member

    async def open(self, *, is_new: bool) -> None:
        """Create the buckets. If the streams are new, forget the settings of earlier ones."""
        await self._bucket.create(self._node.replicas)
        await self._clients.open()
        await self.claims.open()
        if is_new:
            await self._bucket.delete(_SETTINGS)

    async def ask_for_copy(self) -> None:
        """Have a running node copy the state now: a short retention may have deleted changes since the last copy."""
        for node in await self.nodes.online():
            with suppress(StorageError):
                await self.call(node, "copy", None, COPY_S)
                return

    @property
    def has_lease(self) -> bool:
        return self.nodes.has_lease and not isinstance(self._node.fault, NodeExpelledError)

    @property
    def leads(self) -> bool:
        return self.nodes.is_oldest

    @property
    def unsafe(self) -> StorageError | None:
        return self._node.unsafe

    @property
    def max_append_bytes(self) -> int:
        return self._node.link.max_message_bytes

    def others(self) -> list[str]:
        return self.nodes.others()

    def node_of(self, key: bytes) -> str:
        meta = self._node.meta
        keeper = "" if meta.get(key) is None else self.nodes.keeper(meta.writer_of(key))
        return "" if keeper == self._node.node else keeper

    async def call(self, node: str, name: str, argument: object, seconds: float) -> Any:
        return await self._calls.call(node, name, argument, seconds)

    async def ask_all(self, name: str, argument: object) -> list[Any]:
        """See `Node.ask_others`."""
        calls = [self.call(node, name, argument, ABSENT_S) for node in self.others()]
        return [
            one for one in await asyncio.gather(*calls, return_exceptions=True) if not isinstance(one, BaseException)
        ]

    async def ask_each(self, name: str, argument: object, seconds: float = 0) -> list[Any]:
        """Return the results of a handler at all nodes, also this one. Raises StorageError if one doesn't answer."""
        await self.claims.refresh()  # a node may have just joined
        calls = [self.call(node, name, argument, seconds or ABSENT_S) for node in self.others()]
        return await asyncio.gather(self.handlers[name](argument), *calls)

    def answer(self, name: str, handler: Callable[[Any, Callable[[Any], None]], None]) -> None:
        async def handle(argument: object) -> object:
            results: asyncio.Queue[object] = asyncio.Queue()
            handler(argument, results.put_nowait)
            return await results.get()

        self.handlers[name] = handle

    def collect(self, name: str, argument: object, done: Callable[[list[Any] | None], None]) -> None:
        async def ask() -> None:
            answers, others = None, self.others()
            with suppress(StorageError, TimeoutError):
                async with asyncio.timeout(_COLLECT_S):
                    answers = await self.ask_each(name, argument, _COLLECT_S)
            done(answers if others == self.others() else None)

        self._node.start(ask())

    def ask_any(self, name: str, argument: object, done: Callable[[bool], None]) -> None:
        async def ask() -> None:
            calls = [self.call(node, name, argument, ABSENT_S) for node in self.others()]
            answers = await asyncio.gather(self.handlers[name](argument), *calls, return_exceptions=True)
            done(self.nodes.is_changing or any(answer is not False for answer in answers))

        self._node.start(ask())

    # Catching up.

    async def refresh(self) -> None:
        """Read what all nodes have stored, and which of them are gone."""
        await run_all([self._read_streams(), self.nodes.refresh()])

    def when_current(self, callback: Callable[[], None]) -> None:
        """See `storage.interface.Engine`."""
        self._awaiting_current.append(callback)
        if len(self._awaiting_current) == 1:
            self._node.start(self._become_current())

    async def _become_current(self) -> None:
        """Ask the servers once for all callbacks that came since the last question."""
        async with self._asking:
            callbacks, self._awaiting_current = self._awaiting_current, []
            while True:
                with suppress(StorageError):
                    await self.refresh()
                    break
                await asyncio.sleep(_RETRY_S)
        for callback in callbacks:
            callback()

    # Handing over clients.

    def find_client(self, client_id: str, done: Callable[[tuple[str, int]], None]) -> None:
        async def find() -> None:
            node, revision = await self._clients.find(client_id)
            is_elsewhere = node not in ("", self._node.node) and not self.nodes.is_gone(node)
            self.when_current(partial(done, (node if is_elsewhere else "", revision)))

        self._node.start(find())

    def own_client(self, client_id: str, revision: int, done: Callable[[bool | None], None]) -> None:
        async def own() -> None:
            done(await self._clients.own(client_id, revision))

        self._node.start(own())

    def search_client(self, client_id: str, done: Callable[[list[str]], None]) -> None:
        async def search() -> None:
            nodes = [node for node in await self.ask_all("has_client", client_id) if node]
            if nodes:  # two nodes that want the client must not keep taking it from each other in step
                await asyncio.sleep(random.uniform(0, _RETRY_S))  # noqa: S311  no secret
            done(nodes)

        self._node.start(search())

    async def _has_client(self, member: ClusterMember, client_id: str) -> str:
        return self._node.node if member.has_client(client_id) else ""

    async def renew_clients(self) -> None:
        if self._member is not None:
            await self._clients.renew(self._member.unstored_clients())

    async def store_refused_clients(self) -> None:
        """Store the keys of the clients that connected while the store was full."""
        if self._member is not None:
            await self._clients.store_refused(self._member)

    def take_client(
        self,
        node: str,
        client_id: str,
        done: Callable[[], None],
        *,
        ends_session: bool,
        claim: Sequence[object] = (),
        refused: Callable[[str], None] = lambda _: None,
    ) -> None:
        if node not in self._wanted:
            self._wanted[node] = []
            self._node.start(self._take_clients(node))
        self._wanted[node].append(((client_id, ends_session, claim), done, refused))

    async def _take_clients(self, node: str) -> None:
        """Ask a node for all clients that are wanted from it, many in one request."""
        wanted = self._wanted[node]
        while some := wanted[:_CLIENTS_AT_ONCE]:
            try:
                refusals = await self._take_or_expel(node, [client for client, _, _ in some])
            except StorageError:  # the servers don't work, which isn't the fault of that node
                await asyncio.sleep(_RETRY_S)
                continue
            del wanted[: len(some)]
            for (_, done, refused), why in zip(some, refusals, strict=True):
                self.when_current(partial(refused, why) if why else done)
        del self._wanted[node]

    async def _take_or_expel(self, node: str, clients: list[_Wanted]) -> list[str]:
        """Return for each client why the node refuses to give it up, or ""."""
        deadline = time.monotonic() + HAND_OVER_S
        while not self.nodes.is_gone(node):
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                await self.nodes.expel(node, "it doesn't hand over a client")
                break
            with suppress(StorageError):
                try:
                    number, refusals = await self.call(node, "release", clients, min(left_s, HAND_OVER_S / 2))
                except NoResponderError:
                    deadline = min(deadline, time.monotonic() + ABSENT_S)
                else:
                    # While the store is full, its last puts wait. They must not replace those of this node later.
                    self._node.number = max(self._node.number, number)
                    return list(refusals)
            await asyncio.sleep(_RETRY_S)
            await self.refresh()
        return [""] * len(clients)

    async def _release(self, member: ClusterMember, clients: list[_Wanted]) -> tuple[int, list[str]]:
        """Give up some clients, and store everything that they have sent.

        Return the number of the last append, and for each client why it stays here, or "".
        """
        refusals = []
        for client_id, ends_session, claim in clients:
            why = member.refuses(claim) if claim else ""
            refusals.append(why)
            if not why:
                member.release(client_id, ends_session=ends_session)
        with suppress(DiskFullError):  # readers must be able to move while the store is full
            await self._settle()
        if self._has_refused_puts():
            # Only this node knows their packet ids and sequences, so they could be stored twice. It must be fenced.
            raise StorageError("it has messages that the NATS servers refuse")
        return self._node.number, refusals

    # Tasks that one node does for all.

    async def claim(self, task: str) -> bool:
        key, own = _key_of(task), self._node.node
        found = await self._bucket.get(key)
        holder = "" if found is None else found.data.decode()
        if holder in self.others():
            return False
        if holder and not self.nodes.is_gone(holder):
            await self.refresh()  # the holder may be new, or have just left
        await self._read_streams()  # the positions of the last holder
        if holder and not self.nodes.is_gone(holder):
            return holder == own
        try:
            await self._bucket.put(key, own.encode(), 0 if found is None else found.sequence)
        except ConflictError:
            return False
        return True

    async def resign(self, task: str) -> None:
        await self._settle()
        found = await self._bucket.get(_key_of(task))
        if found is not None and found.data.decode() == self._node.node:
            await self._bucket.put(_key_of(task), b"", found.sequence)

    # Settings.

    async def settings(self) -> bytes | None:
        self._known_settings = await self._stored_settings()
        return self._known_settings

    def stop(self, why: str) -> None:
        self._node.expelled(why)

    async def check_settings(self) -> None:
        """Raise StorageError if another node has changed the settings since this one read them."""
        known = self._known_settings
        with suppress(MissingStreamError):
            if await self._stored_settings() not in (None, known):
                raise UnavailableError("this node has not applied the new topic entries of the cluster yet")

    async def _stored_settings(self) -> bytes | None:
        found = await self._bucket.get(_SETTINGS)
        return found.data if found is not None and found.data else None  # `nats kv del` stores an empty value

    async def change_settings(self, before: bytes | None, after: bytes) -> bool:
        found = await self._bucket.get(_SETTINGS)
        if found is not None and found.data == after:
            self._known_settings = after
            return True
        if found is not None and found.data and found.data != before:
            return False
        try:
            await self._bucket.put(_SETTINGS, after, 0 if found is None else found.sequence)
        except ConflictError:
            return False
        self._known_settings = after
        return True
