"""Stay connected to one of the NATS servers that have a quorum.

Each connection has a new client of nats-py, whose own reconnecting is off. It gives up for good after most errors that
a server reports, and before it leaves a silent server it waits until that server has read all buffered bytes.
"""

import asyncio
import json
import logging
import random
import ssl
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error as NatsError, NoRespondersError

from highway.errors import StorageError
from highway.log_lines import hide_credentials
from highway.tasks import Tasks
from highway.tls import client_context, explain

from .access import Access, takes_anyone
from .errors import NoResponderError, RefusedError, UnavailableError

MIN_VERSION = (2, 14)
SILENT_S = 3  # a server that answers no ping or handshake in this time is left
_PING_S = 1.0
_RETRY_S = 0.25

_logger = logging.getLogger(__name__)
# Because of the way in which nats-py begins TLS, asyncio has this harmless warning at the end of each such connection.
logging.getLogger("asyncio").addFilter(lambda record: "returning true from eof_received()" not in str(record.msg))


class _Client(Client):
    """The client of nats-py, with its default for TLS and two of its private methods changed."""

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The context for a server with TLS. The authorities of the system are slow to load, so that waits until now."""
        return self.options.get("tls") or client_context()

    @property
    def server_id(self) -> str:
        """The name of the server's process."""
        return str(self._server_info.get("server_id"))

    @property
    def greeting(self) -> Mapping[str, Any]:
        """The INFO with which the server began the connection."""
        return self._server_info

    @staticmethod
    def _parse_header_lines(raw: bytes) -> dict[str, str]:
        """Don't check each character of the names, which is the largest cost of following another node."""
        lines = (line.partition(":") for line in raw.decode(errors="replace").split("\r\n"))
        return {name: value.strip() for name, colon, value in lines if colon}

    async def _close(self, status: int, do_cbs: bool = True) -> None:  # noqa: FBT001, FBT002  as in nats-py
        """Drop unsent requests, because writing them to a broken socket would end the cleanup."""
        self._pending, self._pending_data_size = [], 0
        await super()._close(status, do_cbs)


async def _log_error(error: Exception) -> None:
    # Other errors end the connection, which is logged once.
    level = logging.ERROR if "permissions violation" in str(error).lower() else logging.DEBUG
    _logger.log(level, "connection to the NATS servers: %s", hide_credentials(repr(error)))


async def _close(client: Client) -> None:
    with suppress(NatsError, OSError, RuntimeError):  # uvloop raises the last one for a closed socket
        async with asyncio.timeout(_PING_S):
            await client.close()


