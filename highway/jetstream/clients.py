"""Exactly one node has each client: its connection, session and will. This module finds that node, and moves the client.

A session stays at the node that had its last connection, so a client that returns there costs no request. For any other
client, a node asks all others, with one request for the logins of a turn. Nothing on the servers lists the clients.

    the answer    means                                              then
    keys          that node has closed the connection, and offers    this node stores the keys as its own, with a note
                  the client to this node alone                      of the arrival. The other node forgets them then
    NONE          that node has nothing of the client                if all say so, the client is this node's
    AGAIN         that node is looking for it too, has offered it    the login tries again
                  to a third one, or can't tell yet
    FULL          the client can't move safely with a full store     the login is refused

A node answers when all that it has received is stored, and says how far it has followed the streams. The asking node
follows as far. So it knows each message of the client, and it notices a client that has moved between two answers.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from highway.errors import DiskFullError, StorageError
from highway.storage.interface import Arrival, ClusterMember, Wish

from .calls import Calls
from .client_copy import unfinished_key
from .client_keys import client_of
from .errors import NoResponderError, RefusedError, UnavailableError
from .format import in_chunks
from .node import Node
from .nodes import Nodes
from .streams import Streams

HAND_OVER_S = 6.0  # a node that leaves a silent server is connected to another one within this time
ABSENT_S = 2.0  # the same for a node whose connection was closed; mostly its process has ended
SETTLE_S = 1.0  # a node that needs longer to store says AGAIN, so that it isn't taken for dead
_RETRY_S = 0.2
_AT_ONCE = 200  # closing so many connections must not block the other node for long
_ANSWER_BYTES = 512 * 1024  # nor must large sessions, which also take long to load; the others get AGAIN

# The answers. Two are lists: [_KEYS, the values by key] and [_REFUSED, why].
_NONE, _AGAIN, _FULL, _KEYS, _REFUSED = range(5)
_BYTES = "latin-1"  # JSON holds bytes as text


@dataclass(eq=False)
class _Search:
    """One attempt to get a client."""

    wish: Wish
    done: Callable[[Arrival], None]
    is_wanted: Callable[[], bool]
    view: int  # see `Nodes.view`
    unanswered: set[str]
    is_in_doubt: bool = False  # another node may have the client, whatever the other answers are


def _no_space() -> Arrival:
    why = "the client may be at another node, and can't move while the NATS servers are full"
    return Arrival(error=DiskFullError(why, "add space, or trim a log"))


class Clients:
    """The clients that come to this node, or leave it."""

    def __init__(
        self, node: Node, streams: Streams, nodes: Nodes, calls: Calls, settings_mark: Callable[[], int]
    ) -> None:
        """`settings_mark` returns a number that differs between nodes with different topic entries."""
        self.member: ClusterMember | None = None
        self.offered: dict[bytes, tuple[str, float]] = {}  # to which node, and when
        self.is_leaving = False  # then it stores no clients: the oldest node may read its appends before they are there
        self._node = node
        self._keys = node.meta.clients
        self._streams = streams
        self._nodes = nodes
        self._calls = calls
        self._settings_mark = settings_mark
        self._searches: dict[bytes, _Search] = {}
        self.asking: dict[str, list[_Search]] = {}  # by the node that has yet to answer
        self._bound: set[bytes] = set()  # the clients that may have sent one of the appends that are refused
        self._held: dict[str, tuple[int, float]] = {}  # by log: see `hold`; the time is monotonic
        calls.handlers |= {"clients": self._answer, "settled": self._has_settled}

    # Getting a client.

    def has(self, client_id: str) -> bool:
        """See `storage.interface.Cluster.has_client`."""
        client = client_id.encode()
        if client in self._keys:
            return client not in self.offered
        return self.member is not None and self.member.is_connected(client_id)

    def take(self, wish: Wish, done: Callable[[Arrival], None], is_wanted: Callable[[], bool] = lambda: True) -> None:
        """See `storage.interface.Cluster.get_client`."""
        others = self._nodes.others()
        search = self._searches[wish.client_id.encode()] = _Search(
            wish, done, is_wanted, self._nodes.view(), set(others)
        )
        for node in others:
            if node not in self.asking:
                self.asking[node] = []
                self._node.start(self._ask(node))
            self.asking[node].append(search)
        if not others:
            self._node.start(self._conclude_alone(search))

    async def _conclude_alone(self, search: _Search) -> None:
        self._conclude(search)

    def _is_open(self, search: _Search) -> bool:
        return self._searches.get(search.wish.client_id.encode()) is search

    async def _ask(self, node: str) -> None:
        """Ask a node for all clients that are wanted, many in one request."""
        waiting = self.asking[node]
        try:
            while waiting:
                searches, waiting[:] = waiting[:_AT_ONCE], waiting[_AT_ONCE:]
                self._take_answers(node, await self._answers_of(node, searches))
        finally:
            del self.asking[node]

    async def _answers_of(self, node: str, searches: list[_Search]) -> list[tuple[_Search, Any]]:
        """Return the answer of a node to each search. A node that gives none is expelled."""
        answers: dict[_Search, Any] = {}

        async def request(seconds: float) -> None:
            # A request for a login that is over could close a newer connection of its client.
            if asked := [search for search in searches if self._is_open(search) and search.is_wanted()]:
                answers.update(zip(asked, await self._request(node, asked, seconds), strict=False))

        try:
            await self._insist(node, request)
        except RefusedError:
            return [(search, _FULL) for search in searches]
        except StorageError:  # the servers don't work, which isn't the fault of that node
            pass
        if self.is_leaving:  # that node takes back what it has offered
            return [(search, _FULL) for search in searches]
        if self._nodes.is_gone(node):  # the clients that it has offered go to the oldest node
            answers.clear()
        return [(search, answers.get(search, _AGAIN)) for search in searches]

    async def _insist(self, node: str, request: Callable[[float], Awaitable[None]]) -> None:
        """Repeat a request until it succeeds, or until its node is gone. Raises StorageError if that can't be fenced.

        An attempt counts with its time limit at most. If it takes longer, this node or the servers were slow.
        """
        left_s = HAND_OVER_S
        while not self._nodes.is_gone(node):
            if left_s <= 0:
                await self._nodes.expel(node, "it doesn't hand over a client")
                return
            begun, seconds = time.monotonic(), min(left_s, HAND_OVER_S / 2)
            with suppress(StorageError):
                try:
                    await request(seconds)
                except NoResponderError:
                    left_s, seconds = min(left_s, ABSENT_S), _RETRY_S
                else:
                    return
            await asyncio.sleep(_RETRY_S)
            await self._node.read_streams()
            await self._nodes.refresh()
            left_s -= min(time.monotonic() - begun, seconds + _RETRY_S)

    async def _request(self, node: str, searches: Sequence[_Search], seconds: float) -> Sequence[Any]:
        """Return the answers of a node, once this one knows all that it knew; none if that fails."""
        view = min(search.view for search in searches)
        can_take = self._can_store and self._nodes.refusal is None and not self.is_leaving
        request = [self._node.node, view, can_take, [search.wish for search in searches]]
        answers, number, sequences, mark = await self._calls.call(node, "clients", request, seconds)
        self._node.number = max(self._node.number, number)
        try:
            if mark != self._settings_mark():
                await self._node.read_streams()  # this fails if this node has the earlier entries
            await self._streams.follow_to(sequences)
        except StorageError:
            return ()
        return list(answers)

    def _take_answers(self, node: str, answers: Iterable[tuple[_Search, Any]]) -> None:
        arrived: dict[bytes, dict[bytes, bytes]] = {}
        ended: list[_Search] = []
        for search, answer in answers:
            if not self._is_open(search):
                continue
            kind = answer[0] if isinstance(answer, list) else answer
            search.unanswered.discard(node)
            search.is_in_doubt |= kind != _NONE
            if kind == _KEYS:
                keys = {key.encode(_BYTES): value.encode(_BYTES) for key, value in answer[1].items()}
                arrived[search.wish.client_id.encode()] = keys
                ended.append(search)
            elif kind in (_REFUSED, _FULL):
                self._end(search, Arrival(refusal=answer[1]) if kind == _REFUSED else _no_space())
            elif not search.unanswered:
                self._conclude(search)
        self.store(arrived)
        for search in ended:
            self._end(search, Arrival(is_here=True))

    def _conclude(self, search: _Search) -> None:
        """End a search in which no node has offered the client."""
        client = search.wish.client_id.encode()
        if self._nodes.refusal is not None:
            self._end(search, Arrival(error=self._nodes.refusal))
        elif search.is_in_doubt or not search.view or search.view != self._nodes.view():
            del self._searches[client]
            self._node.start(self._try_again(search))
        else:
            self.offered.pop(client, None)
            self._end(search, Arrival(is_here=True))

    async def _try_again(self, search: _Search) -> None:
        # Two nodes that want the same client must not ask each other in step.
        await asyncio.sleep(random.uniform(0, _RETRY_S))  # noqa: S311  no secret
        search.done(Arrival())

    def _end(self, search: _Search, arrival: Arrival) -> None:
        del self._searches[search.wish.client_id.encode()]
        search.done(arrival)

    def store(self, clients: Mapping[bytes, Mapping[bytes, bytes]]) -> None:
        """Store clients of another node as those of this one. Each arrives with all of its keys, or not at all.

        Raises StorageError if this node is leaving.
        """
        if clients and self.is_leaving:
            raise UnavailableError("this node is stopping")
        state, limit = self._streams.state, self._node.link.max_message_bytes // 2
        for client, keys in clients.items():
            self.offered.pop(client, None)
            self._keys.forget(client)
            *first, last = in_chunks(keys.items(), limit)
            if first:
                state.add(puts=[(unfinished_key(client), b"1")])
                for chunk in (*first, last):
                    state.add(puts=chunk)
                last = [(unfinished_key(client), None)]
            state.add(puts=last, arrived=[client])

    def note_arrivals(self, clients: Iterable[bytes]) -> None:
        """Note that another node has stored some clients as its own."""
        for client in clients:
            if client in self._searches:
                self._searches[client].is_in_doubt = True
            if self.offered.pop(client, None) is not None:
                self._keys.forget(client)

    async def wait_for_arrivals(self) -> None:
        """Wait until no node takes anything more from nodes that are gone, and all have stored what they took."""
        while not await self._has_settled(self._nodes.revision):  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        for node in self._nodes.others():

            async def request(seconds: float, node: str = node) -> None:
                while not await self._calls.call(node, "settled", self._nodes.revision, seconds):  # noqa: ASYNC110
                    await asyncio.sleep(_RETRY_S)

            await self._insist(node, request)

    async def _has_settled(self, revision: int) -> bool:
        """Answer `wait_for_arrivals`."""
        if self._nodes.revision < revision:
            self._nodes.refresh_soon()
            return False
        return await self._settle() and not any(append.has_arrivals for append in self._streams.state.unstored)

    # Giving a client up.

    @property
    def _can_store(self) -> bool:
        return self._streams.state.fault is None

    def hold(self, log: str, end: int, seconds: float) -> None:
        """Keep the sessions here for some time that may have to read a log below an offset."""
        self._held[log] = end, time.monotonic() + seconds

    def _is_held(self, member: ClusterMember, client_id: str) -> bool:
        now = time.monotonic()
        self._held = {log: held for log, held in self._held.items() if held[1] > now}
        if not self._held:
            return False
        return member.may_read_below(client_id, {log: end for log, (end, _) in self._held.items()})

    def note_refusal(self) -> None:
        """Note that the servers begin to refuse appends. These are stored later, so their senders must stay here."""
        if self.member is not None:
            self._bound.update(client_id.encode() for client_id in self.member.connected_clients())

    def _bound_clients(self) -> set[bytes]:
        """Return the clients that can't move, because something of them waits for space at this node."""
        refused = [append for stream in self._streams.refused() for append in stream.unstored]
        if not any(append.batch.count for append in refused):
            self._bound.clear()
        return self._bound.union(client_of(key) for append in refused for key, _ in append.of_clients)

    async def _answer(self, request: tuple[str, int, bool, list[list[Any]]]) -> list[Any]:
        asker, view, can_take, rows = request
        wishes, bound = [Wish(*row) for row in rows], self._bound_clients()
        can_move = can_take and self._can_store
        missing = _NONE if view and view == self._nodes.view() else _AGAIN
        answers: list[Any] = []
        size = 0
        for wish in wishes:
            if (client := wish.client_id.encode()) in bound:
                answers.append(_FULL)
            elif size > _ANSWER_BYTES and client in self._keys:
                answers.append(_AGAIN)
            else:
                answers.append(self._give_up(asker, wish, can_move=can_move) or missing)
                size += sum(map(len, self._keys.get(client, {}).values()))
        if not await self._settle():
            answers = [_AGAIN] * len(wishes)
        elif bound := self._bound_clients():
            answers = [_FULL if wish[0].encode() in bound else one for wish, one in zip(wishes, answers, strict=True)]
        return [answers, self._node.number, self._streams.sequences(), self._settings_mark()]

    def _give_up(self, asker: str, wish: Wish, *, can_move: bool) -> Any:
        """Close the connection of a client and offer its keys, if that is possible now; return the answer."""
        client, member = wish.client_id.encode(), self.member
        if client in self._searches or self.offered.get(client, (asker,))[0] != asker:
            return _AGAIN
        if client not in self._keys and not self.has(wish.client_id):
            return _NONE
        if member is None or self._is_held(member, wish.client_id):
            return _AGAIN
        if client in self._keys and not can_move:
            return _FULL
        if why := member.refuses(wish):
            return [_REFUSED, why]
        progress = member.release(wish)
        if client not in self._keys:
            return _NONE
        self.offered[client] = asker, time.monotonic()
        puts = (*self._keys[client].items(), *progress)
        return [_KEYS, {key.decode(_BYTES): value.decode(_BYTES) for key, value in puts if value is not None}]

    async def _settle(self) -> bool:
        """Wait until the appends of this node are stored or refused; return False if that takes long."""
        if not self._streams.storing():
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_S):
                await self._streams.wait_for(self._node.number)
                return True
        return False