class Connection:
    """The current connection, and the subscriptions that each new one gets."""

    def __init__(self, servers: Sequence[str], access: Access) -> None:
        self.reconnects = 0  # how often the connection was lost and made again
        self.has_failed = False  # whether JetStream couldn't answer a request since the last check of the server
        self.stored_at = time.monotonic()  # when the servers last stored or refused a message of this node
        self.open_server = ""  # the name of the last server, if it accepts clients without a login
        self._addresses = deque(random.sample(servers, len(servers)))  # the current one is the last
        self._configured = set(servers)
        self._access = access
        self._client = _Client()
        self._subscriptions: dict[str, Callable[[Msg], Awaitable[None]]] = {}
        self._deadlines: set[asyncio.Timeout] = set()  # of the requests without an answer
        self._ended = asyncio.Event()  # of the current connection
        self._keeper: asyncio.Task[None] | None = None

    @property
    def max_payload(self) -> int:
        """The limit of the server for the headers and the data of a message together."""
        return self._client.max_payload

    async def open(self, tasks: Tasks) -> None:
        """Connect. Raises UnavailableError if no server answers, and another StorageError if all of them refuse."""
        await self._connect_to_any()
        self._keeper = tasks.keep("connection to the NATS servers", self._keep)

    async def _connect_to_any(self) -> None:
        errors = []
        for _ in range(len(self._addresses)):
            self._addresses.rotate(-1)
            try:
                await self._connect(self._addresses[-1])
            except StorageError as error:
                errors.append(error)
            else:
                return
        if any(isinstance(error, UnavailableError) for error in errors):
            raise UnavailableError("; ".join(sorted(map(str, errors))))
        raise errors[0]

    async def _connect(self, address: str) -> None:
        client, ended = _Client(), asyncio.Event()

        async def closed() -> None:
            ended.set()

        try:
            await self._shake_hands(client, address, closed)
        except BaseException:
            await _close(client)
            raise
        self._client, self._ended = client, ended
        has_login = "@" in address or self._access.credentials is not None
        is_open = takes_anyone(client.greeting, took_no_login=not has_login)
        self.open_server = client.greeting["server_name"] if is_open else ""

    async def _shake_hands(self, client: Client, address: str, closed: Callable[[], Awaitable[None]]) -> None:
        shown = hide_credentials(address)
        try:
            async with asyncio.timeout(SILENT_S):
                await client.connect(
                    address,
                    name="highway",
                    error_cb=_log_error,
                    closed_cb=closed,
                    allow_reconnect=False,
                    max_reconnect_attempts=1,  # with 0, it would try a closed port without end
                    reconnect_time_wait=0,
                    tls=self._access.tls_context(),
                    **self._access.login(),
                )
                for subject, take in list(self._subscriptions.items()):
                    await client.subscribe(subject, cb=take)
        except ssl.SSLCertVerificationError as error:
            raise StorageError(
                f"the certificate of {shown} is not valid: {explain(error, 'storage.cafile')}"
            ) from error
        except ssl.SSLError as error:
            raise UnavailableError(f"can't connect to {shown} ({explain(error, 'storage.cafile')})") from error
        except (NatsError, OSError, RuntimeError) as error:
            why = hide_credentials(str(error)) or "no answer"
            if "authorization violation" in why.lower():
                hint = "check the user and password in storage.servers, or storage.credentials"
                raise RefusedError(f"the login at {shown}", why, hint=hint) from error
            raise UnavailableError(f"can't connect to {shown} ({why})") from error
        version = client.connected_server_version
        if (version.major, version.minor) < MIN_VERSION:
            why = f"the NATS server {shown} has version {version.major}.{version.minor}"
            raise StorageError(why, "Highway needs {}.{} or later".format(*MIN_VERSION))

    async def _keep(self) -> None:
        """Connect to another server whenever the current one closes the connection, is silent or stores nothing."""
        while True:
            better = await self._watch()
            what = "leaving a NATS server that stores nothing" if better else "connection to a NATS server lost"
            _logger.warning("%s: %s", what, hide_credentials(self._addresses[-1]))
            self._ended.set()
            for deadline in self._deadlines:  # these requests get no answer any more
                if not deadline.expired():
                    deadline.reschedule(0)
            self._add_advertised()
            if better:
                self._addresses = deque([better, *(one for one in self._addresses if one != better)])
            await _close(self._client)
            await self._reconnect()

    async def _watch(self) -> str:
        """Return "" when the connection doesn't work any more, or the address of a server that may work better."""
        with suppress(UnavailableError):
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PING_S):
                        await self._ended.wait()
                async with self.request("ping", SILENT_S) as client:
                    await client.flush(2 * SILENT_S)
                has_failed, self.has_failed = self.has_failed, False
                if has_failed and self._stores_nothing:
                    self._add_advertised()
                    found = await asyncio.gather(*map(self._if_better, self._addresses))
                    if any(found) and self._stores_nothing:
                        return next(filter(None, found))
        return ""

    @property
    def _stores_nothing(self) -> bool:
        return time.monotonic() - self.stored_at > SILENT_S

    async def _if_better(self, address: str) -> str:
        """Return an address if another server is behind it, and that one reaches the leader of all servers; else "".

        The current address may be that of a load balancer. The current server's own answer would prove nothing: a
        leader that is cut off gives it for up to 20 seconds.
        """
        probe = Connection([address], self._access)
        try:
            await probe._connect(address)
            if probe._client.server_id == self._client.server_id:
                return ""
            async with probe.request("quorum", _PING_S) as client:
                answer = await client.request("$JS.API.INFO", timeout=2 * _PING_S)
            return "" if "error" in json.loads(answer.data) else address
        except StorageError:
            return ""
        finally:
            await probe.close()

    def _add_advertised(self) -> None:
        """Add the other servers that the last one has named, with its scheme and login, in place of earlier ones."""
        scheme, slashes, rest = self._addresses[-1].rpartition("://")
        login, at, _ = rest.rpartition("@")
        if self._client.discovered_servers:
            kept = {*self._configured, self._addresses[-1]}
            self._addresses = deque(address for address in self._addresses if address in kept)
        for server in self._client.discovered_servers:
            address = f"{scheme}{slashes}{login}{at}{server.netloc}"
            if address not in self._addresses:
                self._addresses.insert(-1, address)

    async def _reconnect(self) -> None:
        logged = ""
        while True:
            try:
                await self._connect_to_any()
            except StorageError as error:
                if str(error) != logged:
                    logged = str(error)
                    _logger.warning("%s", error)
                await asyncio.sleep(_RETRY_S)
            else:
                self.reconnects += 1
                self.has_failed, self.stored_at = False, time.monotonic()  # the new server gets its time
                return

    @asynccontextmanager
    async def request(self, what: str, seconds: float) -> AsyncIterator[Client]:
        """Yield the client. The block ends with UnavailableError after `seconds`, or when the connection is lost."""
        if self._ended.is_set() or not self._client.is_connected:
            raise UnavailableError(f"{what}: no connection to the NATS servers")
        try:
            async with asyncio.timeout(seconds) as deadline:
                self._deadlines.add(deadline)
                try:
                    yield self._client
                finally:
                    self._deadlines.remove(deadline)
        except NoRespondersError as error:
            raise NoResponderError(f"{what}: no answer from the NATS servers (no responders)") from error
        except (NatsError, OSError, RuntimeError) as error:
            raise UnavailableError(f"{what}: no answer from the NATS servers ({type(error).__name__})") from error

    async def subscribe(self, subject: str, take: Callable[[Msg], Awaitable[None]]) -> None:
        """Call `take` with each message on a subject, also on later connections."""
        self._subscriptions[subject] = take
        async with self.request(f"can't subscribe to {subject}", SILENT_S) as client:
            await client.subscribe(subject, cb=take)

    async def close(self) -> None:
        while self._keeper is not None and not self._keeper.done():  # nats-py swallows some cancellations
            self._keeper.cancel()
            await asyncio.wait([self._keeper], timeout=_RETRY_S)
        await _close(self._client)
